"""Nodes fail and come back, and the owner repairs, moves or rebuilds the cluster.

Between a failure and its repair, the applications only add files and rows. No other event is possible then.
"""

from __future__ import annotations

import base64
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial

import yaml

from drkit_lab.k3s.standin.api_clients import NodeApiError
from tests.histories.applications import Application
from tests.histories.events.changes import deploy
from tests.histories.events.registry import Role, event
from tests.histories.events.setups import prepare_init
from tests.histories.judge.command import Words
from tests.histories.judge.contents import read_object
from tests.histories.judge.disks import DAILY_JOB, FORMAT_PREFIX, Disks, count_job_runs
from tests.histories.judge.recoveries import API, OBJECTS, ROLL_BACK, Write
from tests.histories.recovery import Interruption
from tests.histories.rig.api import Object
from tests.histories.rig.cluster import NODE_NAMES, PLACE_LABEL, Shape
from tests.histories.rig.machines import Fault
from tests.histories.world import World
from tests.support.waiting import until

_SHAPES = {"1": Shape(), "2": Shape(workers=1), "3": Shape(servers=3)}
_STORAGES = (*["claim"] * 5, "retained-claim", "static-volume", "host-path", "sub-paths", "claim-and-host-path")
_TARGET = ("--to", "new-cluster")
_JOB_SECONDS = 105

# The first steps decide whether a node is replaced, so they are drawn more often.
_REPAIR_STEPS = tuple(map(str, (*range(1, 13), *range(1, 41, 2))))
_REBUILD_STEPS = tuple(map(str, (*range(1, 13), *range(1, 81, 4))))


@event(Role.FIXED, nodes=[*_SHAPES], datastore=("etcd", "sqlite"), provider=("spares", "renamed-spares", "hetzner"))
def start_cluster(world: World, *, nodes: str, datastore: str, provider: str) -> bool:
    """Start one server, one with a worker, or three servers, and run ``drkit init``.

    A spare gets the name of the node that it replaces, unless the owner has renamed it in ``drkit.yaml``.
    """
    shape = _SHAPES[nodes]
    has_etcd = datastore == "etcd" or shape.servers > 1
    at_hetzner = provider == "hetzner"
    world.start_cluster(Shape(servers=shape.servers, workers=shape.workers, has_etcd=has_etcd), at_hetzner=at_hetzner)

    names = [] if at_hetzner else world.cluster.nodes
    spares = [f"--spare={world.cluster.provider.order(f'spare-{name}').server.address}" for name in names]
    status, output = world.owner.execute(Words(prepare_init(world, *spares)))
    assert status == 0, output

    if provider == "renamed-spares":
        config = yaml.safe_load(world.owner.config.read_text())
        target = config["targets"]["new-cluster"]
        for spare in (*target["servers"], *target.get("agents", ())):
            spare["name"] = f"spare-{spare['name']}"
        world.owner.config.write_text(yaml.safe_dump(config))

    return True


@event(Role.FIXED, storage=_STORAGES, database=("none", "none", "none", "sqlite"), node=NODE_NAMES)
def install(world: World, app: Application, *, storage: str, database: str, node: str) -> bool:
    """Deploy an application that can follow its data to a node of another name, and that has a Secret."""
    app.node_label = PLACE_LABEL
    deploy(world, app, storage=storage, database=database, node=node, busy="no")
    return world.cluster.api.create(f"/api/v1/namespaces/{app.name}/secrets", _secret(world, app))


@event(Role.FIXED)
def renew_secret(world: World, app: Application) -> bool:
    world.cluster.api.patch(_secret_path(app), _secret(world, app))
    return True


@event(Role.FIXED)
def migrate(world: World, app: Application) -> bool:
    """Let the running image convert the files, so that no older image can use them."""
    deployment = world.cluster.api.get(f"/apis/apps/v1/namespaces/{app.name}/deployments/web")
    if deployment is None:
        return False

    _name, _, tag = deployment["spec"]["template"]["spec"]["containers"][0]["image"].partition(":")
    return world.cluster.run_in_pod(app.name, "web", f"echo {world.new_value(app.name)} >/data/{FORMAT_PREFIX}{tag}")


@event(Role.FIXED, seconds=("15", "45"))
def schedule_job(world: World, app: Application, *, seconds: str) -> bool:
    """Add a CronJob that runs once a day, next in the first minute that starts after some seconds."""
    due = datetime.now(UTC) + timedelta(minutes=1, seconds=int(seconds))
    pod = {"restartPolicy": "Never", "containers": [{"name": "send", "image": f"{DAILY_JOB}:1"}]}
    spec = {
        "schedule": f"{due.minute} {due.hour} * * *",
        "timeZone": "Etc/UTC",
        "jobTemplate": {"spec": {"backoffLimit": 0, "template": {"spec": pod}}},
    }

    path = f"/apis/batch/v1/namespaces/{app.name}/cronjobs"
    return world.cluster.api.create(path, {"metadata": {"name": DAILY_JOB}, "spec": spec})


@event(Role.FIXED)
def take_backup(world: World) -> bool:
    world.recovery.back_up()
    return True


@event(Role.FIXED, node=NODE_NAMES, how=[fault.value for fault in Fault])
def fail(world: World, *, node: str, how: str) -> bool:
    machine = world.cluster.members.get(node)
    fault = Fault(how)
    if machine is None or machine.fault or (fault is Fault.DAMAGED and not machine.is_server):
        return False

    world.recovery.fail(machine, fault)
    return True


