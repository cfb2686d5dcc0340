"""The life of a cluster that has no machine beside it: drkit runs from the Helm chart, installed as its README says.

The owner's machine has no service. It only types commands, and is lost together with the cluster.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient
from docker.models.containers import Container

from drkit.common.errors import NOT_SAFE
from drkit_lab.image_build import concurrently
from drkit_lab.image_recipes import DEBIAN_SUITE
from drkit_lab.k3s.standin import paths
from drkit_lab.packages import ensure_debian_files, ensure_helm
from drkit_lab.topology import docker_name
from tests.support import ROOT
from tests.support.lab.admin_machine import AdminMachine
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.world import CONFIG, World, documented, edit, open_world, restore_on_blank_machine
from tests.support.runbooks import document
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(COLD_START_SECONDS)]

_SLOTS = "select count(*) from pg_replication_slots where slot_name like 'drkit%'"
_JOB_SECONDS = 900
_PRIMARY = ("-n", "postgres", "exec", "service/main-db-rw", "-c", "postgres", "--")


@pytest.mark.release
def test_life_in_the_cluster(world: World) -> None:
    machine = install_from_the_readme(world)
    world.in_wiki("mkdir -p uploads; echo before the disaster >uploads/last")
    archive_the_wal(world, machine)

    world.write("before the disaster", "last")  # after the last backup, so only the WAL has the row of that file
    written = time.monotonic()
    until(lambda: time.monotonic() - written > wal_lag(world), 300, 5)

    machine = survive_a_disaster(world, machine)
    continue_after_the_restore(world, machine)
    uninstall(world, machine)


def test_new_node_and_namespace_are_protected_with_no_command(world: World, tmp_path: Path) -> None:
    machine = install_from_the_readme(world)
    edit(machine, {("schedule", "backup"): this_minute(world)})
    upgrade(machine)

    node = join_new_node(world, "agent-9")
    world.kubectl("create", "namespace", "blog")
    world.deploy_application("blog", "posts", {"kubernetes.io/hostname": "agent-9"}, namespace="blog")
    world.kubectl("-n", "blog", "rollout", "status", "deployment/blog", "--timeout=300s")
    world.kubectl("-n", "blog", "exec", "deployment/blog", "--", "touch", "first-post")
    use_busybox_as_helper(world, node, tmp_path)

    make_due(world, "backup")
    assert await_job(world, "backup") == "Complete", logs(world, "backup")
    assert "volumes/blog/posts" in machine.type("drkit backups find first-post")


def join_new_node(world: World, name: str) -> Container:
    """Order a server like the first agent, and start k3s on it. Neither it nor drkit knows the other's SSH key."""
    hetzner = world.hetzner()
    model = next(server for server in world.servers() if server.name == "agent-1")
    assert model.server_type
    assert model.image

    world.api.project.injected.sold_out.clear()
    order = hetzner.servers.create(name, model.server_type, model.image, networks=[*hetzner.networks.get_all()])
    for action in (order.action, *order.next_actions):
        action.wait_until_finished()

    first_agent = world.engine.containers.get(docker_name(world.lab["name"], "agent-1"))
    settings = subprocess.check_output(["docker", "exec", str(first_agent.name), "grep", "-v", "^node-", paths.CONFIG])
    node = world.engine.containers.get(docker_name(world.lab["name"], name))
    start = f"install -D -m 600 /dev/stdin {paths.CONFIG}; systemctl enable --now k3s-agent"
    subprocess.run(["docker", "exec", "-i", str(node.name), "sh", "-ec", start], input=settings, check=True)

    world.kubectl("wait", "--for=create", "--timeout=180s", f"node/{name}")
    return node


def use_busybox_as_helper(world: World, node: Container, directory: Path) -> None:
    """Name BusyBox as the helper of the local storage, as k3s does. The stand-in's own helper has no programs."""
    busybox = ensure_debian_files("busybox", ["busybox-static"], DEBIAN_SUITE) / "usr/bin/busybox"
    programs = directory / "bin"
    programs.mkdir()
    subprocess.run([shutil.copy(busybox, programs), "--install", programs], capture_output=True, check=True)

    with tarfile.open(directory / "busybox.tar", "w") as files:
        files.add(programs, "bin")

    image = f"docker.io/library/{node.name}-busybox:1"
    script = f"""
        docker import busybox.tar {image}
        trap 'docker rmi {image}' EXIT
        docker save {image} | docker exec -i {node.name} k3s ctr images import -"""
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)

    helper = json.dumps({"spec": {"containers": [{"name": "helper-pod", "image": image}]}})
    patch = json.dumps({"data": {"helperPod.yaml": helper}})
    world.kubectl("-n", "kube-system", "patch", "configmap/local-path-config", f"--patch={patch}")


def survive_a_disaster(world: World, old_machine: AdminMachine) -> AdminMachine:
    """Lose everything but the recovery key, and return the machine that has restored the cluster."""
    world.admit("0.0.0.0/0", "6443")  # the blank machine runs Helm later, which cannot use drkit's SSH tunnel
    machine = restore_on_blank_machine(world, old_machine)
    world.assert_nothing_is_lost()

    return machine


