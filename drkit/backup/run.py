"""``drkit backup``: discover the sources, create a recovery point, and bring the continuous archives up to date.

A continuous archive holds what is stored between recovery points: PostgreSQL's WAL and its base backups. A *stream* is
the part of it that belongs to one database server.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from pydantic import computed_field

from drkit.backup.browse.inspect_points import PublicDescriptor, public_descriptor
from drkit.backup.close_ssh_firewalls import close_open_firewalls
from drkit.backup.create_point import BackupOutcome, ManualBackup, create_point
from drkit.backup.enroll_nodes import enroll_new_nodes
from drkit.backup.new_sources import announce_new_sources
from drkit.backup.recovery_key.publish import keep_published
from drkit.backup.source_history import SourceEvent, backup_event, record_event
from drkit.cluster.kube.expiry import check_expiry
from drkit.common.clock import SystemClock
from drkit.common.errors import BackupFailed, ConfigurationError, DrkitError, SourceFailed
from drkit.common.findings import Finding
from drkit.common.isolated_work import run_isolated
from drkit.common.progress import Reporter
from drkit.common.stall_timer import StallTimer
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.config.sections import CLUSTER, DATABASES
from drkit.sources.interfaces.continuous_archive import StreamBackup
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import DiscoveryCall, InventoryReport, start_discovery
from drkit.sources.kinds import (
    continuous_archives,
    discover_sources,
    kind_of,
    record_inventory,
    report_inventory,
)
from drkit.vault.local_state import recorded_sizes
from drkit.vault.site import Site

_ADD_KUBECONFIG = "add cluster: {kubeconfig: …}"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class BackupRequest:
    """What to back up."""

    scope: str = ""
    """The group ``cluster`` or ``databases``, or a kind of source such as ``volumes``; empty for everything."""
    manual: ManualBackup | None = None
    """Set if the user has started the backup by hand, and not a schedule or another command."""


class BackupReport(Value):
    """The result of a backup. It has no point if only databases were requested, and the cluster has none yet."""

    id: str | None = None
    complete: bool = True
    """Whether every source is complete and sealed in at least one vault."""
    incomplete_in: tuple[str, ...] = ()
    """The vaults whose part of the point is incomplete or unsealed."""
    unsealed: dict[str, str] = {}
    """The error of each vault in which the point could not be sealed."""
    shrinkage: tuple[Finding, ...] = ()
    news: tuple[Finding, ...] = ()
    """One message if the point has the first backup of a volume or a database, and one for a deleted application."""
    point: PublicDescriptor | None = None
    continuous: dict[str, StreamBackup] = {}
    """The outcome of continuous archiving, by database server."""

    @property
    def has_failures(self) -> bool:
        """Whether anything failed, even a source that is complete in another vault."""
        return bool(self.incomplete_in) or any(stream.error for stream in self.continuous.values())

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        if self.point is None:
            return "there was nothing to back up"

        text = f"backup {self.id}"
        if self.complete:
            return text

        failed = [source.name for source in self.point.sources if not source.ok]
        return f"{text}; incomplete: {', '.join(failed)}"


def backup(site: Site, request: BackupRequest, reporter: Reporter) -> BackupReport:
    """Back up the requested sources. One that fails does not stop the others.

    Raises:
        ConfigurationError: the scope has no configured sources, or a source's vault or secret is missing.
        BackupFailed: nothing was sealed.
        DrkitError: see ``create_point``.
    """
    for expiry in check_expiry(site.config.cluster, SystemClock().now()):
        reporter.warn(f"{expiry.message}: {expiry.hint}")

    discovery = start_discovery(site.config, report_wait=reporter.note)
    if not request.scope and enroll_new_nodes(discovery, reporter):
        discovery = start_discovery(site.config)

    if request.scope in {"", CLUSTER}:
        close_open_firewalls(site.config, reporter)

    # This precedes the point, which a new machine could not open with an outdated configuration.
    keep_published(site, reporter=None)

    available = discover_sources(discovery)
    sources = _select_scope(site.config, available, request.scope)
    _log.info("%d of %d sources are in the requested scope", len(sources), len(available))

    _require_source_vaults(site.config, sources)
    inventory = _describe_cluster(discovery, available, request.scope)

    try:
        report = _back_up_sources(site, sources, inventory, request.manual, reporter)
    except BackupFailed:
        # If a dump failed because its database was dropped, only the continuous archive gets the last writes.
        _back_up_streams(site, request, reporter)
        raise

    report = report.replace(continuous=_back_up_streams(site, request, reporter))

    keep_published(site, reporter)  # the backup may have created keys
    return report


def _select_scope(config: Config, available: Sequence[Source], scope: str) -> list[Source]:
    selected = [source for source in available if scope in {"", kind_of(source).traits.group, source.kind}]

    # Databases are discovered in the cluster, which may have none yet.
    may_be_empty = scope == DATABASES and config.cluster.kubeconfig is not None
    if selected or may_be_empty:
        return selected

    problem = f"nothing to back up: cluster {config.cluster.name} has no"
    if scope in {"", DATABASES}:
        hint = _ADD_KUBECONFIG + " for CloudNativePG, or databases: [{name: …, dsn: {env: …}}]"
        raise ConfigurationError(f"{problem} databases", hint)
    if scope == CLUSTER:
        raise ConfigurationError(f"{problem} kubeconfig and no cluster.servers", _ADD_KUBECONFIG)
    if config.cluster.kubeconfig is not None:
        raise ConfigurationError(f"{problem} {scope}", "list what a backup finds: drkit status")
    raise ConfigurationError(f"{problem} kubeconfig", _ADD_KUBECONFIG)


def _require_source_vaults(config: Config, selected: Iterable[Source]) -> None:
    """Raise ``ConfigurationError`` if a source uses a vault that is not configured."""
    for source in selected:
        for vault in source.vaults:
            if vault not in config.vaults:
                raise ConfigurationError(
                    f"vaults: {vault} is missing, but {source.name} is backed up to it",
                    f"add vaults: {{{vault}: {{url: …, passphrase: …}}}}",
                )


def _describe_cluster(discovery: DiscoveryCall, available: Iterable[Source], scope: str) -> InventoryReport:
    """Return the inventory for the descriptor, and record it for the next backup."""

    def describe() -> InventoryReport:
        record_inventory(discovery)

        # An account that is limited to the databases cannot list the rest. The backup of the cluster reports it.
        if scope == DATABASES:
            return InventoryReport()
        return report_inventory(discovery, [source.name for source in available])

    try:
        return run_isolated(StallTimer(discovery.config.stall_timeout), describe)
    except SourceFailed as error:
        return InventoryReport(error=f"cannot look for new volumes and databases: {error.message}")


def _back_up_sources(
    site: Site, sources: Sequence[Source], inventory: InventoryReport, manual: ManualBackup | None, reporter: Reporter
) -> BackupReport:
    """Create a point, and add the outcome to this machine's history, even if nothing could be sealed."""
    if not sources:
        return BackupReport()

    cluster = site.config.cluster.name
    clock = SystemClock()
    try:
        outcome = create_point(site, sources, clock, reporter, inventory=inventory, manual=manual)
    except DrkitError:
        failed = tuple(source.name for source in sources)
        record_event(cluster, SourceEvent(at=clock.now(), failed=failed))
        raise

    point = outcome.descriptor
    vault_sizes = recorded_sizes(site.vaults.values())
    record_event(cluster, backup_event(point.created, point.sources, vault_sizes))

    return _build_report(outcome).replace(news=(*outcome.news, *announce_new_sources(cluster, point)))


def _back_up_streams(site: Site, request: BackupRequest, reporter: Reporter) -> dict[str, StreamBackup]:
    """Bring the continuous archives up to date, and return the outcome by database server."""
    if request.scope not in {"", DATABASES}:
        return {}

    outcomes: dict[str, StreamBackup] = {}
    for archive in continuous_archives(site, reporter):
        outcomes.update(archive.back_up())
    return outcomes


def _build_report(outcome: BackupOutcome) -> BackupReport:
    return BackupReport(
        id=outcome.descriptor.id,
        complete=outcome.complete,
        incomplete_in=outcome.incomplete_in,
        unsealed={vault: error.message for vault, error in outcome.unsealed.items()},
        shrinkage=outcome.shrinkage,
        point=public_descriptor(outcome.descriptor),
    )
