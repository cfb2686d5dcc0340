"""A cluster in a Hetzner project loses a worker or its control plane, or is moved, under the drills' probes."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest
from docker import DockerClient
from hcloud.servers import BoundServer

from drkit.target.providers.hetzner.servers import private_addresses
from tests.support.draws import draw
from tests.support.lab.admin_machine import AdminMachine
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.rehearsal_story import run_init
from tests.support.lab.under_probes import Observations, create_ledger, under_probes
from tests.support.lab.world import World, open_world
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.real, pytest.mark.timeout(COLD_START_SECONDS)]


CONFIRM = ("the cluster's name", "k3s")
_SECONDS = 600

Probing = Callable[[World, str], AbstractContextManager[Observations]]


@pytest.mark.parametrize("story", draw(["worker", "control-plane", "move"], 1))
def test_cluster_is_repaired_or_moved(world: World, probing: Probing, story: str) -> None:
    create_ledger(world)
    machine = run_init(world)

    if story == "control-plane":
        fail_over(world)  # the datastore's backup now names the wrong primary

    recover = {"worker": replace_worker, "control-plane": replace_control_plane, "move": move}[story]
    with probing(world, story) as observed:
        recover(world, machine)

    # A new cluster counts its timelines from 1 again, which the ledger takes for a second primary.
    assert story == "move" or not observed.two_primaries

    replace_broken_database(world, machine)


def replace(machine: AdminMachine, *nodes: str) -> str:
    """Name the nodes, because drkit would otherwise power them on."""
    return machine.type(" ".join(["drkit restore", *(f"--node {node}" for node in nodes)]), [CONFIRM])


def replace_worker(world: World, machine: AdminMachine) -> None:
    worker = world.kubectl("-n", "wiki", "get", "pods", "-o", "jsonpath={..nodeName}")
    find_server(world, worker).power_off().wait_until_finished()
    world.kubectl("wait", "--for=condition=Ready=Unknown", "--timeout=180s", f"node/{worker}")

    assert f"power off {worker}, and replace it" in replace(machine, worker)
    assert "a.png" in world.in_wiki("cat /tmp/seen-at-start")
    world.assert_nothing_is_lost()
    await_instances(world, 2)


def fail_over(world: World) -> None:
    primary = world.database_status("currentPrimary")
    world.kubectl("-n", "postgres", "delete", "pod", primary, "--grace-period=1")

    until(lambda: world.database_status("currentPrimary") != primary, _SECONDS, 1)
    await_instances(world, 2)


def replace_control_plane(world: World, machine: AdminMachine) -> None:
    world.write("newer than any backup")
    lost = find_server(world, "server-1")
    lost.power_off().wait_until_finished()

    replace(machine, "server-1")

    assert private_addresses(find_server(world, "server-1")) == private_addresses(lost)
    delete_stopped_servers(world)
    await_instances(world, 2)
    world.assert_nothing_is_lost()


def move(world: World, machine: AdminMachine) -> None:
    world.write("just before the move")
    machine.type("drkit restore --to new-cluster", [CONFIRM])

    delete_stopped_servers(world)
    world.assert_nothing_is_lost()


def replace_broken_database(world: World, machine: AdminMachine) -> None:
    machine.type("drkit backup")

    instances = world.kubectl("-n", "postgres", "get", "pods", "-l", "cnpg.io/podRole=instance", "-o", "name").split()
    for pod in instances:
        world.kubectl("-n", "postgres", "exec", pod, "-c", "postgres", "--", "sh", "-c", 'rm -r "$PGDATA/global"')
    world.kubectl("-n", "postgres", "delete", *instances, "--grace-period=1")
    await_instances(world, 0)

    screen = machine.type("drkit undo postgres", [CONFIRM])

    assert "no instance of postgres/main-db is ready" in screen
    assert world.kubectl("get", "pv", "-o", "jsonpath={..phase}").split().count("Released") == len(instances)
    world.assert_nothing_is_lost()


def await_instances(world: World, ready: int) -> None:
    until(lambda: int(world.database_status("readyInstances") or 0) == ready, _SECONDS, 1)


def find_server(world: World, name: str) -> BoundServer:
    return next(server for server in world.servers() if server.name == name)


def delete_stopped_servers(world: World) -> None:
    for server in world.servers():
        if server.status == "off":
            server.delete().wait_until_finished()


@pytest.fixture
def world(lab_user: LabUser, docker_engine: DockerClient, admin_image: Callable[[], str]) -> Iterator[World]:
    with open_world(lab_user, docker_engine, admin_image, agents=2) as opened:
        yield opened


@pytest.fixture
def probing(tmp_path: Path, record_property: Callable[[str, object], None]) -> Probing:
    """Run a part of a story under the probes, and put what they have seen into the test's report."""

    @contextmanager
    def probe(world: World, part: str) -> Iterator[Observations]:
        with under_probes(world, tmp_path / f"{part}.jsonl") as observed:
            yield observed

        record_property(part, observed)

    return probe
