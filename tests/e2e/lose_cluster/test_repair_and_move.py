"""One cluster in a Hetzner project loses a worker, then its control plane node, and is then moved."""

from collections.abc import Callable, Iterator

import pytest
from docker import DockerClient

from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.rehearsal_story import run_init
from tests.support.lab.world import World, open_world

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.real, pytest.mark.timeout(COLD_START_SECONDS)]


CONFIRM = ("the cluster's name", "k3s")


def test_worker_and_control_plane_are_lost_and_the_cluster_moves(world: World) -> None:
    machine = run_init(world)

    worker = world.kubectl("-n", "wiki", "get", "pods", "-o", "jsonpath={..nodeName}")
    power_off(world, worker)
    world.kubectl("wait", "--for=condition=Ready=Unknown", "--timeout=180s", f"node/{worker}")

    screen = machine.type("drkit restore", [CONFIRM])
    assert f"power off {worker}, and replace it" in screen
    assert "a.png" in world.in_wiki("cat /tmp/seen-at-start")
    world.assert_nothing_is_lost()

    world.write("newer than any backup")
    next(server for server in world.servers() if server.name == "server-1").delete().wait_until_finished()

    machine.type("drkit restore", [CONFIRM])
    world.assert_nothing_is_lost()

    world.write("just before the move")
    machine.type("drkit restore --to new-cluster", [CONFIRM])

    for old in (server for server in world.servers() if server.status == "off"):
        old.delete().wait_until_finished()
    world.assert_nothing_is_lost()


def power_off(world: World, name: str) -> None:
    next(server for server in world.servers() if server.name == name).power_off().wait_until_finished()


@pytest.fixture
def world(lab_user: LabUser, docker_engine: DockerClient, admin_image: Callable[[], str]) -> Iterator[World]:
    with open_world(lab_user, docker_engine, admin_image, agents=2) as opened:
        yield opened
