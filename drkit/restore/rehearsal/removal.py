"""Listing and removing rehearsals: restores that run beside the live cluster, take no traffic, and expire.

A rehearsal is a cluster on other machines. The journals on this machine show the rehearsals that were started here.
Expired ones are also found at the provider, so any machine can *reap* (delete) them. A rehearsal that shows signs of
being in production is never deleted.

A process holds a lock for as long as it rehearses. So a temporary rehearsal that exists while the lock is free is
*abandoned*: its process was killed, or could not remove it. It is removed without waiting for its expiry.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime

from pydantic import Field, computed_field

from drkit.common import state
from drkit.common.errors import DrkitError, ProviderFailed, TargetNotEmpty
from drkit.common.progress import Reporter
from drkit.common.values import Timestamp, Value
from drkit.config.model import Config
from drkit.restore.engine.previous_runs import read_previous
from drkit.restore.engine.request_checks import get_target
from drkit.restore.teardown import destroy_restore, read_points, require_unused
from drkit.steps.restore_journal import record_status
from drkit.steps.restore_summaries import RestoreSummary, RunStatus
from drkit.steps.target_lock import lock_target
from drkit.target.providers import factory
from drkit.target.providers.base import Provider, ResourceResult
from drkit.vault.points.archive_names import slug
from drkit.vault.site import Site

_log = logging.getLogger(__name__)

_LOCK_SECONDS = 20.0
"""How long a new rehearsal waits for the lock, which the hourly search for leftovers holds briefly."""


class RehearsalRunning(TargetNotEmpty):
    """Another process on this machine is running or removing a rehearsal of the cluster."""


class ActiveRehearsal(Value):
    """A rehearsal that was started on this machine and has not been removed."""

    restore: str
    target: str
    expires: Timestamp
    finished: bool


class ActiveRehearsals(Value):
    """The result of ``drkit rehearse list``, newest first."""

    rehearsals: tuple[ActiveRehearsal, ...]


class StoppedRehearsals(Value):
    """The result of ``drkit rehearse stop``, by target."""

    reaped: dict[str, tuple[ResourceResult, ...]]
    failed: dict[str, str] = Field(default_factory=dict)
    """The errors on targets that are known to have an expired rehearsal."""
    skipped: tuple[str, ...] = ()
    """The other targets that could not be checked."""
    abandoned: tuple[str, ...] = ()
    """The ids of the removed rehearsals that an interrupted process had left."""
    exit_code: int = 0

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        if self.failed:
            failures = [f"{target}: {message}" for target, message in self.failed.items()]
            return f"an expired rehearsal may remain on {'; '.join(failures)}"

        if self.abandoned:
            return describe_abandoned(self.abandoned)

        removed = sum(len(resources) for resources in self.reaped.values())
        return f"{removed} expired resources removed" if removed else "nothing has expired"


def describe_abandoned(restore_ids: Iterable[str]) -> str:
    """Return the sentence that reports the removal of abandoned rehearsals."""
    return f"removed what the interrupted rehearsal {', '.join(restore_ids)} had left"


@contextmanager
def rehearsing(config: Config, reporter: Reporter) -> Iterator[StoppedRehearsals]:
    """Make the block the only rehearsal of the cluster on this machine. First remove, and yield, the abandoned ones.

    Raises:
        RehearsalRunning: another process is rehearsing.
        DrkitError: an abandoned rehearsal cannot be removed. No further machines may be ordered then.
    """
    with _lock_rehearsals(config, wait=_LOCK_SECONDS):
        yield _remove_abandoned(config, "", reporter)


def _lock_rehearsals(config: Config, *, wait: float) -> AbstractContextManager[None]:
    def refuse(holder: str) -> RehearsalRunning:
        return RehearsalRunning(f"another rehearsal is running: {holder}", "wait for it to finish")

    return state.exclusive_lock(f"rehearse-{slug(config.cluster.name)}", "drkit rehearse", wait, refuse)


def _remove_abandoned(config: Config, target: str, reporter: Reporter) -> StoppedRehearsals:
    """Remove the temporary rehearsals of one target, or of all. The caller holds the lock, so none is running."""
    reaped: dict[str, tuple[ResourceResult, ...]] = {}
    abandoned = []

    for summary, _ in _read_active(config, target):
        name = summary.plan.target
        can_remove = name in config.targets and config.targets[name].creates_machines
        if not (summary.plan.request.temporary and can_remove):
            continue

        with lock_target(config.cluster.name, name), reporter.task("removing an interrupted rehearsal"):
            removed = destroy_restore(config, factory.create_provider(config, name, reporter), summary.restore_id)

        reporter.warn(describe_abandoned([summary.restore_id]))
        reaped[name] = (*reaped.get(name, ()), *removed)
        abandoned.append(summary.restore_id)

    return StoppedRehearsals(reaped=reaped, abandoned=tuple(abandoned))


def list_rehearsals(config: Config) -> ActiveRehearsals:
    """Return the rehearsals that this machine's journals record."""
    rehearsals = (
        ActiveRehearsal(
            restore=summary.restore_id, target=summary.plan.target, expires=expires, finished=summary.succeeded
        )
        for summary, expires in _read_active(config)
    )
    return ActiveRehearsals(rehearsals=tuple(rehearsals))


