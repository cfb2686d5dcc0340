"""Backups of CloudNativePG databases from inside their pods, including failover."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.postgres.postgres_pairs import PostgresPair, postgres_pair
from tests.support.site import PASSPHRASE, Site

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]
NAMESPACE = "test-cnpg-backup"
PREFIX = f"database/{NAMESPACE}/pair/"
BULK = "create table bulk as select g, repeat(md5(g::text), 12) as t from generate_series(1, 600000) g"
"""About 250 MB, so that a test has time to interrupt the dump."""


@pytest.fixture(scope="module")
def shop(workload: Lab) -> Iterator[PostgresPair]:
    """Create two instances with a populated ``shop`` database."""
    with postgres_pair(workload, NAMESPACE) as cluster:
        cluster.sql("shop", "create table item as select g as id from generate_series(1, 1000) g", BULK)
        cluster.wait_until_in_sync()
        yield cluster


@pytest.fixture
def cluster_site(site: Site, shop: PostgresPair) -> Site:
    """Return a site with the lab's cluster and local vaults."""
    configure(site, shop)
    return site


def configure(site: Site, shop: PostgresPair, databases: str = "[]") -> None:
    """Write the site's ``drkit.yaml``."""
    (site.path / "passphrase").write_text(PASSPHRASE + "\n")
    vault = "passphrase: {file: passphrase}"
    lines = [f"cluster: {{name: lab, kubeconfig: {json.dumps(shop.lab['kubeconfig'])}}}", "fingerprints: content"]
    lines += [f"vaults: {{databases: {{url: vault, {vault}}}}}"]
    lines += [f"databases: {databases}"]
    site.config.write_text("\n".join([*lines, ""]))


def back_up(site: Site, *, expect: int = 0) -> dict[str, Any]:
    """Back up the databases and return the descriptor."""
    result = site.run("backup", "databases", "--json", expect=expect)
    point: dict[str, Any] = result.json()["point"]
    return point


def find_source(point: dict[str, Any], name: str) -> dict[str, Any]:
    return next(dict(source) for source in point["sources"] if source["name"] == name)


def test_added_removed_and_missing_databases_are_reported(cluster_site: Site, shop: PostgresPair) -> None:
    shop.sql("postgres", "create database doomed", "create database old_name")
    back_up(cluster_site)
    shop.sql("postgres", "drop database doomed", "alter database old_name rename to new_name")
    first = back_up(cluster_site)
    [removed] = [warning for warning in first["warnings"] if warning.startswith("removed since")]
    assert f"{PREFIX}old_name" in removed
    assert f"{PREFIX}doomed" in removed
    assert find_source(first, f"{PREFIX}new_name")["status"] == "ok"
    restored = cluster_site.run("extract", f"{PREFIX}doomed", "--output", "kept", "--json").json()
    assert restored["files"], "a dropped database should stay restorable until it is pruned"
    shop.sql("postgres", "drop database new_name")
    names = {source["name"] for source in first["sources"]}
    assert {f"{PREFIX}shop", f"globals/{NAMESPACE}/pair", "database/postgres/main-db/docfast"} <= names
    assert first["complete"] is True
    assert find_source(first, f"globals/{NAMESPACE}/pair")["details"]["passwords"] is True
    assert find_source(first, f"{PREFIX}shop")["details"]["instance"] == {"pod": shop.primary, "role": "primary"}

    shop.sql("postgres", "create database later")
    configure(
        cluster_site, shop, f"[{{cnpg: {NAMESPACE}/none}}, {{cnpg: {NAMESPACE}/pair, databases: [later, never]}}]"
    )
    second = back_up(cluster_site, expect=3)
    failed = {source["name"]: source["error"] for source in second["sources"] if source["status"] == "failed"}
    assert failed == {
        f"database/{NAMESPACE}/none": f"CloudNativePG cluster {NAMESPACE}/none not found",
        f"{PREFIX}never": f"{NAMESPACE}/pair has no database never",
    }
    assert find_source(second, f"{PREFIX}later")["status"] == "ok"
    assert any(warning.startswith("removed since") and f"{PREFIX}shop" in warning for warning in second["warnings"])
    shop.sql("postgres", "drop database later")
