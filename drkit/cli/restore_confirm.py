"""The options of ``drkit restore`` that delete servers or take a cluster from its users, and what each requires."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.cli.common import reporter
from drkit.cli.confirm import require_cluster_name
from drkit.errors import DrkitError, TargetNotEmpty
from drkit.providers import find
from drkit.restore import endpoints, production

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cli.common import Setup
    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.points.point import Point
    from drkit.restore.engine.journal import History
    from drkit.restore.planning import Asked


def confirm_destroy(setup: Setup, target: str, restore: str, history: History, *, given: str) -> None:
    """Refuse to destroy a restore in production, and require the cluster's name unless it is a rehearsal.

    Raises:
        TargetNotEmpty: the restore is in production.
        UsageError: the name is missing or wrong.
    """
    config = setup.config
    with reporter() as progress:
        provider = find.provider(config, target, progress)
        production.require_unused(config, provider, restore, lambda: _points(setup, progress))
    if given or not (history.expires or history.removed):
        consequence = (
            f"--destroy deletes everything that restore {restore} created on {target}, including its servers and their"
            " disks, and reverts its changes to DNS and load balancer"
        )
        require_cluster_name(config.cluster.name, given=given, consequence=consequence)


def _points(setup: Setup, progress: Reporter) -> Iterable[Point]:
    try:
        return setup.catalogue().points
    except DrkitError as error:
        progress.warn(f"could not check whether these servers have been backed up: {error.message}")
        return ()


def confirm_takeover(config: Config, asked: Asked, *, given: str) -> None:
    """Require the cluster's name for options that power off the old cluster, or ignore that it answers.

    Raises:
        TargetNotEmpty: ``--replace`` alone would power off a cluster that serves its users.
        UsageError: the name is missing or wrong.
    """
    urls = [health.url for health in config.health] if asked.replace or asked.old_is_dead else []
    serving = ", ".join(map(str, endpoints.answering(urls)))
    if serving and not (asked.switch_off or asked.old_is_dead):
        raise TargetNotEmpty(
            f"--replace would power off a cluster that serves its users: {serving} answers; nothing was changed",
            "to test a restore beside it, use --rehearsal 4h instead; to give it up, add --switch-off",
        )
    if asked.replace:
        action = "--replace powers off the old servers before anything is restored"
    elif asked.switch_off:
        action = "--switch-off powers off the old servers once the data is restored"
    elif serving:
        action = f"--old-is-dead moves traffic to the new cluster although {serving} answers"
    else:
        return
    consequence = f"{action}; data written since the backup will be missing from the new cluster"
    require_cluster_name(config.cluster.name, given=given, consequence=consequence)
