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
    """What a configuration says of sources.

    Attributes:
        names: those that it means whatever is found by asking.
        servers: of each entry of ``databases`` how the names of its databases begin.
    """

    names: frozenset[str] = frozenset()
    servers: tuple[str, ...] = ()

    def server(self, name: str) -> str:
        """The entry that a source is of; empty where there is none."""
        if name.partition("/")[0] not in changes.FOUND_OUT:
            return ""
        return max((each for each in self.servers if changes.below(name, each)), key=len, default="")


def known_by(config: Config) -> Configured | None:
    """It, for a configuration; None where that says nothing of sources, as of a pod that only reads the vaults."""
    cluster = config.cluster
    return configured(config) if config.databases or cluster.kubeconfig or cluster.servers else None


def backed_up(config: Config) -> frozenset[str]:
    """The sources, and the servers of databases, that a configuration has backed up into its vaults."""
    known = known_by(config)
    if known is None:
        return frozenset()
    found = set(known.servers) if config.vaults_of(DATABASES) else set()
    return frozenset(found | {each for each in known.names if "/" not in each and config.vaults_of(CLUSTER)})


def configured(config: Config) -> Configured:
    """It, for a configuration that sources are made from."""
    named = {f"database/{each.name}" for each in config.databases if isinstance(each, DsnDatabase)}
    if config.cluster.kubeconfig is not None or config.cluster.servers:
        named |= {"datastore", "topology"}
    if config.cluster.kubeconfig is not None:
        named.add("manifests")
    servers = (f"database/{each.cnpg if isinstance(each, CnpgDatabase) else each.name}" for each in config.databases)
    return Configured(frozenset(named), tuple(servers))


def is_gone(name: str, kind: str, points: Sequence[Point], known: Configured) -> bool:
    """Whether the newest run that looked for sources of its kind could ask for them, and found this one no more.

    Pods of several namespaces make points of their own, and none of these says anything of the others' databases: what
    a server has is told by points that have something of it.
    """
    if kind not in COMES_AND_GOES or name in known.names:
        return False
    server = known.server(name)
    alike = changes.FOUND_OUT if server else {kind}
    # A server that cannot be asked is told of as a database that failed, whatever else of it is missed.
    asking = {kind, "manifests"} | ({"database"} if kind in changes.FOUND_OUT else set())
    for point in points:
        sources = point.summary.sources
        # A backup of the cluster always has its topology, also when the last volume claim has been deleted.
        sought_volumes = kind == "volumes" and any(source.kind == "topology" for source in sources)
        if sought_volumes or any(source.kind in alike and changes.below(source.name, server) for source in sources):
            # Where the API did not answer, its own source says so, and nothing is known of what it would have named.
            unasked = [each.name for each in sources if each.status != OK and each.kind in asking]
            unknown = any(each == "manifests" or changes.below(name, each) for each in unasked)
            return not unknown and all(source.name != name for source in sources)
    return False