def install_from_the_readme(world: World) -> AdminMachine:
    machine = world.boot_machine()
    world.hand_out_credentials(machine)
    install_helm(machine)
    block = next(block.text for block in document("cronjobs/README.md").blocks if "helm install" in block.text)
    before, _, after = block.partition("make push-image")
    machine.type(before, world.init_answers(for_chart=True))
    assert "helm install" in machine.type("drkit status", expect=NOT_SAFE)

    endpoints = dict.fromkeys(("HCLOUD_ENDPOINT", "HETZNER_ENDPOINT"), world.api.endpoint)
    edit(machine, {("kubernetes", "env"): endpoints})  # for Hetzner's stand-in
    world.move_to_a_quiet_hour(machine)
    machine.make_with_docker("push-image")
    world.inbox.sent.clear()
    assert "k3s: BACKED UP, REBUILD NOT REHEARSED" in machine.type(after)
    assert {"/message", "/ping"} <= {request.path for request in world.inbox.sent}
    assert "no check failed" in machine.type(documented("cronjobs/README.md", "helm test"))
    return machine


def list_points(machine: AdminMachine) -> dict[str, Any]:
    return {point["id"]: point for point in json.loads(machine.type("drkit backups list --json"))["points"]}


def archive_the_wal(world: World, machine: AdminMachine) -> None:
    """Turn on WAL archiving, and let a CronJob make the last dump."""
    now = this_minute(world)
    archived = {"cnpg": "postgres/main-db", "continuous": True}
    edit(machine, {("schedule", "backup"): now, ("databases",): [archived]})
    upgrade(machine)

    make_due(world, "backup")
    assert await_job(world, "backup") == "Complete", logs(world, "backup")
    until(lambda: wal_lag(world) < float("inf"), 300, 5)


def this_minute(world: World) -> str:
    return f"{datetime.now(world.time_zone):%-M %-H} * * *"


def make_due(world: World, name: str) -> None:
    """Start a CronJob whose time has passed. Kubernetes catches up on a run that was due after the last one."""
    last_run = json.dumps({"status": {"lastScheduleTime": f"{datetime.now(UTC) - timedelta(hours=12):%FT%TZ}"}})

    world.kubectl(
        "-n", "drkit", "patch", f"cronjob/drkit-{name}", "--subresource=status", "--type=merge", "-p", last_run
    )


def continue_after_the_restore(world: World, machine: AdminMachine) -> None:
    machine.type("drkit setup schedule once backup")
    assert "k3s: SAFE" in machine.type("drkit status")
    assert psql(world, _SLOTS) == "1"

    install_helm(machine)
    machine.write(".kube/config", machine.read("~/.config/drkit/restored/*/kubeconfig"))
    machine.type(f"helm upgrade drkit ./cronjobs -n drkit -f ~/{CONFIG} --wait")


def uninstall(world: World, machine: AdminMachine) -> None:
    points = set(list_points(machine))

    machine.type(documented("cronjobs/README.md", "helm uninstall"))
    assert psql(world, _SLOTS) == "0"
    until(lambda: not pods(world), 60, 2)
    assert "nothing to revert" in machine.type("drkit drill revert")
    assert points <= set(list_points(machine))


def install_helm(machine: AdminMachine) -> None:
    subprocess.run(["docker", "cp", ensure_helm(), f"{machine.container.name}:/usr/local/bin/"], check=True)
    machine.type("ln -s /clone/cronjobs .")


def upgrade(machine: AdminMachine) -> None:
    """Bring a changed configuration into the cluster, as the chart's README says."""
    commands = next(block.text for block in document("cronjobs/README.md").blocks if "helm upgrade" in block.text)
    machine.type(commands.replace("drkit init", "drkit init --no-input"))


def pods(world: World) -> list[Any]:
    return list(json.loads(world.kubectl("-n", "drkit", "get", "pods", "-o", "json"))["items"])


def in_service(world: World, script: str) -> str:
    return world.kubectl("-n", "drkit", "exec", "deployment/drkit", "-c", "drkit", "--", "sh", "-c", script)


def job_outcome(world: World, component: str) -> str:
    """Return how a component's Job has ended, or an empty string. A drill may have stopped the API."""
    conditions = "jsonpath={.items[*].status.conditions[*].type}"
    try:
        types = world.kubectl("-n", "drkit", "get", "jobs", _selecting(component), "-o", conditions).split()
    except subprocess.CalledProcessError:
        return ""
    return next((outcome for outcome in ("Failed", "Complete") if outcome in types), "")


def await_job(world: World, component: str) -> str:
    until(lambda: job_outcome(world, component), 2 * _JOB_SECONDS, 8)
    return job_outcome(world, component)


def logs(world: World, component: str) -> str:
    return world.kubectl("-n", "drkit", "logs", _selecting(component), "--tail=50")


def _selecting(component: str) -> str:
    return f"--selector=app.kubernetes.io/component={component}"


def psql(world: World, query: str) -> str:
    return world.kubectl(*_PRIMARY, "psql", "-At", "--command", query).strip()


def wal_lag(world: World) -> float:
    report = json.loads(in_service(world, "drkit setup schedule wal-lag --json || true"))
    return min((entry["lag_seconds"] for entry in report.get("continuous", ())), default=float("inf"))


@pytest.fixture
def world(lab_user: LabUser, docker_engine: DockerClient, admin_image: Callable[[], str]) -> Iterator[World]:
    def build_images() -> str:
        return concurrently(admin_image, lambda: subprocess.check_output([ROOT / "tools/image"], text=True))[0]

    with open_world(lab_user, docker_engine, build_images, agents=1) as opened:
        yield opened
