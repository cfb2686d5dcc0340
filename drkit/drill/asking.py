"""How each probe of a drill asks on its cluster: addresses, ways through spared nodes, credentials."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.cluster.reach import answers
from drkit.drill.database import ROLE
from drkit.drill.probes.wanted import Asking, Control, Dns, Http, KubeApi, Place, Sql, Tcp
from drkit.drill.values import CONTROL, DNS, HIT, HTTP, KUBE_API, SQL_READ, SQL_WRITE, TCP
from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.cluster.kubeconfig import Access
    from drkit.cluster.node import Node
    from drkit.drill.probes.wanted import How
    from drkit.drill.probes.ways import Ways
    from drkit.drill.values import Probe

_PORTS = {"http": 80, "https": 443}


@dataclass(frozen=True)
class Known:
    """The addresses and credentials that probes need to connect.

    Attributes:
        run: the drill's id.
        access: the credentials for the Kubernetes API.
        ingress_address: overrides name resolution for HTTP probes, unless empty.
        passwords: the probe role's password, by PostgreSQL cluster.
        unaffected_nodes: the nodes to tunnel through, preferred ones first.
    """

    run: str
    access: Access
    entrance: str
    passwords: Mapping[str, str]
    spared: Sequence[Node]
    hit: Sequence[Node] = ()


def askings(probes: Sequence[Probe], known: Known, ways: Ways) -> list[Asking]:
    """Return the connection settings of every probe, opening tunnels as needed.

    Raises:
        PreflightFailed: no node is available for a tunnel.
        NodeUnreachable: a tunnel could not be opened.
    """
    return [Asking(probe, _how(probe, known, ways)) for probe in probes]


def _how(probe: Probe, known: Known, ways: Ways) -> How:
    options = probe.options
    if probe.kind == HTTP:
        return Http(options["url"], _page(options, known.entrance))
    if probe.kind == TCP:
        return Tcp(_place(options["address"]))
    if probe.kind in {SQL_READ, SQL_WRITE}:
        return _sql(probe, known, ways)
    if probe.kind == KUBE_API:
        return _api(options, known, ways)
    if probe.kind == DNS:
        return Dns(_through(options["address"], known.spared, ways), options["host"], tcp=True)
    if probe.kind == CONTROL:
        return Control()
    raise TypeError(f"no probe of kind {probe.kind}")


def _page(options: Mapping[str, str], entrance: str) -> Place | None:
    if "address" in options:
        return _place(options["address"])
    if not entrance:
        return None
    parts = urlsplit(options["url"])
    return Place(entrance, parts.port or _PORTS[parts.scheme])


def _sql(probe: Probe, known: Known, ways: Ways) -> Sql:
    via = known.hit if probe.options["via"] == HIT else known.spared
    address = _through(probe.options["address"], via, ways)
    database, password = probe.options["database"], known.passwords[probe.options["cluster"]]
    # Inside the cluster, PgBouncer and PostgreSQL use no TLS or certificates for internal names.
    dsn = f"host={address.host} port={address.port} dbname={database} user={ROLE} password={password} sslmode=prefer"
    return Sql(dsn, known.run, address)


def _api(options: Mapping[str, str], known: Known, ways: Ways) -> KubeApi:
    """Connect directly if the server is reachable, otherwise through a node."""
    server = options["server"]
    parts = urlsplit(server)
    host, port = parts.hostname or "", parts.port or _PORTS[parts.scheme]
    if options.get("via") == HIT:
        return KubeApi(replace(known.access, server=server), _through(f"{host}:{port}", known.hit, ways))
    if server == known.access.server:
        return KubeApi(known.access)
    # The certificate covers all of a server's addresses, not only the one in the kubeconfig.
    access = replace(known.access, server=server)
    if answers(host, port):
        return KubeApi(access)
    return KubeApi(access, _through(f"{host}:{port}", known.spared, ways))


def _through(address: str, nodes: Sequence[Node], ways: Ways) -> Place:
    target = _place(address)
    if not nodes:
        raise PreflightFailed(
            f"every node is hit by a fault: none is left for a tunnel to {address}",
            "probe a public endpoint, or target fewer nodes",
        )
    name = f"{address} by {nodes[0].name}"
    if name not in ways.now:
        ways.open(name, nodes, target.host, target.port)
    return replace(target, way=name)


def _place(address: str) -> Place:
    host, _, port = address.rpartition(":")
    return Place(host.strip("[]"), int(port))
