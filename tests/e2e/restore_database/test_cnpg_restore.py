"""The load of a database into a CloudNativePG cluster that fails over."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.lab.cluster_queries import CLUSTERS, get_object
from tests.support.lab.lab_commands import COLD_START_SECONDS, kubectl
from tests.support.postgres.postgres_pairs import PostgresPair
from tests.support.site import PASSPHRASE, Site
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]
NAMESPACE = "postgres"
NAME = "main-db"
LARGE_DATABASE = "bulky"
BULK = "create table bulk as select g, repeat(md5(g::text), 12) as t from generate_series(1, 500000) g"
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

    def is_loading_rows(self) -> bool:
        return bool(self.pair.sql("postgres", "select 1 from pg_stat_progress_copy where command = 'COPY FROM'"))


def step_result(child: subprocess.Popen[str], *words: str) -> Any:
    """Wait for a step that must succeed and return its result."""
    out, err = child.communicate(timeout=_STEP_SECONDS)
    assert child.returncode == 0, f"{words}: {child.returncode}\n{out}\n{err}"
    return json.loads(out.splitlines()[-1])


@pytest.fixture
def main_db(workload: Lab) -> Iterator[PostgresPair]:
    """Add a large database to the sample workload's cluster."""
    cluster = get_object(workload, CLUSTERS, NAME, NAMESPACE)
    assert cluster is not None
    pair = PostgresPair(workload, NAMESPACE, cluster["spec"]["imageName"], NAME)
    pair.wait_until_in_sync()

    pair.sql("postgres", f"create database {LARGE_DATABASE} owner docfast")
    pair.sql(LARGE_DATABASE, BULK, "create index on bulk (t)")

    yield pair

    pair.sql("postgres", f"drop database if exists {LARGE_DATABASE}")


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