@event(
    Role.DISASTER,
    force=("nothing", "datastore", *NODE_NAMES),
    diagnosis=("true", *map(str, range(1000))),
    interrupt=("never", "kill", "come-back", "kill-and-come-back", "kill-and-come-back"),
    step=_REPAIR_STEPS,
)
def repair(world: World, *, force: str, diagnosis: str, interrupt: str, step: str) -> bool:
    """Run ``drkit restore``.

    Args:
        force: the node that the owner names, or ``datastore`` to roll that back.
        diagnosis: the seed of a random one.
        interrupt: what happens when a number of steps have started.
    """
    recovery = world.recovery
    options = ("--node", force) if force in NODE_NAMES else ()
    if force in NODE_NAMES and force not in world.cluster.members:
        return False

    kills = "kill" in interrupt
    interruption = Interruption(step=int(step), kills=kills) if kills else None
    if "come-back" in interrupt:
        interruption = Interruption(step=int(step), kills=kills, action=partial(recovery.end_faults, waits=kills))

    recovery.begin_disaster()
    words = Words(("restore", *((ROLL_BACK,) if force == "datastore" else options)))
    had_failed = [*recovery.failed]
    recovery.recover(words, interruption, "" if diagnosis == "true" else diagnosis)

    # A machine may have come back too late for the command that was running.
    has_returned = any(machine in recovery.replaced and machine not in recovery.failed for machine in had_failed)
    if has_returned and not recovery.is_broken and not kills:
        recovery.recover(Words(("backup",)))
    return True


@event(Role.DISASTER, then=("backup", "restore", "teardown"))
def come_back(world: World, *, then: str) -> bool:
    """Let a replaced machine answer again, and run a command."""
    recovery = world.recovery
    if recovery.is_broken or not any(machine.can_come_back for machine in recovery.replaced):
        return False

    recovery.write_everywhere()
    recovery.end_faults(waits=False)
    recovery.recover(Words(("restore", "teardown") if then == "teardown" else (then,)))
    return True


@event(Role.DISASTER)
def tear_down(world: World) -> bool:
    """Revert a repair that has replaced a healthy node."""
    recovery = world.recovery
    if recovery.is_broken or recovery.failed or not recovery.replaced:
        return False

    recovery.write_everywhere()
    recovery.recover(Words(("restore", "teardown")))
    return True


@event(Role.DISASTER, interrupt=("never", "kill", "kill", "kill-and-tear-down"), step=_REBUILD_STEPS)
def move_cluster(world: World, *, interrupt: str, step: str) -> bool:
    """Move the healthy cluster. At one step, the Secrets are renewed. After a kill, a daily job also comes due."""
    if world.recovery.is_broken:
        return False

    kills = interrupt != "never"
    teardown = Words(("restore", "teardown", *_TARGET)) if interrupt == "kill-and-tear-down" else None
    action = partial(_work_beside_move, world, waits_for_job=interrupt == "kill")

    world.recovery.begin_disaster()
    interruption = Interruption(step=int(step), kills=kills, action=action, next_words=teardown)
    world.recovery.recover(Words(("restore", *_TARGET, "--move")), interruption)
    return True


@event(Role.DISASTER, mode=("etcd", "etcd", "manifests"), interrupt=("never", "kill"), step=_REBUILD_STEPS)
def rebuild(world: World, *, mode: str, interrupt: str, step: str) -> bool:
    """Destroy every node with its disks, and rebuild the cluster."""
    recovery = world.recovery
    recovery.begin_disaster()

    for machine in world.cluster.members.values():
        world.cluster.provider.destroy(machine)
        recovery.judge.note_erased_disk(machine.id)

    options = (f"--mode={mode}",) if mode == "manifests" else ()
    interruption = Interruption(step=int(step), kills=True) if interrupt == "kill" else None
    recovery.recover(Words(("restore", *_TARGET, *options)), interruption)
    return True


def _work_beside_move(world: World, *, waits_for_job: bool) -> None:
    """Change objects of the old cluster. A change counts only if its applications still serve afterwards."""
    recovery = world.recovery
    old = [*world.cluster.members.values()]

    def all_serve() -> bool:
        return recovery.traffic.serving(old) >= world.applications.keys()

    for app in world.applications.values():
        if not all_serve():
            return

        secret = _secret(world, app)
        recovery.judge.note_overwritten(f"Secret {app.name}/")
        with suppress(NodeApiError):
            world.cluster.api.patch(_secret_path(app), secret)
            if all_serve():
                (value,) = (value for value in read_object("Secret", secret) if " value=" in value)
                recovery.judge.acknowledge(Write(value, API, OBJECTS))

    disks = [Disks(machine.server.disk, machine.server.data_disk) for machine in old]
    earlier_runs = count_job_runs(disks).total()
    is_due_soon = earlier_runs < len(world.cluster.list("/apis/batch/v1/cronjobs")) if all_serve() else False

    if waits_for_job and is_due_soon:
        with suppress(AssertionError):  # the move may have closed its gate already
            until(lambda: count_job_runs(disks).total() > earlier_runs, _JOB_SECONDS, every=0.5)


def _secret(world: World, app: Application) -> Object:
    value = base64.b64encode(world.new_value(app.name).encode()).decode()
    return {"metadata": {"name": "key", "namespace": app.name}, "data": {"value": value}}


def _secret_path(app: Application) -> str:
    return f"/api/v1/namespaces/{app.name}/secrets/key"
