"""Deleting what a restore created: ``--destroy`` for one restore, ``--reap`` for expired rehearsals.

Running servers that are in production are never deleted, and no option overrides that. The user has to power them off
first, which shows the effect and can be reverted.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.clock import from_text
from drkit.cluster.api import connect
from drkit.cluster.transport import ALONE
from drkit.errors import DrkitError, ProviderFailed, TargetNotEmpty
from drkit.points import names
from drkit.providers import find
from drkit.restore import production
from drkit.restore.cluster_work import to_standing
from drkit.restore.engine import journal
from drkit.restore.engine.run import hold
from drkit.restore.machines import way
from drkit.restore.new_cluster import reached
from drkit.restore.rehearsal import reap_namespaces

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from datetime import datetime

    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.providers.port import Provider, Thing
    from drkit.restore.engine.journal import Journal


@dataclass(frozen=True)
class Reaped:
    """The outcome of deleting expired rehearsals, by target.

    Attributes:
        failed: errors on targets that are known to have an expired rehearsal.
        skipped: errors on all other targets.
    """

    removed: Mapping[str, tuple[Thing, ...]]
    failed: Mapping[str, DrkitError]
    quiet: Mapping[str, DrkitError]


def reap_all(config: Config, now: datetime, reporter: Reporter) -> Reaped:
    """Delete expired rehearsals from all targets, continuing past errors.

    An error counts as a failure only if this machine started a rehearsal there that has expired. Otherwise the target
    may simply not exist yet.
    """
    removed: dict[str, tuple[Thing, ...]] = {}
    failed: dict[str, DrkitError] = {}
    skipped: dict[str, DrkitError] = {}
    for target in config.clusters:
        try:
            removed[target] = reap(config, target, now, reporter)
        except DrkitError as error:
            (failed if _outlived(target, now) else skipped)[target] = error
    return Reaped(removed, failed, skipped)


def reap(config: Config, target: str, now: datetime, reporter: Reporter) -> tuple[Thing, ...]:
    """Delete the expired rehearsals of one target, which can then no longer be resumed. Idempotent.

    Raises:
        TargetNotEmpty: a restore to the target is running.
        DrkitError: a request to the provider or the API server failed.
    """
    if not config.clusters[target].may_hold_rehearsals:
        return ()
    with hold(target):
        removed = _reap(config, target, now, reporter)
        for restore_journal in _outlived(target, now):
            restore_journal.write(status=journal.REMOVED)  # even if another machine deleted it
        return removed


def _reap(config: Config, target: str, now: datetime, reporter: Reporter) -> tuple[Thing, ...]:
    settings = config.clusters[target]
    if settings.makes_machines:
        return tuple(reap_restores(config, find.provider(config, target, reporter), now))
    with ExitStack() as stack:
        ssh = way(settings.ssh, config.cluster.ssh, makes=False)
        access, _ = reached(to_standing(config, target, ssh, stack), stack)
        return tuple(reap_namespaces(connect(access, ALONE), now))


def _outlived(target: str, now: datetime) -> list[Journal]:
    """Return the journals of expired rehearsals that are not yet recorded as deleted."""
    expired = []
    for restore_journal in journal.every(names.slug(target)):
        history = journal.read(restore_journal)
        if history is not None and history.expires and not history.destroyed and from_text(history.expires) <= now:
            expired.append(restore_journal)
    return expired


def reap_restores(config: Config, provider: Provider, now: datetime) -> Iterator[Thing]:
    """Delete the provider resources of expired rehearsals, whichever machine started them.

    Raises:
        TargetNotEmpty: a rehearsal is in production and was kept. The others were deleted.
    """
    refusals = []
    failures: list[ProviderFailed] = []
    for restore_id in provider.outlived(now):
        try:
            production.require_unused(config, provider, restore_id)
        except TargetNotEmpty as error:
            refusals.append(error)
            continue
        restore_journal = journal.of(restore_id)
        if restore_journal is not None:
            restore_journal.write(status=journal.DESTROYED)
        try:
            yield from provider.destroy(restore_id)
        except ProviderFailed as error:
            failures.append(error)  # the other rehearsals cost money too
            continue
        if restore_journal is not None:
            restore_journal.write(status=journal.REMOVED)
    if failures:
        first = failures[0]
        raise ProviderFailed("\n".join(failure.message for failure in failures), first.hint, code=first.code) from first
    if refusals:
        raise refusals[0]
