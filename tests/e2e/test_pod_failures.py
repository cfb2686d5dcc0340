"""A backup of the Helm chart recovers when its pod fails in the middle of a write."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import pytest

from drkit.vault.points.archive_names import parse_archive_name
from drkit_lab.storage_box_server import BACKUP_ACCOUNT
from drkit_lab.topology import ContainerRole, docker_name
from tests.e2e.test_chart_life import in_service, install_from_the_readme, job_outcome, logs, pods, psql, world
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.lab.world import World
from tests.support.vault.paused_storage_box import PausableRepository
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

__all__ = ["world"]

COMPONENT = "backup-databases"
_SECONDS = 300
_PRIMARY = ("-n", "postgres", "exec", "service/main-db-rw", "-c", "postgres", "--")
_FILL = """
drop table if exists bulky;
create table bulky as select (select string_agg(md5(random()::text || g || h), '') from generate_series(1, 200) h)
  from generate_series(1, 6000) g;
"""
"""About 40 MB. The rows are random because Borg does not upload data that it already has."""
_LIST_ARCHIVES = """
keys=/etc/drkit/keys/vaults.databases
export BORG_BASE_DIR=/tmp/borg BORG_PASSCOMMAND="cat $keys.passphrase"
borg list --short --rsh "ssh -i $keys.ssh.key -o UserKnownHostsFile=$keys.ssh.known_hosts" """


def test_next_pod_cleans_up_and_completes_after_a_kill_and_after_an_eviction(world: World) -> None:
    machine = install_from_the_readme(world)
    box = PausableRepository(world.topology.first(ContainerRole.BOX).name, f"{BACKUP_ACCOUNT.home}/k3s/databases")
    psql(world, "create database bulky")

    def list_points() -> dict[str, Any]:
        return {point["id"]: point for point in json.loads(machine.type("drkit points list --json"))["points"]}

    for fail in (kill, evict):
        before = list_points()
        world.kubectl(*_PRIMARY, "psql", "--dbname=bulky", "--command", _FILL)
        world.kubectl("-n", "drkit", "create", "job", "manual", f"--from=cronjob/drkit-{COMPONENT}")
        with box.paused_mid_write():
            (pod,) = running_pods(world)
            fail(world, pod)
            until(lambda: pod["metadata"]["uid"] not in str(running_pods(world)), _SECONDS, 1)  # noqa: B023 - called at once
        until(lambda: job_outcome(world, COMPONENT), _SECONDS, 1)
        assert job_outcome(world, COMPONENT) == "Complete", logs(world, COMPONENT)

        after = list_points()
        (point,) = (after[name] for name in after.keys() - before.keys())
        assert point["complete"]
        assert "database/postgres/main-db/bulky" in {source["name"] for source in point["sources"]}
        machine.type(f"drkit verify {point['id']}")
        assert not box.lock_holder
        archives = in_service(world, f"{_LIST_ARCHIVES} {world.lab['box']['url']}k3s/databases").split()
        assert {name.point for name in map(parse_archive_name, archives) if name} <= after.keys()
        assert "pg_dump" not in world.kubectl(*_PRIMARY, "ps", "-eo", "comm").split()
        world.kubectl("-n", "drkit", "delete", "job", "manual", "--cascade=foreground")


def running_pods(world: World) -> list[Any]:
    running = (pod for pod in pods(world) if pod["status"]["phase"] == "Running")
    return [pod for pod in running if pod["metadata"]["labels"]["app.kubernetes.io/component"] == COMPONENT]


def kill(world: World, pod: Any) -> None:
    """Send SIGKILL to all processes in the pod's container."""
    container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
    ctr = ["docker", "exec", docker_name(world.lab["name"], pod["spec"]["nodeName"]), "k3s", "ctr"]
    subprocess.run([*ctr, "tasks", "kill", "--all", "--signal", "SIGKILL", container], check=True, timeout=_SECONDS)


def evict(world: World, pod: Any) -> None:
    name = pod["metadata"]["name"]
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": "drkit"}}
    path = f"/api/v1/namespaces/drkit/pods/{name}/eviction"
    world.kubectl("create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))
