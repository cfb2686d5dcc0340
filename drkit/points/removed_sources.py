"""Detection of sources that were added or removed: dropped databases, deleted claims, removed nodes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.common.config.sections import CLUSTER, DATABASES, CnpgDatabase, DsnDatabase
from drkit.points.descriptor import OK

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from drkit.common.config.model import Config
    from drkit.points.descriptor import SourceEntry
    from drkit.points.point import Point


DISCOVERED_KINDS = frozenset({"database", "globals"})
"""The kinds of database sources, which can appear and disappear without a configuration change."""

REMOVABLE_KINDS = DISCOVERED_KINDS | {"server-files", "volumes", "command"}


def compare_source_names(
    before: Collection[str] | None, entries: Iterable[SourceEntry]
) -> tuple[list[str], frozenset[str]]:
    """Return warnings about added and removed sources, and the names to compare with next time.

    ``before`` is None for the first backup. Sources under a failed entry are not reported as removed.
    """
    discovered = [entry for entry in entries if entry.kind in DISCOVERED_KINDS]
    current = frozenset(entry.name for entry in discovered if entry.ok)
    failed = [entry.name for entry in discovered if not entry.ok]
    if not discovered:
        return [], frozenset(before or ())
    unknown = frozenset(name for name in before or () if any(belongs_to(name, parent) for parent in failed))
    if before is None:
        return [], current
    added, removed = sorted(current - frozenset(before)), sorted(frozenset(before) - current - unknown)
    warnings = [f"new since the last recovery point: {', '.join(added)}"] if added else []
    warnings += [f"removed since the last recovery point: {', '.join(removed)}"] if removed else []
    return warnings, current | unknown


def belongs_to(name: str, parent: str) -> bool:
    """Return whether a source is at or under ``parent``. ``globals/a/b`` belongs to ``database/a/b``."""
    path, parent_path = name.partition("/")[2], parent.partition("/")[2]
    return name == parent or not parent_path or path == parent_path or path.startswith(f"{parent_path}/")


@dataclass(frozen=True)
class ExpectedSources:
    """The sources that a configuration defines.

    Attributes:
        names: the sources that exist regardless of discovery.
        servers: the source name prefix of each entry of ``databases``.
    """

    names: frozenset[str] = frozenset()
    servers: tuple[str, ...] = ()

    def server(self, name: str) -> str:
        """Return the prefix of the entry that a source belongs to, or an empty string."""
        if name.partition("/")[0] not in DISCOVERED_KINDS:
            return ""
        return max((prefix for prefix in self.servers if belongs_to(name, prefix)), key=len, default="")


def expected_sources_if_any(config: Config) -> ExpectedSources | None:
    """Return the expected sources, or None if none are configured, as in a pod that only reads vaults."""
    cluster = config.cluster
    return expected_sources(config) if config.databases or cluster.kubeconfig or cluster.servers else None


def backed_up_names(config: Config) -> frozenset[str]:
    """Return the names of the sources and database servers that the configuration has vaults for."""
    expected = expected_sources_if_any(config)
    if expected is None:
        return frozenset()
    servers = set(expected.servers) if config.vaults_for_group(DATABASES) else set()
    return frozenset(
        servers | {name for name in expected.names if "/" not in name and config.vaults_for_group(CLUSTER)}
    )


def expected_sources(config: Config) -> ExpectedSources:
    """Return the sources that the configuration defines."""
    names = {f"database/{entry.name}" for entry in config.databases if isinstance(entry, DsnDatabase)}
    if config.cluster.kubeconfig is not None or config.cluster.servers:
        names |= {"datastore", "topology"}
    if config.cluster.kubeconfig is not None:
        names |= {"manifests", *(entry.source for entry in config.command_sources)}
    servers = (
        f"database/{entry.cnpg if isinstance(entry, CnpgDatabase) else entry.name}" for entry in config.databases
    )
    return ExpectedSources(frozenset(names), tuple(servers))


def is_removed(name: str, kind: str, points: Sequence[Point], expected: ExpectedSources) -> bool:
    """Return whether the latest discovery that covered this source succeeded without finding it.

    Pods in different namespaces create separate points, so only points that include the source's server count.
    """
    if kind not in REMOVABLE_KINDS or name in expected.names:
        return False
    server = expected.server(name)
    related_kinds = DISCOVERED_KINDS if server else {kind}
    # An unreachable server is recorded as one failed database source, which also stands for its roles.
    discovery_kinds = {kind, "manifests"} | ({"database"} if kind in DISCOVERED_KINDS else set())
    for point in points:
        if point.recovered and not server:
            continue  # it covers one configured server and says nothing about others
        sources = point.summary.sources
        # A backup of the cluster always has its topology, also when the last volume claim has been deleted.
        is_cluster_backup = kind in {"volumes", "command"} and any(source.kind == "topology" for source in sources)
        if is_cluster_backup or any(source.kind in related_kinds and belongs_to(source.name, server) for source in sources):
            # A failed manifests source means that the API was down, so discovery proves nothing.
            failed = [source.name for source in sources if source.status != OK and source.kind in discovery_kinds]
            unknown = any(parent == "manifests" or belongs_to(name, parent) for parent in failed)
            return not unknown and all(source.name != name for source in sources)
    return False
