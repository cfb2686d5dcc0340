"""Sources that were there once and are no more: dropped databases, deleted claims, nodes that left. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.config.model import CLUSTER, DATABASES, CnpgDatabase, DsnDatabase
from drkit.points import changes
from drkit.points.descriptor import OK

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.config.model import Config
    from drkit.points.point import Point

COMES_AND_GOES = changes.FOUND_OUT | {"server-files", "volumes"}


@dataclass(frozen=True)
class Configured:
    """The sources that a configuration defines.

    Attributes:
        names: the sources that exist regardless of discovery.
        servers: the source name prefix of each entry of ``databases``.
    """

    names: frozenset[str] = frozenset()
    servers: tuple[str, ...] = ()

    def server(self, name: str) -> str:
        """Return the prefix of the entry that a source belongs to, or an empty string."""
        if name.partition("/")[0] not in changes.FOUND_OUT:
            return ""
        return max((prefix for prefix in self.servers if changes.below(name, prefix)), key=len, default="")


def known_by(config: Config) -> Configured | None:
    """Return the expected sources, or None if none are configured, as in a pod that only reads vaults."""
    cluster = config.cluster
    return configured(config) if config.databases or cluster.kubeconfig or cluster.servers else None


def backed_up(config: Config) -> frozenset[str]:
    """Return the names of the sources and database servers that the configuration has vaults for."""
    expected = known_by(config)
    if expected is None:
        return frozenset()
    servers = set(expected.servers) if config.vaults_of(DATABASES) else set()
    return frozenset(servers | {name for name in expected.names if "/" not in name and config.vaults_of(CLUSTER)})


def configured(config: Config) -> Configured:
    """Return the sources that the configuration defines."""
    names = {f"database/{entry.name}" for entry in config.databases if isinstance(entry, DsnDatabase)}
    if config.cluster.kubeconfig is not None or config.cluster.servers:
        names |= {"datastore", "topology"}
    if config.cluster.kubeconfig is not None:
        names.add("manifests")
    servers = (f"database/{entry.cnpg if isinstance(entry, CnpgDatabase) else entry.name}" for entry in config.databases)
    return Configured(frozenset(names), tuple(servers))


def is_gone(name: str, kind: str, points: Sequence[Point], known: Configured) -> bool:
    """Return whether the latest discovery that covered this source succeeded without finding it.

    Pods in different namespaces create separate points, so only points that include the source's server count.
    """
    if kind not in COMES_AND_GOES or name in known.names:
        return False
    server = known.server(name)
    related_kinds = changes.FOUND_OUT if server else {kind}
    # An unreachable server is recorded as one failed database source, which also stands for its roles.
    discovery_kinds = {kind, "manifests"} | ({"database"} if kind in changes.FOUND_OUT else set())
    for point in points:
        sources = point.summary.sources
        # A backup of the cluster always has its topology, also when the last volume claim has been deleted.
        sought_volumes = kind == "volumes" and any(source.kind == "topology" for source in sources)
        if sought_volumes or any(source.kind in related_kinds and changes.below(source.name, server) for source in sources):
            # A failed manifests source means that the API was down, so discovery proves nothing.
            failed = [source.name for source in sources if source.status != OK and source.kind in discovery_kinds]
            unknown = any(parent == "manifests" or changes.below(name, parent) for parent in failed)
            return not unknown and all(source.name != name for source in sources)
    return False
