"""Resolution of a scenario against a cluster: the targets of its faults and the endpoints of its probes.

The functions are pure and deterministic. Among several candidates, the first by name is chosen.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TypeVar
from urllib.parse import urlsplit

from drkit.cluster.views.network import ServiceView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.common.errors import PreflightFailed
from drkit.common.text_format import join_host_port
from drkit.drill.probes.database import DATABASE
from drkit.drill.resolved_scenario import VIA_AFFECTED, Drill, Injection, Probe
from drkit.drill.scenario_model import (
    EACH_SERVER,
    FAULT_KINDS,
    PEERS,
    SERVERS,
    DnsProbeSpec,
    FaultSpec,
    HttpProbeSpec,
    KubeApiProbeSpec,
    NodeSelector,
    PodSelector,
    ProbeSpec,
    Scenario,
    SqlReadProbeSpec,
    SqlWriteProbeSpec,
    TcpProbeSpec,
    validate_url,
)
from drkit.drill.snapshot import ClusterSnapshot, find_postgres, find_primary

Item = TypeVar("Item")
Resolved = TypeVar("Resolved")


_SELECTOR_DESCRIPTIONS = {
    "worker": "a worker (no control plane)",
    "worker-with-primary": "a worker with the PostgreSQL primary",
    "with-primary": "the one with the PostgreSQL primary",
    "control-plane": "a server (control plane)",
    "etcd": "a server with an etcd member",
    "any": "in the cluster",
}
_DNS_LABELS = {"k8s-app": "kube-dns"}
_DNS_PORT = 53
_MIN_SERVERS_FOR_FAILOVER = 2


def resolve_scenario(name: str, scenario: Scenario, snapshot: ClusterSnapshot) -> Drill:
    """Return the drill that a scenario describes for this cluster.

    Raises:
        PreflightFailed: targets or endpoints are missing. The message lists all of them, one per line.
    """
    problems: list[PreflightFailed] = []
    injections = _resolve_all(
        enumerate(scenario.faults), lambda numbered: _resolve_fault(*numbered, snapshot), problems
    )
    affected_nodes = frozenset(
        injection.target for injection in injections if FAULT_KINDS[injection.fault].target_type == "node"
    )
    resolved_probes = _resolve_all(
        scenario.probes, lambda spec: resolve_probes(spec, snapshot, affected_nodes), problems
    )
    if problems:
        hints = list(dict.fromkeys(problem.hint for problem in problems if problem.hint))
        raise PreflightFailed("\n".join(f"{name}: {problem.message}" for problem in problems), "; ".join(hints))
    return Drill(
        scenario=name,
        title=scenario.title,
        steady_seconds=scenario.steady.seconds,
        probes=with_unique_names(resolved_probes),
        injections=tuple(injections),
        needed=scenario.needed,
        settle_seconds=scenario.settle,
        expect=tuple(scenario.expect),
        invariants=tuple(scenario.invariants),
        during=scenario.during or "",
        disposable_only=scenario.disposable_only,
    )


def _resolve_all(
    items: Iterable[Item], resolve: Callable[[Item], Sequence[Resolved]], problems: list[PreflightFailed]
) -> list[Resolved]:
    """Resolve every item, appending failures to ``problems``."""
    resolved: list[Resolved] = []
    for item in items:
        try:
            resolved.extend(resolve(item))
        except PreflightFailed as error:
            problems.append(error)
    return resolved


def _resolve_fault(number: int, fault: FaultSpec, snapshot: ClusterSnapshot) -> list[Injection]:
    label = f"faults.{number} ({fault.fault})"
    selector = fault.on
    if isinstance(selector, NodeSelector):
        nodes = _select_nodes(label, fault, selector, snapshot)
        targets = [(node.name, _discover_options(label, fault, node, snapshot)) for node in nodes]
    else:
        targets = [(str(pod.ref), {}) for pod in _select_pods(label, selector, snapshot)]
    gap = 0.0 if selector.which == "all" else fault.duration + fault.after
    options = fault.options.model_dump()
    return [
        Injection(
            fault=fault.fault,
            target=target,
            after=gap if index else fault.after,
            duration=fault.duration,
            options={**options, **discovered},
        )
        for index, (target, discovered) in enumerate(targets)
    ]


def _select_nodes(label: str, fault: FaultSpec, selector: NodeSelector, snapshot: ClusterSnapshot) -> list[NodeView]:
    matching = _matching_nodes(label, selector, snapshot)
    if len(matching) < selector.of_at_least:
        raise PreflightFailed(
            f"{label}: expected at least {selector.of_at_least} nodes "
            f"that are {_SELECTOR_DESCRIPTIONS[selector.node]}; "
            f"there {_describe_count(matching)}",
            "this scenario is for larger clusters; `drkit drill list` shows the others",
        )
    if selector.node == "etcd" and snapshot.external_etcd and fault.fault not in {"kill-process", "restart-service"}:
        raise PreflightFailed(f"{label}: the hosts of an external etcd take only kill-process and restart-service")
    named = [node for node in matching if selector.name in {None, node.name}]
    reasons = {node.name: _ineligibility_reason(fault, node, snapshot) for node in named}
    eligible = [node for node in named if not reasons[node.name]]
    if not eligible:
        name_filter = f" called {selector.name}" if selector.name else ""
        details = ", ".join(f"{name} {reason}" for name, reason in reasons.items())
        raise PreflightFailed(
            f"{label}: no node that is {_SELECTOR_DESCRIPTIONS[selector.node]}{name_filter} can be targeted; "
            f"{details or f'there {_describe_count(matching)}'}",
            "`kubectl get nodes` shows their roles and whether they are ready",
        )
    return eligible if selector.which == "each" else eligible[:1]


def _describe_count(nodes: Sequence[NodeView]) -> str:
    match nodes:
        case []:
            return "is none"
        case [only]:
            return f"is one: {only.name}"
        case _:
            return f"are {len(nodes)}: {', '.join(node.name for node in nodes)}"


def _matching_nodes(label: str, selector: NodeSelector, snapshot: ClusterSnapshot) -> list[NodeView]:
    """Return the nodes that match the selector, preferred ones first, whether eligible or not."""
    by_name = _sorted_nodes(snapshot)
    servers = [node for node in by_name if node.is_server]
    workers = [node for node in by_name if not node.is_server]
    match selector.node:
        case "worker":
            primaries = {pod.node for pod in map(snapshot.primary_pod, snapshot.databases) if pod}
            return sorted(workers, key=lambda node: node.name in primaries)
        case "worker-with-primary" | "with-primary":
            pod = find_primary(label, selector.cluster, snapshot)
            if selector.node == "worker-with-primary" and pod.node in {node.name for node in servers}:
                raise PreflightFailed(
                    f"{label}: expected the PostgreSQL primary on a worker; {pod.ref} runs on {pod.node}, a server",
                    "`on: {node: with-primary}` selects the primary's node regardless of its role",
                )
            return [node for node in by_name if node.name == pod.node]
        case "control-plane":
            return servers
        case "etcd":
            return sorted(snapshot.etcd_members, key=lambda node: node.name)
        case "any":
            return [*servers, *workers]


def _sorted_nodes(snapshot: ClusterSnapshot) -> list[NodeView]:
    return sorted(snapshot.nodes, key=lambda node: node.name)


def _ineligibility_reason(fault: FaultSpec, node: NodeView, snapshot: ClusterSnapshot) -> str:
    if not node.ready:
        return "is not ready"
    match fault.fault:
        case "detach" if snapshot.targets is None:
            return "is not behind a known load balancer"
        case "detach" if node.name not in (snapshot.targets or ()):
            return "is not a target of the load balancer"
        case "isolate-from-api" | "block-client" if node.is_server:
            return "serves the API itself"
        case "cordon" | "drain" if node.cordoned:
            return "is already cordoned"
        case _:
            return ""


def _discover_options(label: str, fault: FaultSpec, node: NodeView, snapshot: ClusterSnapshot) -> dict[str, object]:
    """Return the fault options that come from the cluster; see ``drkit.drill.scenario_model``."""
    options: dict[str, object] = {}
    for key in FAULT_KINDS[fault.fault].discovered:
        if key == PEERS:
            others = [peer for peer in _sorted_nodes(snapshot) if peer.name != node.name]
            options[key] = [address for peer in others for address in (*peer.ips, *peer.pod_ranges)]
        elif key == SERVERS:
            options[key] = _all_api_endpoints(snapshot)
        elif key == EACH_SERVER:
            options[key] = _api_endpoints_by_server(snapshot)
        if not options[key]:
            raise PreflightFailed(
                f"{label}: {node.name} has no {'other node' if key == PEERS else 'API server'} to be isolated from"
            )
    return options


def _all_api_endpoints(snapshot: ClusterSnapshot) -> list[str]:
    """Return the API endpoints on all server addresses, since an agent may have joined through any."""
    others = {endpoint for endpoints in _api_endpoints_by_server(snapshot) for endpoint in endpoints}
    return [*snapshot.api, *sorted(others - {*snapshot.api})]


def _api_endpoints_by_server(snapshot: ClusterSnapshot) -> list[list[str]]:
    ports = sorted({int(endpoint.rpartition(":")[2]) for endpoint in snapshot.api})
    servers = [node for node in _sorted_nodes(snapshot) if node.is_server]
    return [[join_host_port(address, port) for address in node.ips for port in ports] for node in servers]


def _select_pods(label: str, selector: PodSelector, snapshot: ClusterSnapshot) -> list[PodView]:
    matching = [
        pod
        for pod in _candidate_pods(label, selector, snapshot)
        if selector.namespace in {None, pod.namespace} and selector.labels.items() <= pod.labels.items()
        if not (pod.has_ended or pod.terminating)
    ]
    ready = [pod for pod in matching if pod.ready]
    if len(ready) < selector.of_at_least:
        details = ", ".join(f"{pod.ref} {'is' if pod.ready else 'is not'} ready" for pod in matching)
        raise PreflightFailed(
            f"{label}: expected at least {selector.of_at_least} ready pod{'s' * (selector.of_at_least > 1)}: "
            f"{_describe_selector(selector)}; {details or 'there is none'}",
            "`kubectl get pods --all-namespaces --show-labels` lists the pods",
        )
    return ready[:1] if selector.which == "first" else ready


def _describe_selector(selector: PodSelector) -> str:
    labels = ",".join(f"{key}={value}" for key, value in sorted(selector.labels.items()))
    words = [selector.pod, labels and f"labelled {labels}", selector.namespace and f"in {selector.namespace}"]
    return " ".join(word for word in words if word)


def _candidate_pods(label: str, selector: PodSelector, snapshot: ClusterSnapshot) -> list[PodView]:
    if selector.pod == "coredns":
        system = (pod for pod in snapshot.pods if pod.namespace == "kube-system")
        return [pod for pod in system if _DNS_LABELS.items() <= pod.labels.items()]
    if selector.pod == "any":
        return list(snapshot.pods)
    if selector.pod == "primary":
        return [find_primary(label, selector.cluster, snapshot)]
    cluster = find_postgres(label, selector.cluster, snapshot)
    if selector.pod == "pooler":
        return [pod for pooler in snapshot.poolers_of(cluster) for pod in snapshot.pods_of(pooler)]
    return [pod for pod in snapshot.pods_of(cluster) if pod.name != cluster.primary]


def resolve_probes(spec: ProbeSpec, snapshot: ClusterSnapshot, affected_nodes: Collection[str]) -> list[Probe]:
    """Return one probe for each endpoint that a probe specification selects.

    The resolved ``options`` depend on the kind:

    - ``http``: ``url``, and optionally ``address`` (host:port) to override name resolution.
    - ``tcp``: ``address``, and those of ``expect``, ``send``, ``proxy_protocol``, ``tls`` and ``is_health`` that apply.
    - ``sql-read``, ``sql-write``: ``cluster`` and ``service`` (namespace/name), ``address`` (the Service's host:port),
      ``database``, and ``via`` (``unaffected`` or ``affected``: the node to tunnel through).
    - ``kube-api``: ``server``, such as ``https://10.0.0.2:6443``, and optionally ``via`` to force a tunnel.
    - ``dns``: ``service``, ``address`` and ``host`` (the name to look up).

    Raises:
        PreflightFailed: the cluster has no matching endpoint.
    """
    match spec:
        case HttpProbeSpec():
            return [*_http_probes(spec, snapshot), *_tcp_health_probes(spec, snapshot)]
        case TcpProbeSpec():
            return [_tcp_probe(spec)]
        case SqlReadProbeSpec() | SqlWriteProbeSpec():
            return [_sql_probe(spec, snapshot)]
        case KubeApiProbeSpec():
            return _kube_api_probes(spec, snapshot, affected_nodes)
        case DnsProbeSpec():
            return [_dns_probe(spec, snapshot)]
        case _:
            raise TypeError(f"no probe of kind {spec.kind}")


def with_unique_names(resolved: Iterable[Probe]) -> tuple[Probe, ...]:
    """Return the probes with a number appended to duplicate names."""
    all_probes = tuple(resolved)
    totals = Counter(probe.name for probe in all_probes)
    seen: Counter[str] = Counter()
    named = []
    for probe in all_probes:
        seen[probe.name] += 1
        named.append(probe if totals[probe.name] == 1 else probe.replace(name=f"{probe.name} #{seen[probe.name]}"))
    return tuple(named)


def _build_probe(
    spec: ProbeSpec, label: str, endpoint: str, options: Mapping[str, str], *, several: bool = False
) -> Probe:
    prefix = "page" if spec.kind == "http" else spec.kind
    name = f"{spec.name or prefix}/{label}" if several or not spec.name else spec.name
    return Probe(
        name=name,
        kind=spec.kind,
        where=endpoint,
        every=spec.every,
        timeout=spec.timeout,
        window=spec.window,
        session=spec.session,
        options=dict(options),
    )


def _http_probes(spec: HttpProbeSpec, snapshot: ClusterSnapshot) -> list[Probe]:
    urls = [spec.url] if spec.url else list(snapshot.health)
    if not urls and not snapshot.tcp_health:
        raise PreflightFailed(
            "probe http: no URL configured",
            'add `health: [{url: "https://docfast.example/health"}]` to drkit.yaml, or set the probe\'s `url:`',
        )
    hosts = Counter(urlsplit(url).netloc for url in urls)
    resolved = []
    for url in urls:
        try:
            validate_url(url)
        except ValueError as error:
            raise PreflightFailed(f"probe http: invalid URL under health: {error}", "fix it in drkit.yaml") from None
        parts = urlsplit(url)
        short = parts.netloc if hosts[parts.netloc] == 1 else f"{parts.netloc}{parts.path}"
        options = {"url": url, **({"address": spec.address} if spec.address else {})}
        endpoint = f"{url} at {spec.address}" if spec.address else url
        resolved.append(_build_probe(spec, short, endpoint, options, several=len(urls) > 1))
    return resolved


def _tcp_probe(spec: TcpProbeSpec, **extra: str) -> Probe:
    settings = spec.model_dump(include={"address", "expect", "send", "proxy_protocol", "tls"})
    options = {key: str(value) for key, value in settings.items() if value}
    return _build_probe(spec, spec.address, spec.address, options | extra)


def _tcp_health_probes(spec: HttpProbeSpec, snapshot: ClusterSnapshot) -> list[Probe]:
    """Give the TCP services under ``health:`` the timing of the pages. They get no session: servers end idle ones."""
    timing = {"every": spec.every, "timeout": spec.timeout, "window": spec.window}
    checks = () if spec.url else snapshot.tcp_health
    return [_tcp_probe(TcpProbeSpec.of_health(check).model_copy(update=timing), is_health="True") for check in checks]


def _sql_probe(spec: SqlReadProbeSpec | SqlWriteProbeSpec, snapshot: ClusterSnapshot) -> Probe:
    label = f"probe {spec.kind}"
    cluster = find_postgres(label, spec.cluster, snapshot)
    poolers = [pooler for pooler in snapshot.poolers_of(cluster) if pooler.role == "rw"]
    if spec.through == "pooler" and not poolers:
        raise PreflightFailed(f"{label}: {cluster.ref} has no pooler of type rw", "remove `through: pooler`")
    if poolers and spec.through in {None, "pooler"}:
        ref = poolers[0].ref
    else:
        ref = cluster.service("ro" if spec.through == "replicas" else "rw")
    service = snapshot.service(ref)
    if service is None or not service.cluster_ports:
        raise PreflightFailed(f"{label}: there is no service {ref}", f"kubectl get services -n {cluster.namespace}")
    options = {
        "cluster": str(cluster.ref),
        "service": str(service.ref),
        "address": join_host_port(service.cluster_ip, service.cluster_ports[0]),
        "database": DATABASE,
        "via": spec.via,
    }
    return _build_probe(spec, ref.name, f"{ref}:{service.cluster_ports[0]}/{DATABASE}", options)


def _kube_api_probes(spec: KubeApiProbeSpec, snapshot: ClusterSnapshot, affected_nodes: Collection[str]) -> list[Probe]:
    if spec.at == "client":
        return [_agent_proxy_probe(spec, snapshot, affected_nodes)]
    if spec.at == "kubeconfig":
        servers = snapshot.default_api
    elif spec.at == "each":
        servers = [f"https://{endpoint}" for endpoint in snapshot.api]
    else:
        affected = {address for node in snapshot.nodes if node.name in affected_nodes for address in node.ips}
        servers = [f"https://{endpoint}" for endpoint in snapshot.api if _host(endpoint) not in affected]
    if not servers:
        raise PreflightFailed(
            f"probe kube-api: there is no server to probe ({spec.at})",
            "`at: unaffected` needs a server that no fault of the scenario affects" if spec.at == "unaffected" else "",
        )
    return [
        _build_probe(spec, urlsplit(server).netloc, f"{server}/readyz", {"server": server}, several=len(servers) > 1)
        for server in servers
    ]


def _agent_proxy_probe(spec: KubeApiProbeSpec, snapshot: ClusterSnapshot, affected_nodes: Collection[str]) -> Probe:
    """Return a probe through the affected worker's local API proxy. Servers have no such proxy."""
    clients = [node for node in snapshot.nodes if node.name in affected_nodes and not node.is_server]
    if len(clients) != 1 or len(affected_nodes) != 1:
        raise PreflightFailed("probe kube-api: `at: client` needs a scenario that targets one node, a worker")
    if len(snapshot.api) < _MIN_SERVERS_FOR_FAILOVER:
        raise PreflightFailed(
            "probe kube-api (client): a worker's proxy needs several servers to fail over; there is one",
            "this scenario is for larger clusters; `drkit drill list` shows the others",
        )
    server = f"https://{join_host_port('127.0.0.1', clients[0].client_port)}"
    return _build_probe(
        spec, f"by {clients[0].name}", f"{server}/readyz on {clients[0].name}", {"server": server, "via": VIA_AFFECTED}
    )


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _dns_probe(spec: DnsProbeSpec, snapshot: ClusterSnapshot) -> Probe:
    service = next(filter(_is_dns, snapshot.services), None)
    if service is None:
        raise PreflightFailed(
            "probe dns: there is no DNS service: kube-system, label k8s-app=kube-dns, port 53",
            "`kubectl get services -n kube-system --show-labels` lists the services",
        )
    options = {"service": str(service.ref), "address": join_host_port(service.cluster_ip, _DNS_PORT), "host": spec.host}
    return _build_probe(spec, spec.host.rstrip("."), f"{spec.host} at {options['address']}", options)


def _is_dns(service: ServiceView) -> bool:
    has_labels = _DNS_LABELS.items() <= service.labels.items()
    return service.namespace == "kube-system" and has_labels and _DNS_PORT in service.cluster_ports
