"""The sample workload: its health and its data."""

from __future__ import annotations

import http.client
import uuid
from typing import Any

import pytest

from tests.support.lab.cluster_queries import cluster_status, psql
from tests.support.lab.lab_commands import COLD_START_SECONDS

pytestmark = [pytest.mark.docker, pytest.mark.slow, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]


def app_hostname(lab: Lab) -> str:
    return f"docfast.{lab['dns']['zone']}"


def test_the_workload_is_healthy(workload: Lab) -> None:
    assert workload["workload"]["problems"] == []
    assert workload["workload"]["healthy"] is True


def test_application_stores_and_returns_documents(workload: Lab) -> None:
    headers = {"Host": app_hostname(workload), "Key": uuid.uuid4().hex}
    connection = http.client.HTTPConnection(workload["load_balancer"]["address"], 80, timeout=10)
    connection.request("POST", "/documents", "ein Dokument", headers)
    response = connection.getresponse()
    assert (response.status, response.read().decode().strip()) == (201, headers["Key"])
    connection.request("GET", f"/documents/{headers['Key']}", headers={"Host": app_hostname(workload)})
    assert connection.getresponse().read().decode() == "ein Dokument\n"


def test_databases_contain_features_that_are_hard_to_dump(workload: Lab) -> None:
    primary = cluster_status(workload, "main-db", "postgres")["currentPrimary"]

    def query(statement: str, database: str = "docfast") -> str:
        return psql(workload, primary, "postgres", database, statement)

    assert int(query("select count(*) from pg_extension where extname in ('citext', 'pg_trgm')")) == 2
    assert int(query("select count(*) from pg_largeobject_metadata")) == 20
    assert int(query("select count(*) from pg_inherits where inhparent = 'document'::regclass")) == 3
    assert int(query('select count(*) from "Archiv & Ablage"."Rechnung ""2025"""')) == 500
    assert int(query("select pg_database_size('docfast')")) > 10_000_000
    assert query("show server_encoding", "docfast_staging") == "LATIN1"
