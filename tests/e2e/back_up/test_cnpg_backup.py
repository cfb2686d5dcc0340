"""Backups of CloudNativePG databases from inside their pods, including failover."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.lab.lab_commands import COLD_START_SECONDS, kubectl
from tests.support.postgres.postgres_pairs import PostgresPair, postgres_pair
from tests.support.postgres.unusual_databases import LATIN1_DATABASE, TABLES, UNUSUAL_DATABASE
from tests.support.processes import command_line, descendants, environment
from tests.support.site import PASSPHRASE, Site, finish
from tests.support.waiting import until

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


def configure(site: Site, shop: PostgresPair, databases: str = "[]", extra_yaml: str = "") -> None:
    """Write the site's ``drkit.yaml``."""
    (site.path / "passphrase").write_text(PASSPHRASE + "\n")
    vault = "passphrase: {file: passphrase}"
    lines = [f"cluster: {{name: lab, kubeconfig: {json.dumps(shop.lab['kubeconfig'])}}}", "fingerprints: content"]
    lines += [f"vaults: {{databases: {{url: vault, {vault}}}}}"]
    lines += [f"databases: {databases}", extra_yaml]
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
    restored = cluster_site.run("extract", "--only", f"{PREFIX}doomed", "--output", "kept", "--json").json()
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


def test_dump_restarts_on_the_new_primary_after_a_failover(cluster_site: Site, shop: PostgresPair) -> None:
    shop.wait_until_in_sync()
    before = shop.primary
    running = cluster_site.start("backup", "databases", "--json")
    until(lambda: shop.is_being_dumped(before), 120)
    kubectl(shop.lab, "delete", "pod", "-n", NAMESPACE, before, "--wait=false")
    result = finish(running)
    assert result.status == 0, result.err
    assert "; retrying" in result.err
    entry = find_source(result.json()["point"], f"{PREFIX}shop")
    assert entry["details"]["instance"] == {"pod": shop.primary, "role": "primary"}
    assert entry["details"]["fingerprint"]["tables"]["public.item"]["rows"] == 1000
    shop.wait_until_in_sync()


def test_killed_backup_leaves_no_process_in_the_pod_and_leaks_no_secret(cluster_site: Site, shop: PostgresPair) -> None:
    shop.wait_until_in_sync()
    pod = shop.primary
    running = cluster_site.start("backup", "databases")
    until(lambda: shop.is_being_dumped(pod), 120)
    process_details = [" ".join(command_line(pid)) + environment(pid) for pid in descendants(running.pid)]
    running.kill()
    running.wait()
    process_details += shop.processes(pod)
    until(lambda: not [line for line in shop.processes(pod) if "pg_dump" in line or "psql" in line], 60)
    kubeconfig = Path(shop.lab["kubeconfig"]).read_text(encoding="utf-8").splitlines()
    key = next(line for line in kubeconfig if "client-key-data" in line).split()[1]
    assert process_details
    assert not [line for line in process_details if PASSPHRASE in line or key in line]
    assert back_up(cluster_site)["complete"] is True


def test_unusual_names_encodings_and_large_objects_pass_deep_verification(
    cluster_site: Site, shop: PostgresPair
) -> None:
    for name, encoding in ((UNUSUAL_DATABASE, "UTF8"), (LATIN1_DATABASE, "LATIN1")):
        quoted = '"' + name.replace('"', '""') + '"'
        locale = "template template0 lc_collate 'C' lc_ctype 'C'"
        shop.sql("postgres", f"create database {quoted} owner keeper encoding '{encoding}' {locale}")
        # A shared catalog stores the comment in the current database's encoding. The escape bypasses psql's own.
        shop.sql(name, f"comment on database {quoted} is U&'\\00FCber'", *TABLES)

    configure(cluster_site, shop, extra_yaml=f"postgresql: {{scratch_image: {json.dumps(shop.image)}}}")
    point = back_up(cluster_site)

    old = find_source(point, PREFIX + LATIN1_DATABASE)["details"]
    assert (old["encoding"], old["fingerprint"]["large_objects"]) == ("LATIN1", 7)
    assert "comment" not in old["properties"]
    assert (
        find_source(point, PREFIX + UNUSUAL_DATABASE)["details"]["fingerprint"]["tables"].keys()
        == old["fingerprint"]["tables"].keys()
    )
    assert "everything is intact" in cluster_site.run("verify", "--deep").out

    for name in (UNUSUAL_DATABASE, LATIN1_DATABASE):
        quoted = '"' + name.replace('"', '""') + '"'
        shop.sql("postgres", f"drop database {quoted}")
