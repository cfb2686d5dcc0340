"""What happens to the entire setup: routine commands, the owner's other work on the machine, and a dead node."""

from __future__ import annotations

import json
from datetime import timedelta
from typing import Any

import yaml

from tests.histories.events.registry import Role, event
from tests.histories.events.repairs import HINT_CHOICES
from tests.histories.hints import problem_hints
from tests.histories.judge.command import Words
from tests.histories.judge.state import PRODUCTION
from tests.histories.owner import CLUSTER_NAME, KillMoment
from tests.histories.rig.cluster import WORKER, Shape
from tests.histories.world import World
from tests.support.hollow.servers import HollowServer

_INIT_OPTIONS = ("--no-input", "--offsite", "--external-schedule")
_MAX_STATUS_ROUNDS = 4
_MERGED_STARTS = ("status accept risk/", "status accept smaller/", "init")


@event(Role.FIXED, nodes=("1", "2", "2", "2"))
def set_up(world: World, *, nodes: str) -> bool:
    """Run ``drkit init`` for the cluster, and accept the risks that keep it from being SAFE."""
    world.start_cluster(Shape(workers=int(nodes) - 1))

    spares = [f"--spare={world.network.boot(f'spare-{node}').address}" for node in world.cluster.nodes]
    for arguments in (prepare_init(world, *spares), ("status", "accept", "risk/no-rehearsal")):
        command = world.owner.run(*arguments)
        assert command.status == 0, command.output

    return True


def prepare_init(world: World, *options: str) -> tuple[str, ...]:
    """Give the owner a kubeconfig, and return the arguments of the first ``drkit init``."""
    _write_kubeconfig(world, {PRODUCTION: world.cluster.server}, PRODUCTION)
    own = (f"--name={CLUSTER_NAME}", f"--vault={world.directory}/vault", "--no-traffic")

    return ("init", *_INIT_OPTIONS, *own, *options)


@event(Role.FIXED)
def backup(world: World) -> bool:
    world.owner.run("backup")
    return True


@event(Role.FIXED, hint=HINT_CHOICES)
def status(world: World, *, hint: str) -> bool:
    """Ask for the status, and follow its hints until it is SAFE. The owner undoes nothing here."""
    followed = []

    for attempt in range(_MAX_STATUS_ROUNDS):
        command = world.owner.run("status", "--verbose")
        hinted = [[words for words in commands if not words.restores] for commands in problem_hints(command)]
        chosen = [commands[(int(hint) + attempt) % len(commands)] for commands in hinted if commands]

        new = [words for words in dict.fromkeys(chosen) if words not in followed]
        if not new:
            break

        for words in _merge_settings(new):
            world.owner.run(*words.words)
        followed += new

    return True


def _merge_settings(commands: list[Words]) -> list[Words]:
    """Give all arguments to one command of each sort, because each of them takes seconds."""
    merged = [words for words in commands if not " ".join(words.words).startswith(_MERGED_STARTS)]

    for start in _MERGED_STARTS:
        if similar := [words for words in commands if " ".join(words.words).startswith(start)]:
            command = similar[0].verb.split()
            arguments = [word for words in similar for word in words.words[len(command) :]]
            merged.append(Words((*command, *arguments)))

    return merged


@event(Role.SETUP, seconds=("0", "2", "5"))
def kill_backup(world: World, *, seconds: str) -> bool:
    world.owner.run("backup", kill=KillMoment("", 1 + float(seconds)))
    return True


@event(Role.SETUP, weight=2)
def verify(world: World) -> bool:
    world.owner.run("verify", "--deep")
    return True


@event(Role.SETUP, weight=0.3)
def prune(world: World) -> bool:
    world.owner.run("backups", "prune")
    return True


@event(Role.SETUP)
def jump_clock(world: World) -> bool:
    """Back up and prune while the clock of the owner's machine is a year ahead. Then it is right again."""
    with world.clock_ahead(timedelta(days=365)):
        backup(world)
        return prune(world)


@event(Role.SETUP, weight=2)
def switch_context(world: World) -> bool:
    """Run ``kubectl config use-context`` for the other cluster. Staging has the same objects, with other settings."""
    server, api = world.staging

    for app in world.applications.values():
        for path, item in app.objects(world.new_value("staging")):
            api.create(path, item)

    current = yaml.safe_load((world.owner.home / ".kube/config").read_text())["current-context"]
    other = "staging" if current == PRODUCTION else PRODUCTION
    _write_kubeconfig(world, {PRODUCTION: world.cluster.server, "staging": server}, other)
    return True


@event(Role.SETUP, weight=0.5)
def init_again(world: World) -> bool:
    world.owner.follow_hints(world.owner.run("init", *_INIT_OPTIONS), 0)
    return True


@event(Role.SETUP, weight=2, vault=("other", "same"), config=("same", "same", "other"), hint=HINT_CHOICES)
def init_database(world: World, *, vault: str, config: str, hint: str) -> bool:
    """Set up the backups of a database outside the cluster, on the same machine."""
    name = f"outside{world.new_value('outside').rpartition('-')[-1]}"
    address = world.create_outside_database(name)

    options = [f"--database={name}", f"--vault={world.directory}/{'vault' if vault == 'same' else name + '-vault'}"]
    if config == "other":
        options.append(f"--config={world.owner.home}/{name}/drkit.yaml")

    world.owner.environment["DATABASE_URL"] = address
    last = world.owner.follow_hints(world.owner.run("init", *_INIT_OPTIONS, *options), int(hint))
    del world.owner.environment["DATABASE_URL"]

    if last.status == 0 and not any(word.startswith("--config") for word in last.words.words):
        world.observer.outside_databases[name] = address
    return True


@event(Role.SETUP, weight=0.2)
def lose_worker(world: World) -> bool:
    if WORKER not in world.cluster.nodes:
        return False

    world.cluster.lose_worker()
    return True


def _write_kubeconfig(world: World, servers: dict[str, HollowServer], current: str) -> None:
    config: dict[str, Any] = {"clusters": [], "users": [], "contexts": [], "current-context": current}

    for name, server in servers.items():
        own = yaml.safe_load(server.kubeconfig())
        config["clusters"].append(own["clusters"][0] | {"name": name})
        config["users"].append(own["users"][0] | {"name": name})
        config["contexts"].append({"name": name, "context": {"cluster": name, "user": name}})

    file = world.owner.home / ".kube/config"
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))
