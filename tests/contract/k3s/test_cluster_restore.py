"""Restoring a lost cluster with its identity onto machines with new names and addresses, for each datastore.

``tests/e2e/lose_cluster/`` restores one and three servers with embedded etcd in every run of ``make test-all``.
"""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit.common.errors import TargetNotEmpty
from drkit.common.progress import PlainReporter
from drkit.restore.rebuild.datastore import DONE_STAMP, STARTED_STAMP
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import read_recipe
from drkit_lab.topology import DATABASE_PORT
from tests.support.k3s.cluster import SECRET
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import until
from tests.support.k3s.restored_machines import boot_machines, plan_restore
from tests.support.k3s.stepped_restore import Login, SteppedRestore, back_up, run_and_kill
from tests.support.postgres import postgres_clients

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]


@pytest.fixture
def login(tmp_path: Path) -> Login:
    return Login(tmp_path)


def write_restore_file(work: SteppedRestore, directory: Path) -> Path:
    """Write the restore to a JSON file for a child process, and return the path."""
    file = directory / "rebuilding.json"
    file.write_text(json.dumps(asdict(work)))
    return file


def config_map(name: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}, "data": {}}


def test_external_postgresql_is_restored_despite_interruptions(
    machines: Machines, login: Login, tmp_path: Path, docker_engine: DockerClient
) -> None:
    """The objects are loaded exactly once, and never into a database that already has some."""
    image = ensure_image(docker_engine, read_recipe("database"), PlainReporter())
    endpoints = [
        f"postgres://postgres:of-the-database@{machines.add_database(image, 'of-the-database')}:{DATABASE_PORT}/k3s"
        for _ in range(2)
    ]

    (old,) = boot_machines(machines, login, "srv1")
    old.configure(datastore_endpoint=endpoints[0], token=SECRET)
    old.start()
    until(lambda: old.ready_nodes() == {"srv1"}, what="the cluster")
    old.apply(config_map("kept"))

    for subdirectory in ("backup", "clients"):
        (tmp_path / subdirectory).mkdir()
    programs = postgres_clients.unpack(old.container, tmp_path / "clients")
    back_up(tmp_path / "backup", login, [old], [], (programs,))
    old.power_off()

    (new,) = boot_machines(machines, login, "new1")
    work = replace(plan_restore(tmp_path, [old], [new], 1), endpoint=endpoints[1], programs=str(programs))
    file = write_restore_file(work, tmp_path)
    for step in work.steps:
        for seconds in (0.2, 0.6, 1.2) if step == "datastore" else (0.3,):
            run_and_kill(file, step, seconds)
        for _ in range(2):
            work.run(step)

    assert new.kubectl("get", "configmap/kept").succeeded
    assert {item["metadata"]["name"] for item in new.get("nodes")["items"]} == {"new1"}

    with login.host(new.name, new.address) as host:
        new.ok("rm", DONE_STAMP, STARTED_STAMP)
        with pytest.raises(TargetNotEmpty, match="holds a cluster's objects"):
            work.load(host)

    machines.remove(old, new)
