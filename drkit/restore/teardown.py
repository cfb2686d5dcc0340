"""Deleting what a restore created: ``--destroy`` for one restore, ``--reap`` for expired rehearsals.

Running servers that are in production are never deleted, and no option overrides that. The user has to power them off
first, which shows the effect and can be reverted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import datetime

from drkit.cluster.kube.client import connect
from drkit.cluster.kube.transport import BULK_LIMITS
from drkit.common.clock import parse_timestamp
from drkit.common.config.model import Config
from drkit.common.errors import DrkitError, ProviderFailed, TargetNotEmpty
from drkit.common.progress import Reporter
from drkit.providers import factory, naming
from drkit.providers.provider import Provider, ResourceResult
from drkit.restore import old_cluster
from drkit.restore.attempt import lock_target
from drkit.restore.cluster_restore import find_existing_api_host
from drkit.restore.fencing import FENCE
from drkit.sources.k3s.restore.cluster_api import open_api_access
from drkit.sources.k3s.restore.server_access import target_ssh_settings
from drkit.sources.objects.restore.isolation import reap_namespaces
from drkit.steps import restore_journal as journal
from drkit.steps.restore_journal import Journal
from drkit.vault.points import archive_names
from drkit.vault.points.archive_names import point_time
from drkit.vault.points.point import Point


@dataclass(frozen=True)
class ReapResult:
    """The outcome of deleting expired rehearsals, by target.

    Attributes:
        failed: errors on targets that are known to have an expired rehearsal.
        skipped: errors on all other targets.
    """

    removed: Mapping[str, tuple[ResourceResult, ...]]
    failed: Mapping[str, DrkitError]
    skipped: Mapping[str, DrkitError]


def reap_all(config: Config, now: datetime, reporter: Reporter) -> ReapResult:
    """Delete expired rehearsals from all targets, continuing past errors.

    An error counts as a failure only if this machine started a rehearsal there that has expired. Otherwise the target
    may simply not exist yet.
    """
    removed: dict[str, tuple[ResourceResult, ...]] = {}
    failed: dict[str, DrkitError] = {}
    skipped: dict[str, DrkitError] = {}
    for target in config.targets:
        try:
            removed[target] = reap_target(config, target, now, reporter)
        except DrkitError as error:
            (failed if _expired_journals(config, target, now) else skipped)[target] = error
    return ReapResult(removed, failed, skipped)


def reap_target(config: Config, target: str, now: datetime, reporter: Reporter) -> tuple[ResourceResult, ...]:
    """Delete the expired rehearsals of one target, which can then no longer be resumed. Idempotent.

    Raises:
        TargetNotEmpty: a restore to the target is running.
        DrkitError: a request to the provider or the API server failed.
    """
    if not config.targets[target].supports_rehearsals:
        return ()
    with lock_target(target):
        removed = _delete_expired(config, target, now, reporter)
        for restore_journal in _expired_journals(config, target, now):
            restore_journal.write(status=journal.REMOVED)  # even if another machine deleted it
        return removed


def _delete_expired(config: Config, target: str, now: datetime, reporter: Reporter) -> tuple[ResourceResult, ...]:
    settings = config.targets[target]
    if settings.creates_servers:
        return tuple(reap_restores(config, factory.create_provider(config, target, reporter), now))
    with ExitStack() as stack:
        ssh = target_ssh_settings(settings.ssh, config.cluster.ssh, creates_servers=False)
        access, _ = open_api_access(find_existing_api_host(config, target, ssh, stack), stack)
        return tuple(reap_namespaces(connect(access, BULK_LIMITS), now))


def _expired_journals(config: Config, target: str, now: datetime) -> list[Journal]:
    """Return the journals of expired rehearsals that are not yet recorded as deleted."""
    expired = []
    for restore_journal in journal.list_journals(archive_names.slug(target)):
        history = journal.read_journal(restore_journal)
        if history is None or not history.belongs_to(config.cluster.name):
            continue
        if history.expires and not history.destroyed and parse_timestamp(history.expires) <= now:
            expired.append(restore_journal)
    return expired


def reap_restores(config: Config, provider: Provider, now: datetime) -> Iterator[ResourceResult]:
    """Delete the provider resources of expired rehearsals, whichever machine started them.

    Raises:
        TargetNotEmpty: a rehearsal is in production and was skipped. The others were deleted.
    """
    refusals = []
    failures: list[ProviderFailed] = []
    for restore_id in provider.expired_rehearsals(now):
        try:
            require_unused(config, provider, restore_id)
        except TargetNotEmpty as error:
            refusals.append(error)
            continue
        restore_journal = journal.find_journal(restore_id)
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


def require_unused(
    config: Config, provider: Provider, restore_id: str, points: Callable[[], Iterable[Point]] = tuple
) -> None:
    """Check that the servers of a restore are powered off or show no sign of being in production.

    Args:
        points: lists the recovery points; called only if there is no other sign.

    Raises:
        TargetNotEmpty: the servers are in production.
        ProviderFailed: the provider does not respond.
    """
    servers = provider.running_servers(restore_id)
    reason = next(_signs_of_use(config, restore_id, servers, points), "") if servers else ""
    if reason:
        raise TargetNotEmpty(
            f"restore {restore_id} is in production and was not deleted: {reason}",
            f"to delete it with all data written since: back it up, power off {', '.join(sorted(servers))} at the"
            " provider (hcloud server poweroff NAME), then run the command again",
        )


def _signs_of_use(
    config: Config, restore_id: str, servers: Mapping[str, frozenset[str]], points: Callable[[], Iterable[Point]]
) -> Iterator[str]:
    restore_journal = journal.find_journal(restore_id)
    history = (journal.read_journal(restore_journal) if restore_journal else None) or journal.RestoreHistory({})
    # Health URLs do not matter here: during an outage, production still holds the only copy of its newest data.
    if history.succeeded and not history.expires:
        yield "it finished, and its servers are running"
    for server in config.cluster.servers:
        # After --replace the name is also the old server's, and proves nothing.
        if server.name in servers and server.name.endswith(naming.short_id(restore_id)):
            yield f"cluster.servers lists its server {server.name}"
    addresses = frozenset[str]().union(*servers.values())
    for answer in old_cluster.probe_health_urls(health.url for health in config.health):
        # Once the old cluster is fenced, an answer from a load balancer or CDN comes from this one.
        if answer.address in addresses or FENCE in history.results:
            yield f"{answer} answers"
    started = point_time(restore_id.upper())
    sources = {f"server-files/{name}" for name in servers}
    for point in points():
        if started and point.created > started and any(source.name in sources for source in point.sources):
            yield f"recovery point {point.id} is a backup of its servers"


def destroy_restore(
    config: Config, restore_journal: journal.Journal, target: str, reporter: Reporter
) -> tuple[ResourceResult, ...]:
    """Delete the provider resources that a restore created, and revert its changes to others.

    The call is idempotent. Once it has started, the restore can no longer be resumed.

    Raises:
        TargetNotEmpty: a restore to the target is running, or the restored cluster is in production.
        ProviderFailed: a request to the provider failed.
    """
    with lock_target(target):
        provider = factory.create_provider(config, target, reporter)
        # Checked under the lock: the restore may have finished while the user was at the prompt.
        require_unused(config, provider, restore_journal.restore)
        restore_journal.write(status=journal.DESTROYED)
        removed = provider.destroy(restore_journal.restore)
        restore_journal.write(status=journal.REMOVED)
        return removed