def stop_rehearsals(
    site: Site, target: str, reporter: Reporter, *, expiring: datetime | None = None
) -> StoppedRehearsals:
    """Remove the rehearsals that this machine has started on a target, whether they have expired or not.

    Args:
        expiring: remove only the one that expires at this time.

    Raises:
        TargetNotEmpty: a restore to the target is running, or a rehearsal is in production.
    """
    get_target(site.config, target)  # raises for an unknown name

    removed: list[ResourceResult] = []
    with lock_target(site.config.cluster.name, target):
        for summary, expires in _read_active(site.config, target):
            if expiring is None or expiring == expires:
                removed += _remove_rehearsal(site, target, summary, reporter)

    return StoppedRehearsals(reaped={target: tuple(removed)})


def _remove_rehearsal(site: Site, target: str, summary: RestoreSummary, reporter: Reporter) -> list[ResourceResult]:
    config = site.config
    if get_target(config, target).creates_machines and summary.plan.machines:
        provider = factory.create_provider(config, target, reporter)
        require_unused(config, provider, summary.restore_id, lambda: read_points(site, reporter))
        return list(destroy_restore(config, provider, summary.restore_id))

    _warn_of_own_machines(summary, reporter)
    record_status(summary, RunStatus.REMOVED)
    return []


def _warn_of_own_machines(summary: RestoreSummary, reporter: Reporter) -> None:
    reporter.warn(f"rehearsal {summary.restore_id} used your own machines or databases: clear them yourself")


def stop_expired_rehearsals(config: Config, target: str, now: datetime, reporter: Reporter) -> StoppedRehearsals:
    """Remove the expired and abandoned rehearsals of one target or, without one, of all. Needs no vault.

    Among all targets, an error is a failure only if this machine started a rehearsal there that has expired. Otherwise
    the target may simply not exist yet. While this machine is rehearsing, nothing is removed.
    """
    try:
        with _lock_rehearsals(config, wait=0):
            expired = _remove_expired(config, target, now, reporter)
            if expired.failed:
                return expired

            left = _remove_abandoned(config, target, reporter)
    except RehearsalRunning as error:
        reporter.note(f"removing nothing now: {error.message}")
        return StoppedRehearsals(reaped={})

    reaped = dict(expired.reaped)
    for name, resources in left.reaped.items():
        reaped[name] = (*reaped.get(name, ()), *resources)

    return expired.replace(reaped=reaped, abandoned=left.abandoned)


def _remove_expired(config: Config, target: str, now: datetime, reporter: Reporter) -> StoppedRehearsals:
    if target:
        return StoppedRehearsals(reaped={target: reap_target(config, target, now, reporter)})

    reaped = {}
    failed = {}
    skipped = []
    exit_code = 0
    for name in config.targets:
        try:
            reaped[name] = reap_target(config, name, now, reporter)
        except DrkitError as error:
            if _read_expired(config, name, now):
                reporter.warn(f"{name}: an expired rehearsal may still exist: {error.message}")
                failed[name] = error.message
                exit_code = exit_code or error.exit_code
            else:
                reporter.note(f"cannot check {name} (no rehearsal was started from this machine): {error.message}")
                skipped.append(name)

    return StoppedRehearsals(reaped=reaped, failed=failed, skipped=tuple(sorted(skipped)), exit_code=exit_code)


def reap_target(config: Config, target: str, now: datetime, reporter: Reporter) -> tuple[ResourceResult, ...]:
    """Delete the expired rehearsals of one target, whichever machine started them. Idempotent.

    Raises:
        TargetNotEmpty: a restore to the target is running.
        DrkitError: a request to the provider failed.
    """
    settings = get_target(config, target)
    if not settings.supports_rehearsals:
        return ()

    with lock_target(config.cluster.name, target):
        removed: tuple[ResourceResult, ...] = ()
        if settings.creates_machines:
            removed = tuple(reap_restores(config, factory.create_provider(config, target, reporter), now))

        for summary in _read_expired(config, target, now):
            if not settings.creates_machines:
                _warn_of_own_machines(summary, reporter)
            record_status(summary, RunStatus.REMOVED)  # even if another machine deleted it

        return removed


def reap_restores(config: Config, provider: Provider, now: datetime) -> Iterator[ResourceResult]:
    """Delete the provider resources of expired rehearsals, whichever machine started them.

    Raises:
        TargetNotEmpty: a rehearsal is in production and was skipped. The others were deleted.
    """
    refusals = []
    failures: list[ProviderFailed] = []
    for restore_id in provider.expired_rehearsals(now):
        _log.info("removing rehearsal %s: it has expired", restore_id)
        try:
            yield from destroy_restore(config, provider, restore_id)
        except TargetNotEmpty as error:
            refusals.append(error)
        except ProviderFailed as error:
            failures.append(error)  # the other rehearsals cost money too

    if failures:
        first = failures[0]
        raise ProviderFailed("\n".join(failure.message for failure in failures), first.hint, code=first.code) from first
    if refusals:
        raise refusals[0]


def _read_active(config: Config, target: str = "") -> Iterator[tuple[RestoreSummary, datetime]]:
    for summary in read_previous(config, target):
        if summary.expires and not summary.removed:
            yield summary, summary.expires


def _read_expired(config: Config, target: str, now: datetime) -> list[RestoreSummary]:
    return [summary for summary, expires in _read_active(config, target) if expires <= now]
