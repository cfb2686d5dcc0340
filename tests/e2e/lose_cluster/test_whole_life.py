"""A cluster's whole life, with the commands of the README and the runbooks.

The owner types them on a terminal of a machine with systemd. Only sample names are replaced, and the only edit of a
file sets the time zone. The cluster is like most: one node with SQLite, k3s's Traefik, a HelmChart, and DNS at
the node. test_chart_life.py has several nodes, etcd and a load balancer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, datetime

import pytest
from docker import DockerClient

from tests.support.lab.admin_machine import AdminMachine
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.outside_calls import outside_calls
from tests.support.lab.rehearsal_story import first_commands, rehearse_until_safe, run_init
from tests.support.lab.world import World, documented, open_world, restore_on_blank_machine

pytestmark = [pytest.mark.docker, pytest.mark.slow, pytest.mark.timeout(COLD_START_SECONDS)]

CONFIRM = ("the cluster's name", "k3s")


def test_whole_life(world: World) -> None:
    machine = set_up_until_safe(world)

    undo_deleted_namespace(world, machine)
    undo_overwritten_file(world, machine)
    undo_deleted_rows(world, machine)
    world.write("after the accidents")
    for job in ("backup", "verify-deep"):
        machine.run_job(job)
    assert "k3s: SAFE" in machine.type("drkit status")

    # test_chart_life.py keeps the old identity.
    lose_everything(world, machine, "--mode manifests")


def set_up_until_safe(world: World) -> AdminMachine:
    assert len(first_commands().splitlines()) <= 5
    with outside_calls(world) as calls:
        machine = run_init(world)
        rehearse_until_safe(machine, calls)

    assert {"/message", "/ping"} <= {request.path for request in world.inbox.sent}
    machine.type("systemctl is-enabled drkit\nsystemctl is-active drkit")
    return machine


def lose_everything(world: World, old_machine: AdminMachine, options: str = "") -> AdminMachine:
    machine = restore_on_blank_machine(world, old_machine, options)

    machine.type("systemctl is-active drkit")
    world.assert_nothing_is_lost()
    assert "k3s: SAFE" in machine.type("drkit status")

    return machine


def undo_deleted_namespace(world: World, machine: AdminMachine) -> None:
    world.kubectl("delete", "namespace", "wiki", "--wait=false")
    machine.type(documented("docs/guides/undo.md", "drkit undo wiki"), [CONFIRM])
    assert "a.png" in world.in_wiki("cat /tmp/seen-at-start")
    world.assert_nothing_is_lost()


def undo_overwritten_file(world: World, machine: AdminMachine) -> None:
    world.in_wiki("echo mistake >uploads/a.png")
    assert "uploads/a.png" in machine.type("drkit backups find a.png")
    machine.type(documented("docs/guides/undo.md", "drkit undo wiki/pages:"), [CONFIRM])
    world.assert_nothing_is_lost()


def undo_deleted_rows(world: World, machine: AdminMachine) -> None:
    before = datetime.now(UTC).isoformat(timespec="seconds")
    psql = ("psql", "--dbname=docfast", "--command=delete from web_document")
    world.kubectl("-n", "postgres", "exec", "service/main-db-rw", "-c", "postgres", "--", *psql)
    machine.type("drkit backup databases")  # as it would happen overnight
    command = documented("docs/guides/undo.md", "drkit undo database/docfast --at")
    machine.type(command.replace("14:29 yesterday", before), [CONFIRM])
    world.assert_nothing_is_lost()


@pytest.fixture
def world(lab_user: LabUser, docker_engine: DockerClient, admin_image: Callable[[], str]) -> Iterator[World]:
    with open_world(lab_user, docker_engine, admin_image, agents=0) as opened:
        yield opened
