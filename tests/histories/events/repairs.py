"""The commands with which the owner takes applications back to a backup."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import nullcontext

from tests.histories.applications import Application
from tests.histories.events.registry import Role, event
from tests.histories.hints import suggested_commands, warning_hints
from tests.histories.judge.command import Command
from tests.histories.judge.state import applications_in
from tests.histories.owner import DEAD_ENDS, KillMoment
from tests.histories.world import World

HINT_CHOICES = ("0", "1", "2")

_ENDINGS = (
    "done",
    "done",
    "follow-warning",
    "revert",
    "revert",
    "kill-at-preview",
    "kill-when-saved",
    "kill-while-loading",
)
_KILL_MOMENTS = {
    "kill-at-preview": KillMoment("changes:", 1.5),
    "kill-when-saved": KillMoment("is saved in backup", 0),
    "kill-while-loading": KillMoment("is saved in backup", 2.5),
}
_REFUSALS = {2, 14, 15, 16}


@event(
    Role.REPAIR,
    weight=5,
    what=(*["namespace", "namespace-and-volume"] * 2, "volume", "other-volume", "database", "settings"),
    added=("delete", "delete", "delete", "keep"),
    point=("newest", "newest", "newest", "first"),
    vault=(*["usable"] * 7, "full"),
    then=_ENDINGS,
    hint=HINT_CHOICES,
)
def undo(world: World, *apps: Application, what: str, added: str, point: str, vault: str, then: str, hint: str) -> bool:
    options = ["--keep-added"] if added == "keep" else []
    if point == "first":
        options += _first_point(world, apps)

    def arguments(group: Sequence[Application]) -> list[str]:
        return ["undo", *(name for app in group for name in _names(world, app, what)), *options]

    with world.full_vaults() if vault == "full" else nullcontext():
        return _repair(world, [app for app in apps if _names(world, app, what)], arguments, then, hint)


@event(Role.REPAIR, max_applications=1, file=("page", "app.db"), then=_ENDINGS, hint=HINT_CHOICES)
def undo_file(world: World, *apps: Application, file: str, then: str, hint: str) -> bool:
    with_file = [app for app in apps if file == "page" or app.database == "sqlite"]

    for app in with_file:
        _repair(world, [app], lambda group: ["undo", f"{group[0].volumes[0]}:{file}"], then, hint)
    return bool(with_file)


@event(Role.REPAIR, max_applications=3, what=("volume", "database", "namespace"), then=_ENDINGS, hint=HINT_CHOICES)
def restore_here(world: World, *apps: Application, what: str, then: str, hint: str) -> bool:
    def arguments(group: Sequence[Application]) -> list[str]:
        names = [name for app in group for name in _names(world, app, what)]
        return ["restore", "--to", "here", *(word for name in names for word in ("--only", name))]

    return _repair(world, [app for app in apps if _names(world, app, what)], arguments, then, hint)


def _repair(
    world: World, apps: list[Application], arguments: Callable[[Sequence[Application]], list[str]], then: str, hint: str
) -> bool:
    """Run one command for all applications. Those that drkit refuses get a command of their own."""
    if not apps:
        return False

    command = world.owner.run(*arguments(apps), kill=_KILL_MOMENTS.get(then))

    error = " ".join(re.findall(r"^error: .*", command.output, re.MULTILINE))
    named = applications_in(error)
    refused = [app for app in apps if app.name in named]
    if refused == apps:  # an error starts with its cause, and may go on to name the others
        refused = [app for app in apps if app.name == named[0]]

    if command.status in _REFUSALS and refused and refused != apps:
        _repair(world, refused, arguments, then, hint)
        return _repair(world, [app for app in apps if app not in refused], arguments, then, hint)

    was_killed = command.status < 0
    if was_killed:
        command = _continue_after_kill(world, command)

    last = world.owner.follow_hints(command, int(hint))
    world.owner.judge.checked[DEAD_ENDS] += last.status != 0

    has_revert = last.words.verb == "undo" and last.status == 0 and "--no-save" not in last.words
    if then == "revert" and has_revert and not was_killed and command.status in {0, *_REFUSALS}:
        world.owner.revert(last)
    if then == "follow-warning":
        for words in warning_hints(last)[:1]:
            world.owner.run(*words.words)

    return True


def _continue_after_kill(world: World, killed: Command) -> Command:
    """Run the command that the status suggests for the interrupted one. If there is none, repeat that one."""
    own_applications = set(applications_in(str(killed.words)))

    status = world.owner.run("status", "--verbose").output
    without_shrinkage = re.sub(r"  ! .* shrank .*(\n {6}.*)*", "", status)  # its undo is a new decision

    for words in suggested_commands(without_shrinkage):
        continues = "--resume" in words or own_applications & set(applications_in(str(words)))
        if words.restores and continues:
            return world.owner.run(*words.words, after=killed)

    return world.owner.run(*killed.words.words, after=killed)


def _names(world: World, app: Application, what: str) -> list[str]:
    """Return the names of what the owner wants back; none if the application does not have it."""
    is_deleted = world.cluster.api.get(f"/api/v1/namespaces/{app.name}") is None
    if is_deleted and what != "namespace":
        what = "namespace-and-volume"

    match what:
        case "namespace-and-volume" if app.static_directory:
            return [app.name, f"manifests/-/PersistentVolume/{app.name}"]
        case "volume":
            return app.volumes[:1]
        case "other-volume":
            return app.volumes[1:]
        case "database":
            kind = "database" if app.database == "postgres" else "command"
            return [f"{kind}/{app.name}/db"] if app.has_server else []
        case "settings":
            return [f"{app.name}/configmap/settings"]
        case _:
            return [app.name]


def _first_point(world: World, apps: Sequence[Application]) -> list[str]:
    for point, state in world.owner.judge.backups.items():
        if all(state.objects_of(app.name) for app in apps):
            return ["--point", point]

    return []
