"""Runbook pages for printing, with the example names replaced by the user's own."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from drkit.config.model import CnpgDatabase, Server
from drkit.config.patches import ObjectPatch

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from drkit.config.model import Config, Target
    from drkit.points.point import Point

_EDGE: Final = r"(?![\w-])"
_SYSTEM: Final = frozenset({"kube-system", "cnpg-system", "cert-manager"})
_HETZNER, _SSH = "hetzner", "ssh"


@dataclass(frozen=True)
class Example:
    """An example name in the runbooks.

    Attributes:
        key: what the name stands for.
        pattern: a regular expression that consumes only the name and uses lookarounds for its context.
    """

    key: str
    name: str
    pattern: str


EXAMPLES: Final = (
    Example("new target", "new-cluster", rf"(?<![\w-])new-cluster{_EDGE}"),
    Example("spare server", "spare-1", rf"(?<=name: )spare-1{_EDGE}"),
    Example("spare agent", "spare-2", rf"(?<=name: )spare-2{_EDGE}"),
    Example("spare server's address", "10.0.0.7", r"(?<=address: )(?:198\.51\.100\.7|10\.0\.0\.7)(?![\d.])"),
    Example("spare agent's address", "10.0.0.8", r"(?<=address: )(?:198\.51\.100\.8|10\.0\.0\.8)(?![\d.])"),
    Example("spare target", "spare", rf"(?<=--to )spare{_EDGE}|(?<=^  )spare(?=:)|(?<=`)spare(?=`)"),
    Example("live target", "here", rf"(?<=--to )here{_EDGE}|(?<=^  )here(?=:)|(?<=`)here(?=`)"),
    Example("jump host", "root@192.0.2.20", r"(?<=jump: )root@192\.0\.2\.20"),
    Example("pooler", "main-db-pooler", rf"(?<![\w-])main-db-pooler{_EDGE}"),
    Example("PostgreSQL cluster", "main-db", rf"(?<![\w-])main-db(?=-rw)|(?<![\w-])main-db{_EDGE}"),
    Example(
        "PostgreSQL's namespace",
        "postgres",
        rf"(?<=--namespace )postgres{_EDGE}|(?<=-n )postgres{_EDGE}|(?<=-rw\.)postgres{_EDGE}|"
        r"(?<![\w-])postgres(?=/main-db)",
    ),
    Example(
        "database",
        "docfast",
        r"(?<=datname = ')docfast|(?<=database )docfast|(?<=rename to )docfast|(?<=main-db/)docfast",
    ),
    Example(
        "application's namespace",
        "docfast",
        r"(?<=--namespace )docfast|(?<=-n )docfast|(?<=manifests/)docfast|(?<==)docfast(?=-(?:before|copy))|"
        r"(?<=namespace )docfast(?=-(?:before|copy))",
    ),
    Example("application", "docfast", rf"(?<![\w/'-])docfast(?=-api)|(?<![\w/'-])docfast{_EDGE}"),
    Example("server", "k3s-mgr", rf"(?<![\w-])k3s-mgr{_EDGE}"),
    Example("server's address", "192.0.2.10", r"(?<![\d.])192\.0\.2\.10(?![\d.])"),
    Example("agent", "k3s-w1", rf"(?<![\w-])k3s-w1{_EDGE}"),
    Example("another agent", "k3s-w2", rf"(?<![\w-])k3s-w2{_EDGE}"),
    Example("load balancer", "k3s-lb", rf"(?<![\w-])k3s-lb{_EDGE}"),
    Example("recovery point", "$POINT", r"\"\$POINT\""),
    Example("verified recovery point", "$VERIFIED_POINT", r"\"\$VERIFIED_POINT\""),
)
"""Order matters: if two patterns match at the same position, the first wins."""


def own_names(config: Config | None, points: Sequence[Point]) -> dict[str, str]:
    """Return the user's names by placeholder key, as far as they are known.

    Args:
        config: None if drkit.yaml is unreadable.
        points: recovery points, newest first; empty if no vault is reachable.
    """
    names: dict[str, str | None] = {}
    if config is not None:
        names |= _targets(config) | _machines(config) | dict(_patched(config))
        names |= dict(_databases(config))
    names["verified recovery point"] = next((point.id for point in points if point.complete and point.verified), None)
    for point in points[:1]:
        names["recovery point"] = point.id
        cluster = "/".join(filter(None, (names.get("PostgreSQL's namespace"), names.get("PostgreSQL cluster"))))
        names = {**dict(_sealed(point, cluster)), **{key: value for key, value in names.items() if value}}
    return {key: value for key, value in names.items() if value}


def _targets(config: Config) -> dict[str, str | None]:
    live_servers = {_server_of(server)[0] for server in config.cluster.servers}
    live_servers |= {_server_of(server)[1] for server in config.cluster.servers}
    live = [name for name, target in config.clusters.items() if _is_living(target, live_servers)]
    others = {name: target for name, target in config.clusters.items() if name not in live}
    new = _first(others, (_HETZNER, "lab"), "new-cluster") or _first(others, (_SSH,), "")
    spare = _first({name: target for name, target in others.items() if name != new}, (_SSH,), "spare")
    names: dict[str, str | None] = {"new target": new, "spare target": spare, "live target": next(iter(live), None)}
    if spare is not None:
        target = config.clusters[spare]
        jump = target.ssh.jump or config.cluster.ssh.jump
        names["jump host"] = jump
        for key, hosts in (("spare server", target.servers), ("spare agent", target.agents)):
            name, address = _server_of(hosts[0]) if hosts else ("", "")
            names |= {key: name, f"{key}'s address": address}
    return names


def _is_living(target: Target, known: set[str]) -> bool:
    names = [part for server in target.servers for part in _server_of(server)[-1:] if part]
    return target.provider == _SSH and bool(names) and set(names) <= known


def _first(targets: Mapping[str, Target], providers: Iterable[str], preferred: str) -> str | None:
    matching = [name for name, target in targets.items() if target.provider in set(providers)]
    return preferred if preferred in matching else next(iter(matching), None)


def _machines(config: Config) -> dict[str, str | None]:
    provisioned = [target for target in config.clusters.values() if target.provider != _SSH]
    servers = [_server_of(server) for server in config.cluster.servers]
    servers = servers or [_server_of(server) for target in provisioned for server in target.servers]
    agents = [_server_of(agent)[0] for target in provisioned for agent in target.agents]
    balancers = [target.load_balancer for target in config.clusters.values()]
    return {
        "server": servers[0][0] if servers else None,
        "server's address": servers[0][1] if servers else None,
        "agent": agents[0] if agents else None,
        "another agent": agents[min(1, len(agents) - 1)] if agents else None,
        "load balancer": next(filter(None, balancers), None),
    }


def _server_of(server: str | Server) -> tuple[str, str]:
    return (server, "") if isinstance(server, str) else (server.name, server.address or "")


def _databases(config: Config) -> Iterator[tuple[str, str]]:
    databases = [database for database in config.databases if isinstance(database, CnpgDatabase)]
    databases.sort(key=lambda database: database.cnpg != config.drills.database)  # prefer the database that drills use
    for database in databases[:1]:
        namespace, _, name = database.cnpg.partition("/")
        yield "PostgreSQL's namespace", namespace
        yield "PostgreSQL cluster", name
        yield from (("database", name) for name in (database.databases or [])[:1])


def _patched(config: Config) -> Iterator[tuple[str, str]]:
    """Yield the names of the first patched pooler and the first patched application Deployment."""
    patches = [patch for patch in config.patches if isinstance(patch, ObjectPatch)]
    for patch in [patch for patch in patches if patch.kind == "Pooler"][:1]:
        yield "pooler", patch.metadata.name
    deployments = [patch for patch in patches if patch.kind == "Deployment" and patch.metadata.namespace not in _SYSTEM]
    for deployment in deployments[:1]:
        yield "application", deployment.metadata.name
        yield "application's namespace", deployment.metadata.namespace or ""


def _sealed(point: Point, cluster: str) -> Iterator[tuple[str, str]]:
    """Yield the names of the point's first database in ``cluster`` (``namespace/name``), or in any if empty."""
    for source in point.stored_sources:
        parts = source.name.split("/")
        is_cnpg = parts[0] == "database" and len(parts) == 4  # noqa: PLR2004 - database/NAMESPACE/CLUSTER/NAME
        if is_cnpg and cluster in {"", "/".join(parts[1:3])}:
            yield from zip(("PostgreSQL's namespace", "PostgreSQL cluster", "database"), parts[1:], strict=True)
            return
