"""``drkit backup``: discover the sources, create a recovery point, and bring the continuous archives up to date."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass

from pydantic import computed_field

from drkit.backup.create_point import BackupOutcome, create_point
from drkit.backup.source_history import SourceEvent, backup_event, record_event
from drkit.browse.inspect_points import PublicDescriptor, public_descriptor
from drkit.common.clock import SystemClock
from drkit.common.errors import BackupFailed, ConfigurationError, DrkitError, SourceFailed
from drkit.common.findings import Finding
from drkit.common.isolated_work import run_isolated
from drkit.common.progress import Confirm, Reporter
from drkit.common.values import Value
from drkit.common.watchdog import Watchdog
from drkit.config.model import Config
from drkit.config.sections import CLUSTER, DATABASES
from drkit.interfaces.continuous_archive import StreamBackup
from drkit.interfaces.source import Source
from drkit.interfaces.source_discovery import DiscoveryCall, start_discovery
from drkit.sources.kinds import (
    allow_writes,
    continuous_archives,
    discover_sources,
    find_uncovered,
    kind_of,
    stop_writes,
)
from drkit.vault.local_state import recorded_sizes
from drkit.vault.points.descriptor import UncoveredVolume
from drkit.vault.site import Site

_ADD_KUBECONFIG = "add cluster: {kubeconfig: …}"


@dataclass(frozen=True, kw_only=True)
class BackupRequest:
    """What to back up."""

    scope: str = ""
    """A group or a kind of source; empty for everything."""
    final: bool = False
    """Whether to make the sources read-only first, and leave them so."""


class BackupReport(Value):
    """The result of a backup. It has no point if only databases were requested, and the cluster has none yet."""

    id: str | None = None
    complete: bool = True
    incomplete_in: tuple[str, ...] = ()
    unsealed: dict[str, str] = {}
    """The error of each vault in which the point could not be sealed."""
    shrinkage: tuple[Finding, ...] = ()
    point: PublicDescriptor | None = None
    continuous: dict[str, StreamBackup] = {}

    @property
    def has_failures(self) -> bool:
        return bool(self.incomplete_in) or any(stream.error for stream in self.continuous.values())

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        if self.point is None:
            return "there was nothing to back up"

        text = f"recovery point {self.id}, {len(self.point.sources)} sources"
        if self.complete:
            return text

        failed = [source.name for source in self.point.sources if not source.ok]
        return f"{text}; incomplete: {', '.join(failed)}"


def backup(site: Site, request: BackupRequest, confirm: Confirm, reporter: Reporter) -> BackupReport:
    """Back up the requested sources. One that fails does not stop the others.

    Raises:
        ConfigurationError: the scope has no configured sources, or a source's vault or secret is missing.
        DrkitError: see ``create_point``.
    """
    if request.final:
        confirm("--final disconnects all clients of the databases and leaves the databases read-only")
    discovery = start_discovery(site.config, wait_for_api=True)
    available = discover_sources(discovery)
    sources = _select_scope(site.config, available, request.scope)
    _require_source_vaults(site.config, sources)
    uncovered, warnings = _find_uncovered(discovery, available, request.scope)
    report = BackupReport()
    with _read_only(available, reporter) if request.final else nullcontext():
        try:
            if sources:
                report = _build_report(_create_recorded_point(site, sources, reporter, uncovered, warnings))
        except BackupFailed:
            _back_up_streams(site, request, reporter)  # they have the last writes of a database that was dropped
            raise
        report = report.replace(continuous=_back_up_streams(site, request, reporter))
        if request.final and report.has_failures:
            raise BackupFailed("the backup is incomplete, so it is not final", "fix the errors above and run it again")
    return report


def _create_recorded_point(
    site: Site, sources: Sequence[Source], reporter: Reporter, uncovered: list[UncoveredVolume], warnings: list[str]
) -> BackupOutcome:
    """Create a point, and add the outcome to the history, even if there is no point."""
    cluster = site.config.cluster.name
    clock = SystemClock()
    try:
        outcome = create_point(site, sources, clock, reporter, uncovered=uncovered, warnings=warnings)
    except DrkitError:
        record_event(cluster, SourceEvent(at=clock.now(), failed=tuple(source.name for source in sources)))
        raise
    point = outcome.descriptor
    record_event(cluster, backup_event(point.created, point.sources, recorded_sizes(site.vaults.values())))
    return outcome


def _back_up_streams(site: Site, request: BackupRequest, reporter: Reporter) -> dict[str, StreamBackup]:
    archives = continuous_archives(site, reporter) if request.scope in {"", DATABASES} else ()
    return {name: result for archive in archives for name, result in archive.back_up().items()}


def reopen_sources(config: Config) -> list[str]:
    """Make the sources writable after a final backup, and return the names of those that were read-only."""
    sources = discover_sources(start_discovery(config))
    return allow_writes(sources)


@contextmanager
def _read_only(sources: Sequence[Source], reporter: Reporter) -> Iterator[None]:
    with stop_writes(sources):
        yield
    reporter.note("the databases stay read-only; move them with drkit restore, or go back with drkit backup --reopen")


def _select_scope(config: Config, available: Sequence[Source], scope: str) -> list[Source]:
    selected = [source for source in available if scope in {"", kind_of(source).traits.group, source.kind}]
    if selected or (scope == DATABASES and config.cluster.kubeconfig is not None):
        return selected
    problem = f"nothing to back up: cluster {config.cluster.name} has no"
    if scope in {"", DATABASES}:
        hint = _ADD_KUBECONFIG + " for CloudNativePG, or databases: [{name: …, dsn: {env: …}}]"
        raise ConfigurationError(f"{problem} databases", hint)
    raise ConfigurationError(f"{problem} kubeconfig{' and no servers' if scope == CLUSTER else ''}", _ADD_KUBECONFIG)


def _require_source_vaults(config: Config, selected: Iterable[Source]) -> None:
    """Raise ``ConfigurationError`` if a source uses a vault that is not configured."""
    for source in selected:
        for vault in source.vaults:
            if vault not in config.vaults:
                raise ConfigurationError(
                    f"vaults: {vault} is missing, but {source.name} is backed up to it",
                    f"add vaults: {{{vault}: {{url: …, passphrase: …}}}}",
                )


def _find_uncovered(
    discovery: DiscoveryCall, sources: Sequence[Source], scope: str
) -> tuple[list[UncoveredVolume], list[str]]:
    """Return the volumes that no source backs up, or else a warning."""
    try:
        return run_isolated(Watchdog(discovery.config.stall_timeout), lambda: find_uncovered(discovery, sources)), []
    except SourceFailed as error:
        # A namespaced account cannot list volumes. The cluster's backup reports them anyway.
        return [], [] if scope == DATABASES else [f"cannot determine which volumes are not backed up: {error.message}"]


def _build_report(outcome: BackupOutcome) -> BackupReport:
    return BackupReport(
        id=outcome.descriptor.id,
        complete=outcome.complete,
        incomplete_in=outcome.incomplete_in,
        unsealed={vault: error.message for vault, error in outcome.unsealed.items()},
        shrinkage=outcome.shrinkage,
        point=public_descriptor(outcome.descriptor),
    )
