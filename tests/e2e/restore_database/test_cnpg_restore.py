"""Restore of a CloudNativePG cluster that lost its volumes: recreated from dumps, with its passwords."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.lab.cluster_queries import CLUSTERS, cluster_status, get_object, list_objects
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl
from tests.support.postgres.postgres_pairs import PostgresPair
from tests.support.postgres.unusual_databases import LATIN1_DATABASE, TABLES, UNUSUAL_DATABASE
from tests.support.processes import descendants
from tests.support.site import PASSPHRASE, Site
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]
NAMESPACE = "postgres"
NAME = "main-db"
LARGE_DATABASE = "bulky"
BULK = "create table bulk as select g, repeat(md5(g::text), 12) as t from generate_series(1, 500000) g"
READER_PASSWORD = "the one of the reader"
RESTORE_ID = "20260301t120000z-abc123"
_STEP_SECONDS = 400.0


@dataclass(frozen=True)
class StepRunner:
    """A runner for individual restore steps, on a site that has a backup of the cluster."""

    site: Site
    pair: PostgresPair

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start a step without waiting for it."""
        argv = [
            sys.executable,
            "-m",
            "tests.support.restore.run_cnpg_step",
            str(self.site.config),
            f"{NAMESPACE}/{NAME}",
            RESTORE_ID,
            *words,
        ]
        env = {**self.site.env(), "PYTHONPATH": "."}
        return subprocess.Popen(argv, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def run(self, *words: str) -> Any:
        """Run a step and return its result."""
        return step_result(self.start(*words), *words)

    def kill_and_rerun(self, condition: Callable[[], object], *words: str) -> Any:
        """Start a step, kill it once ``condition`` holds unless it has finished, and run it again."""
        child = self.start(*words)
        until(lambda: condition() or child.poll() is not None, _STEP_SECONDS, 0.05)
        child.kill()
        child.communicate()
        return self.run(*(["resumed"] if words[0] == "load" else []), *words)

    def is_running(self, program: str) -> bool:
        """Return whether ``program`` is running in the primary's pod."""
        primary = cluster_status(self.pair.lab, NAME, NAMESPACE).get("currentPrimary")
        return bool(primary) and any(program in line for line in self.pair.processes(str(primary)))

    def is_loading_rows(self) -> bool:
        return bool(self.pair.sql("postgres", "select 1 from pg_stat_progress_copy where command = 'COPY FROM'"))


def step_result(child: subprocess.Popen[str], *words: str) -> Any:
    """Wait for a step that must succeed and return its result."""
    out, err = child.communicate(timeout=_STEP_SECONDS)
    assert child.returncode == 0, f"{words}: {child.returncode}\n{out}\n{err}"
    return json.loads(out.splitlines()[-1])


def quote_identifier(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


@pytest.fixture(scope="module")
def main_db(workload: Lab) -> Iterator[PostgresPair]:
    """Add unusual and large databases and a login role to the sample workload's cluster."""
    cluster = get_object(workload, CLUSTERS, NAME, NAMESPACE)
    assert cluster is not None
    pair = PostgresPair(workload, NAMESPACE, cluster["spec"]["imageName"], NAME)
    pair.wait_until_in_sync()

    pair.sql("postgres", f"create role reader login password '{READER_PASSWORD}'")
    for name, encoding in ((UNUSUAL_DATABASE, "UTF8"), (LATIN1_DATABASE, "LATIN1"), (LARGE_DATABASE, "UTF8")):
        locale = "template template0 lc_collate 'C' lc_ctype 'C'"
        pair.sql("postgres", f"create database {quote_identifier(name)} owner docfast encoding '{encoding}' {locale}")
    pair.sql(UNUSUAL_DATABASE, f"comment on database {quote_identifier(UNUSUAL_DATABASE)} is U&'\\00FCber'", *TABLES)
    pair.sql(
        LATIN1_DATABASE,
        *TABLES,
        "grant select on scan to reader",
        "alter default privileges grant select on tables to reader",
    )
    pair.sql(LATIN1_DATABASE, f"alter database {quote_identifier(LATIN1_DATABASE)} set work_mem = '7MB'")
    pair.sql(LARGE_DATABASE, BULK, "create index on bulk (t)")

    yield pair

    for name in (UNUSUAL_DATABASE, LATIN1_DATABASE, LARGE_DATABASE):
        pair.sql("postgres", f"drop database if exists {quote_identifier(name)}")
    pair.sql("postgres", "drop role if exists reader")


@pytest.fixture
def step_runner(site: Site, main_db: PostgresPair) -> StepRunner:
    """Back up the cluster and return a runner for its restore."""
    (site.path / "passphrase").write_text(PASSPHRASE + "\n")
    vault = "passphrase: {file: passphrase}"
    lines = [f"cluster: {{name: lab, kubeconfig: {json.dumps(main_db.lab['kubeconfig'])}}}", "fingerprints: content"]
    lines += ["vaults:", f"  databases: {{url: vault, {vault}}}", f"  cluster: {{url: other, {vault}}}", ""]
    site.config.write_text("\n".join(lines))
    main_db.wait_until_in_sync()
    assert site.run("backup", "databases", "--json").json()["point"]["complete"] is True
    return StepRunner(site, main_db)


def login(pair: PostgresPair, user: str, password: str, host: str, database: str) -> str:
    """Log in through a service and return ``current_user``, or an empty string on failure."""
    address = f"host={host} user={user} password='{password}' dbname={database}"
    command = ["psql", "-XqtA", f"{address} connect_timeout=5", "-c", "select current_user"]
    return kubectl(pair.lab, "exec", "-n", NAMESPACE, pair.primary, "-c", "postgres", "--", *command).out.strip()


def secret_data(lab: Lab) -> dict[str, Any]:
    candidates = list_objects(lab, "secrets", NAMESPACE, f"cnpg.io/cluster={NAME}") + list_objects(
        lab, "secrets", NAMESPACE
    )
    names = {f"{NAME}-{suffix}" for suffix in ("app", "replication", "pooler")}
    return {secret["metadata"]["name"]: secret["data"] for secret in candidates if secret["metadata"]["name"] in names}


def test_cluster_is_restored_although_every_step_is_killed(step_runner: StepRunner, lab_user: LabUser) -> None:
    pair = step_runner.pair
    lab = step_runner.pair.lab
    original_secrets = secret_data(lab)
    volumes = {claim["metadata"]["uid"] for claim in list_objects(lab, "pvc", NAMESPACE)}
    assert len(original_secrets) == 3

    def saved_spec() -> object:
        return get_object(lab, "configmap", f"drkit-recreated-{NAME}", NAMESPACE)

    warnings = step_runner.kill_and_rerun(saved_spec, "prepare")
    assert warnings == ["one-time bootstrap steps are not run again (postInitSQL)"]
    step_runner.kill_and_rerun(lambda: get_object(lab, CLUSTERS, NAME, NAMESPACE), "create_cluster")
    assert saved_spec() is None
    assert volumes.isdisjoint(claim["metadata"]["uid"] for claim in list_objects(lab, "pvc", NAMESPACE))
    step_runner.kill_and_rerun(lambda: step_runner.is_running("psql"), "roles")
    for name in ("docfast", LARGE_DATABASE):
        step_runner.kill_and_rerun(lambda: step_runner.is_running("psql"), "create", name)
        step_runner.kill_and_rerun(lambda: step_runner.is_running("pg_restore"), "load", name)
        for step in ("analyze", "verify", "rename-database"):
            step_runner.kill_and_rerun(lambda: step_runner.is_running("psql"), step, name)
        assert step_runner.kill_and_rerun(lambda: step_runner.is_running("psql"), "settings", name) == []
    for name in ("docfast_staging", UNUSUAL_DATABASE, LATIN1_DATABASE):
        assert step_runner.run("restore_database", name) == []
    assert not step_runner.is_running("pg_restore")
    assert step_runner.run("owners") == []

    assert secret_data(lab) == original_secrets
    password = base64.b64decode(original_secrets[f"{NAME}-app"]["password"]).decode()
    for host in (f"{NAME}-rw", f"{NAME}-pooler"):
        until(lambda host=host: login(pair, "docfast", password, host, "docfast") == "docfast", 90, 0.5)  # type: ignore[misc]
    assert login(pair, "reader", READER_PASSWORD, f"{NAME}-rw", "docfast") == "reader"
    assert pair.sql("postgres", "select rolcanlogin from pg_roles where rolname = 'Berichte & Export'") == "f"
    assert pair.sql(LATIN1_DATABASE, "show server_encoding") == "LATIN1"
    assert pair.sql("docfast", "select count(*) from pg_largeobject_metadata") == "20"
    pair.wait_until_in_sync()
    assert pair.sql("postgres", "select count(*) from pg_database where datname like 'drkit%'") == "0"
    until(lambda: is_workload_healthy(lab, lab_user), 120, 2)


def is_workload_healthy(lab: Lab, lab_user: LabUser) -> bool:
    status = lab_user.run("status", "--json", name=lab["name"]).json()["workload"]
    return status is not None and status["healthy"] is True


def test_load_restarts_on_the_new_primary_after_a_failover(step_runner: StepRunner) -> None:
    pair = step_runner.pair
    pair.sql("postgres", f"drop database {LARGE_DATABASE}")
    step_runner.run("create", LARGE_DATABASE)
    before = pair.primary
    child = step_runner.start("load", LARGE_DATABASE)
    until(step_runner.is_loading_rows, _STEP_SECONDS, 0.05)
    kubectl(pair.lab, "delete", "pod", "-n", NAMESPACE, before, "--wait=false")
    step_result(child, "load")
    for step in ("analyze", "verify", "rename-database", "settings"):
        step_runner.run(step, LARGE_DATABASE)
    assert pair.sql(LARGE_DATABASE, "select count(*) from bulk") == "500000"
    pair.wait_until_in_sync()


def test_killed_load_leaves_nothing_in_the_pod_and_leaks_no_secret(step_runner: StepRunner) -> None:
    pair = step_runner.pair
    pair.sql("postgres", f"drop database {LARGE_DATABASE}")
    step_runner.run("create", LARGE_DATABASE)

    child = step_runner.start("load", LARGE_DATABASE)
    until(step_runner.is_loading_rows, _STEP_SECONDS, 0.05)
    lines = pair.processes(pair.primary)
    started = descendants(child.pid)
    child.kill()
    child.communicate()

    until(lambda: not [line for line in pair.processes(pair.primary) if "pg_restore" in line or "psql" in line], 60)
    command = ["exec", "-n", NAMESPACE, pair.primary, "-c", "postgres", "--", "ls", "/controller/run"]
    listing = kubectl(pair.lab, *command)
    assert listing.status == 0, listing.err
    assert "drkit" not in listing.out
    assert started
    assert not [line for line in lines if PASSPHRASE in line]

    step_runner.run("resumed", "load", LARGE_DATABASE)
    for step in ("analyze", "verify", "rename-database", "settings"):
        step_runner.run(step, LARGE_DATABASE)
