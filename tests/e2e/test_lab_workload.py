"""The sample workload: its health, its data, and recovery after power cuts."""

from __future__ import annotations

import http.client
import uuid
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.lab.cluster_queries import (
    cluster_status,
    get_object,
    is_healthy,
    is_replica_in_sync,
    list_objects,
    psql,
)
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.postgres.write_load import Ledger
from tests.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from docker import DockerClient

    from tests.support.lab.lab_commands import LabUser

    Record = Callable[[str, object], None]

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]

MIN_WRITES = 20


def app_hostname(lab: Lab) -> str:
    return f"docfast.{lab['dns']['zone']}"


def health(lab: Lab, lab_user: LabUser) -> dict[str, Any] | None:
    """Return the workload section of ``drkit lab status``."""
    status: dict[str, Any] | None = lab_user.run("status", "--json", name=lab["name"]).json()["workload"]
    return status


def node_container(lab: Lab, node: str) -> str:
    return str(next(entry["container"] for entry in lab["nodes"] if entry["name"] == node))


def lost_writes(lab: Lab, ledger: Ledger) -> dict[str, set[str]]:
    """Return the acknowledged keys that are missing, for each instance."""
    lost = {}
    for instance in cluster_status(lab, "main-db", "postgres")["instanceNames"]:
        stored = psql(lab, instance, "postgres", "docfast", "select key from web_document").split()
        lost[instance] = ledger.acknowledged() - set(stored)
    return lost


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


def test_primary_fails_over_after_a_power_cut_without_losing_writes(
    workload: Lab, docker_engine: DockerClient, tmp_path: Path, record_testsuite_property: Record
) -> None:
    until(lambda: is_healthy(workload, "main-db", "postgres"), 120, 1)
    before = cluster_status(workload, "main-db", "postgres")["currentPrimary"]
    pod = get_object(workload, "pod", before, "postgres")
    assert pod is not None
    node = pod["spec"]["nodeName"]
    container = docker_engine.containers.get(node_container(workload, node))

    def promoted() -> bool:
        return cluster_status(workload, "main-db", "postgres").get("currentPrimary") not in {None, before}

    def moved() -> bool:
        pods = list_objects(workload, "pods", "docfast", "app=docfast")
        running = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"] and is_ready(pod)]
        return [app_pod["spec"]["nodeName"] == node for app_pod in running] == [False, False]

    with Ledger(tmp_path / "ledger", workload["load_balancer"]["address"], app_hostname(workload)) as ledger:
        until(lambda: len(ledger.acknowledged()) > MIN_WRITES)
        container.kill()
        try:
            record_testsuite_property("seconds until the promotion", until(promoted, 180, 0.5))
            write_count = len(ledger.acknowledged())
            record_testsuite_property(
                "then until writes", until(lambda: len(ledger.acknowledged()) > write_count + MIN_WRITES, 180, 0.2)
            )
            record_testsuite_property("then until the pods have moved", until(moved, 240, 1))
        finally:
            container.start()
        healthy = until(lambda: is_healthy(workload, "main-db", "postgres"), 240, 1)
        record_testsuite_property("seconds from the node's return to health", healthy)
    until(lambda: is_replica_in_sync(workload, "main-db", "postgres"), 90, 0.5)
    record_testsuite_property("acknowledged and sent", f"{len(ledger.acknowledged())} {ledger.sent}")
    assert not any(lost_writes(workload, ledger).values())
    primaries = list_objects(workload, "pods", "postgres", "cnpg.io/cluster=main-db,cnpg.io/instanceRole=primary")
    assert [primary["metadata"]["name"] for primary in primaries] == [
        cluster_status(workload, "main-db", "postgres")["currentPrimary"]
    ]


def test_workload_survives_a_power_cut_of_all_nodes_without_losing_writes(
    workload: Lab, lab_user: LabUser, docker_engine: DockerClient, tmp_path: Path, record_testsuite_property: Record
) -> None:
    nodes = [docker_engine.containers.get(node["container"]) for node in workload["nodes"]]
    with Ledger(tmp_path / "ledger", workload["load_balancer"]["address"], app_hostname(workload)) as ledger:
        until(lambda: len(ledger.acknowledged()) > MIN_WRITES)
        for node in nodes:
            node.kill()
    for node in nodes:
        node.start()

    def healthy() -> bool:
        status = health(workload, lab_user)
        return status is not None and status["healthy"] is True

    record_testsuite_property("seconds until health", until(healthy, 300, 2))
    until(lambda: is_replica_in_sync(workload, "main-db", "postgres"), 90, 0.5)
    assert not any(lost_writes(workload, ledger).values())


def is_ready(pod: dict[str, Any]) -> bool:
    conditions = pod.get("status", {}).get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)
