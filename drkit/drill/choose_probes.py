"""Where the probes of a scenario ask on this cluster. Pure.

``Probe.options`` holds what its kind needs to ask:

``http``: ``url``; ``address`` (host:port to connect to), where it is not the one that the URL's name leads to.
``tcp``: ``address``.
``sql-read``, ``sql-write``: ``cluster`` (namespace/name), ``service`` (namespace/name), ``address`` (the service's
host:port inside of the cluster), ``database`` (drkit's own), ``via`` (``spared`` or ``hit``: the node that it goes
through).
``kube-api``: ``server``, such as ``https://10.0.0.2:6443``; ``via``, where it is asked through a node whatever the
outside reaches (as above).
``dns``: ``service``, ``address`` (likewise), ``host`` (the name to look up).
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.cluster.k3s import CLIENT_PORT
from drkit.drill.find_postgres import postgres
from drkit.drill.probes.ledger import DATABASE
from drkit.drill.scenario.model import (
    DnsProbe,
    HttpProbe,
    KubeApiProbe,
    SqlProbe,
    SqlReadProbe,
    SqlWriteProbe,
    TcpProbe,
    web_address,
)
from drkit.drill.snapshot import at
from drkit.drill.values import HIT, Probe
from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from drkit.drill.scenario import model
    from drkit.drill.snapshot import Service, Snapshot

_DNS_PORT = 53
_FOR_A_CHOICE = 2


def probes(wanted: model.Probe, snapshot: Snapshot, hit: Collection[str]) -> list[Probe]:
    """Return one probe for each endpoint that a probe specification selects.

    The resolved ``options`` depend on the kind:

    - ``http``: ``url``, and optionally ``address`` (host:port) to override name resolution.
    - ``tcp``: ``address``.
    - ``sql-read``, ``sql-write``: ``cluster`` and ``service`` (namespace/name), ``address`` (the Service's host:port),
      ``database``, and ``via`` (``spared`` or ``hit``: the node to tunnel through).
    - ``kube-api``: ``server``, such as ``https://10.0.0.2:6443``, and optionally ``via`` to force a tunnel.
    - ``dns``: ``service``, ``address`` and ``host`` (the name to look up).

    Raises:
        PreflightFailed: the cluster has no matching endpoint.
    """
    match wanted:
        case HttpProbe():
            return _http(wanted, snapshot)
        case TcpProbe():
            return [_made(wanted, wanted.address, wanted.address, {"address": wanted.address})]
        case SqlReadProbe() | SqlWriteProbe():
            return [_sql(wanted, wanted.through, snapshot)]
        case KubeApiProbe():
            return _kube_api(wanted, snapshot, hit)
        case DnsProbe():
            return [_dns(wanted, snapshot)]
        case _:
            raise TypeError(f"no probe of kind {wanted.kind}")


def with_names(found: Iterable[Probe]) -> tuple[Probe, ...]:
    """Return the probes with a number appended to duplicate names."""
    all_probes = tuple(found)
    totals = Counter(probe.name for probe in all_probes)
    seen: Counter[str] = Counter()
    named = []
    for probe in all_probes:
        seen[probe.name] += 1
        named.append(probe if totals[probe.name] == 1 else replace(probe, name=f"{probe.name} #{seen[probe.name]}"))
    return tuple(named)


def _made(wanted: model.Probe, short: str, where: str, options: Mapping[str, str], *, several: bool = False) -> Probe:
    prefix = {"http": "page"}.get(wanted.kind, wanted.kind)
    name = f"{wanted.name or prefix}/{short}" if several or not wanted.name else wanted.name
    return Probe(
        name, wanted.kind, where, wanted.every, wanted.timeout, wanted.window, wanted.session, options=dict(options)
    )


def _http(wanted: HttpProbe, snapshot: Snapshot) -> list[Probe]:
    urls = [wanted.url] if wanted.url else list(snapshot.health)
    if not urls:
        raise PreflightFailed(
            "probe http: no URL configured",
            'add `health: [{url: "https://docfast.example/health"}]` to drkit.yaml, or set the probe\'s `url:`',
        )
    hosts = Counter(urlsplit(url).netloc for url in urls)
    resolved = []
    for url in urls:
        try:
            web_address(url)
        except ValueError as error:
            raise PreflightFailed(f"probe http: invalid URL under health: {error}", "fix it in drkit.yaml") from None
        parts = urlsplit(url)
        short = parts.netloc if hosts[parts.netloc] == 1 else f"{parts.netloc}{parts.path}"
        options = {"url": url, **({"address": wanted.address} if wanted.address else {})}
        where = f"{url} at {wanted.address}" if wanted.address else url
        resolved.append(_made(wanted, short, where, options, several=len(urls) > 1))
    return resolved


def _sql(wanted: SqlProbe, through: str | None, snapshot: Snapshot) -> Probe:
    label = f"probe {wanted.kind}"
    cluster = postgres(label, wanted.cluster, snapshot)
    poolers = [pooler for pooler in snapshot.poolers_of(cluster) if pooler.kind == "rw"]
    if through == "pooler" and not poolers:
        raise PreflightFailed(f"{label}: {cluster} has no pooler of type rw", "remove `through: pooler`")
    if poolers and through in {None, "pooler"}:
        name = poolers[0].name
    else:
        name = f"{cluster.name}-{'ro' if through == 'replicas' else 'rw'}"
    service = next(
        (candidate for candidate in snapshot.services if (candidate.namespace, candidate.name) == (cluster.namespace, name)), None
    )
    if service is None or not service.ports:
        raise PreflightFailed(
            f"{label}: there is no service {cluster.namespace}/{name}", f"kubectl get services -n {cluster.namespace}"
        )
    options = {
        "cluster": str(cluster),
        "service": str(service),
        "address": at(service.address, service.ports[0]),
        "database": DATABASE,
        "via": wanted.via,
    }
    return _made(wanted, name, f"{service}:{service.ports[0]}/{DATABASE}", options)


def _kube_api(wanted: KubeApiProbe, snapshot: Snapshot, hit: Collection[str]) -> list[Probe]:
    if wanted.at == "client":
        return [_by_client(wanted, snapshot, hit)]
    if wanted.at == "kubeconfig":
        servers = list(snapshot.servers)
    else:
        affected_addresses = {address for node in snapshot.nodes if node.name in hit for address in node.addresses}
        endpoints = snapshot.api if wanted.at == "each" else [endpoint for endpoint in snapshot.api if _host(endpoint) not in affected_addresses]
        servers = [f"https://{endpoint}" for endpoint in endpoints]
    if not servers:
        raise PreflightFailed(
            f"probe kube-api: there is no server to probe ({wanted.at})",
            "`at: spared` needs a server that no fault of the scenario hits" if wanted.at == "spared" else "",
        )
    return [
        _made(wanted, urlsplit(server).netloc, f"{server}/readyz", {"server": server}, several=len(servers) > 1)
        for server in servers
    ]


def _by_client(wanted: KubeApiProbe, snapshot: Snapshot, hit: Collection[str]) -> Probe:
    """Return a probe through the affected worker's local API proxy. Servers have no such proxy."""
    clients = [node.name for node in snapshot.nodes if node.name in hit and not node.is_server]
    if len(clients) != 1 or len(hit) != 1:
        raise PreflightFailed("probe kube-api: `at: client` needs a scenario that hits one node, a worker")
    if len(snapshot.api) < _FOR_A_CHOICE:
        raise PreflightFailed(
            "probe kube-api (client): a worker's proxy needs several servers to fail over; there is one",
            "this scenario is for larger clusters; `drkit drill list` shows the others",
        )
    server = f"https://{at('127.0.0.1', CLIENT_PORT)}"
    return _made(wanted, f"by {clients[0]}", f"{server}/readyz on {clients[0]}", {"server": server, "via": HIT})


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _dns(wanted: DnsProbe, snapshot: Snapshot) -> Probe:
    service = next(filter(_is_dns, snapshot.services), None)
    if service is None:
        raise PreflightFailed(
            "probe dns: there is no DNS service: kube-system, label k8s-app=kube-dns, port 53",
            "`kubectl get services -n kube-system --show-labels` lists the services",
        )
    options = {"service": str(service), "address": at(service.address, _DNS_PORT), "host": wanted.host}
    return _made(wanted, wanted.host.rstrip("."), f"{wanted.host} at {options['address']}", options)


def _is_dns(service: Service) -> bool:
    labelled = service.labels.get("k8s-app") == "kube-dns"
    return service.namespace == "kube-system" and labelled and _DNS_PORT in service.ports
