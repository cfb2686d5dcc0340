"""The registry of the kinds of source. Code outside ``sources/`` reaches a kind only through this module."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import Any

from drkit.common.clock import SystemClock
from drkit.common.errors import SourceFailed
from drkit.common.isolated_work import run_isolated
from drkit.common.progress import Reporter
from drkit.common.watchdog import Watchdog
from drkit.config.model import Config
from drkit.config.sections import CLUSTER, DATABASES
from drkit.interfaces.continuous_archive import ContinuousArchive, ContinuousStatus
from drkit.interfaces.source import Details, Source, UnavailableSource
from drkit.interfaces.source_discovery import DiscoveryCall
from drkit.interfaces.source_kind import SourceKind
from drkit.sources.commands.kind import Commands
from drkit.sources.images.kind import Images
from drkit.sources.k3s.kind import Datastore, EtcdHosts, ServerFiles, Topology
from drkit.sources.objects.kind import Manifests
from drkit.sources.postgres.kind import Databases, Globals
from drkit.sources.volumes.kind import Volumes
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.selection import ExpectedSources
from drkit.vault.site import Site

KINDS: dict[str, SourceKind[Any]] = {
    kind.name: kind
    for kind in (
        Datastore(),
        ServerFiles(),
        EtcdHosts(),
        Manifests(),
        Topology(),
        Images(),
        Databases(),
        Globals(),
        Volumes(),
        Commands(),
    )
}
"""In the order in which they are backed up."""
_MAX_NAME_LENGTH = 400


class _UnknownKind(SourceKind[Details]):
    """A kind that another version of drkit has backed up."""

    name = ""
    details = Details


def find_kind(name: str) -> SourceKind[Any]:
    """Return the kind for its own name, or for the name of one of its sources."""
    return KINDS.get(name.partition("/")[0], _UnknownKind())


def kind_of(source: Source | SourceEntry) -> SourceKind[Any]:
    """Return the kind of a live or a stored source."""
    return find_kind(source.kind)


def saved_images(entries: Iterable[SourceEntry]) -> frozenset[str]:
    """Return the full names of the container images that these sources have."""
    return frozenset(name for entry in entries for name in kind_of(entry).saved_images(entry))


def discover_sources(call: DiscoveryCall) -> list[Source]:
    """Return the sources of all kinds; see ``SourceKind.discover``."""
    return [_with_valid_name(source) for kind in KINDS.values() for source in _discover(kind, call)]


def discover_named(call: DiscoveryCall, names: Collection[str]) -> list[Source]:
    """Return those of the named sources that exist now. Only their kinds are asked."""
    kinds = dict.fromkeys(map(find_kind, names))
    return [source for kind in kinds for source in _discover(kind, call) if source.name in names]


def _discover(kind: SourceKind[Any], call: DiscoveryCall) -> Sequence[Source]:
    try:
        return run_isolated(Watchdog(call.config.stall_timeout), partial(kind.discover, call))
    except SourceFailed as error:
        vaults = call.config.vaults_for_group(kind.traits.group) or tuple(call.config.vaults)
        return [UnavailableSource(kind.name, error, vaults[:1])]


def _with_valid_name(source: Source) -> Source:
    name = source.name[:_MAX_NAME_LENGTH].encode(errors="backslashreplace").decode()
    if name == source.name:
        return source
    return UnavailableSource(
        name, SourceFailed("its name is too long, or is not valid UTF-8", "rename it"), source.vaults
    )


def database_kinds() -> list[str]:
    """Return the names of the kinds that ``drkit backup databases`` covers."""
    return [name for name, kind in KINDS.items() if kind.traits.group == DATABASES]


def expected_sources(config: Config) -> ExpectedSources:
    """Return the sources that the configuration defines."""
    return ExpectedSources(
        frozenset(name for kind in KINDS.values() for name in kind.configured_names(config)),
        tuple(prefix for kind in KINDS.values() for prefix in kind.configured_servers(config)),
    )


def expected_sources_if_any(config: Config) -> ExpectedSources | None:
    """Return the expected sources, or None if none are configured, as on a machine that only reads vaults."""
    return expected_sources(config) if config.databases or config.cluster.is_configured else None


def backed_up_names(config: Config) -> frozenset[str]:
    """Return the names of the sources and database servers that the configuration has vaults for."""
    expected = expected_sources_if_any(config)
    if expected is None:
        return frozenset()
    servers = set(expected.servers) if config.vaults_for_group(DATABASES) else set()
    return frozenset(
        servers | {name for name in expected.names if "/" not in name and config.vaults_for_group(CLUSTER)}
    )


def continuous_archives(site: Site, reporter: Reporter) -> list[ContinuousArchive]:
    """Return what the kinds archive between backups."""
    return [archive for kind in KINDS.values() if (archive := kind.continuous_archive(site, reporter))]


def release_unused(config: Config, reporter: Reporter) -> None:
    """Remove drkit's replication slots from the servers that are no longer archived. Errors become warnings."""
    for kind in KINDS.values():
        kind.release(config, reporter, everything=False)


def read_continuous_status(site: Site, reporter: Reporter) -> tuple[ContinuousStatus, ...]:
    """Return the recovery periods and the lag of each continuously archived source, as of now."""
    now = SystemClock().now()
    return tuple(status for archive in continuous_archives(site, reporter) for status in archive.status(now))


def has_no_databases(config: Config, point: Descriptor) -> bool:
    """Return whether none is configured, and a complete export of the cluster's objects shows none to discover."""
    exports = (Manifests.details.of(entry) for entry in point.sources if entry.kind == Manifests.name and entry.ok)
    clusters = (export.kinds.get("postgresql.cnpg.io/clusters") for export in exports if export.kinds)
    return not config.databases and any(kind is None or not kind.listed for kind in clusters)
