"""Resolution of a scenario against a cluster: the targets of its faults and the endpoints of its probes.

A scenario names roles, such as "a worker" or "the pooler". The resulting ``Drill`` names nodes, pods and addresses.
The functions read only a snapshot, and are deterministic: among several candidates, the first by name is chosen.

A ``label`` starts each error message, and locates the cause in the scenario's file: ``faults.0 (power-off)``.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from urllib.parse import urlsplit

from drkit.availability.drill.probes.database import DATABASE
from drkit.availability.drill.refusals import UnresolvedScenario
from drkit.availability.drill.resolved_scenario import VIA_AFFECTED, Drill, Injection, Probe, ProbeOptions
from drkit.availability.drill.scenario_model import (
    FAULT_KINDS,
    NODE,
    ApiEndpoints,
    ApiEndpointsByServer,
    DnsProbeSpec,
    FaultSpec,
    HttpProbeSpec,
    KubeApiProbeSpec,
    NodeSelector,
    Peers,
    PodSelector,
    ProbeSpec,
    Scenario,
    SqlReadProbeSpec,
    SqlWriteProbeSpec,
    TcpProbeSpec,
    validate_url,
)
from drkit.availability.drill.snapshot import ClusterSnapshot, find_postgres, find_primary
from drkit.cluster.views.network import ServiceView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.common.errors import PreflightFailed
from drkit.common.text_format import join_host_port
from drkit.common.values import Value

_log = logging.getLogger(__name__)

_SELECTOR_DESCRIPTIONS = {
    "worker": "a worker (no control plane)",
    "worker-with-primary": "a worker with the PostgreSQL primary",
    "with-primary": "the one with the PostgreSQL primary",
    "control-plane": "a control plane node",
    "etcd": "a node with an etcd member",
    "any": "in the cluster",
}
_DNS_LABELS = {"k8s-app": "kube-dns"}
_DNS_PORT = 53
_MIN_SERVERS_FOR_FAILOVER = 2


def resolve_scenario(name: str, scenario: Scenario, snapshot: ClusterSnapshot) -> Drill:
    """Return the drill that a scenario describes for this cluster.

    Raises:
        UnresolvedScenario: targets or endpoints are missing. The message lists all of them, one per line.
    """
    problems: list[PreflightFailed] = []

    injections: list[Injection] = []
    for number, fault in enumerate(scenario.faults):
        try:
            injections += _resolve_fault(number, fault, snapshot)
        except PreflightFailed as error:
            problems.append(error)

    affected_nodes = {injection.target for injection in injections if FAULT_KINDS[injection.fault].target_type == NODE}
    probes: list[Probe] = []
    for spec in scenario.probes:
        try:
            probes += resolve_probes(spec, snapshot, affected_nodes)
        except PreflightFailed as error:
            problems.append(error)

    if problems:
        reasons = [problem.message for problem in problems]
        distinct_hints = dict.fromkeys(problem.hint for problem in problems if problem.hint)
        raise UnresolvedScenario(name, reasons, hint="; ".join(distinct_hints))

    return Drill(
        scenario=name,
        title=scenario.title,
        steady_seconds=scenario.steady.seconds,
        probes=with_unique_names(probes),
        injections=tuple(injections),
        needed=scenario.needed,
        settle_seconds=scenario.settle,
        expect=tuple(scenario.expect),
        invariants=tuple(scenario.invariants),
        during=scenario.during or "",
        disposable_only=scenario.disposable_only,
    )


def _resolve_fault(number: int, fault: FaultSpec, snapshot: ClusterSnapshot) -> list[Injection]:
    """Return one injection for each node or pod that the fault selects."""
    label = f"faults.{number} ({fault.fault})"
    selector = fault.on
    if isinstance(selector, NodeSelector):
        nodes = _select_nodes(label, fault, selector, snapshot)
        targets = [(node.name, _discover_options(label, fault, node, snapshot)) for node in nodes]
    else:
        targets = [(str(pod.ref), {}) for pod in _select_pods(label, selector, snapshot)]

    # An injection is timed from the start of the previous one. With `which: all`, the targets are hit at once.
    # With `which: each`, they take turns, so each also waits for the duration of the one before it.
    seconds_between_targets = 0.0 if selector.which == "all" else fault.duration + fault.after
    options = fault.options.model_dump()

    return [
        Injection(
            fault=fault.fault,
            target=target,
            after=fault.after if index == 0 else seconds_between_targets,
            duration=fault.duration,
            options={**options, **discovered_options},
        )
        for index, (target, discovered_options) in enumerate(targets)
    ]


def _select_nodes(label: str, fault: FaultSpec, selector: NodeSelector, snapshot: ClusterSnapshot) -> list[NodeView]:
    role = _SELECTOR_DESCRIPTIONS[selector.node]
    matching = _matching_nodes(label, selector, snapshot)
    if len(matching) < selector.of_at_least:
        raise PreflightFailed(
            f"{label}: expected at least {selector.of_at_least} nodes that are {role}; {_describe_count(matching)}",
            "this scenario is for larger clusters; `drkit drill list` shows the others",
        )

    if selector.node == "etcd" and snapshot.external_etcd and not FAULT_KINDS[fault.fault].fits_external_etcd:
        fitting = " and ".join(name for name, kind in FAULT_KINDS.items() if kind.fits_external_etcd)
        raise PreflightFailed(f"{label}: the machines of an external etcd take only {fitting}")

    candidates = [node for node in matching if selector.name is None or node.name == selector.name]
    eligible: list[NodeView] = []
    rejections: list[str] = []
    for node in candidates:
        if reason := _ineligibility_reason(fault, node, snapshot):
            _log.info("%s: not targeting %s: it %s", label, node.name, reason)
            rejections.append(f"{node.name} {reason}")
        else:
            eligible.append(node)

    if not eligible:
        name_filter = f" called {selector.name}" if selector.name else ""
        details = ", ".join(rejections) or _describe_count(matching)
        raise PreflightFailed(
            f"{label}: no node that is {role}{name_filter} can be targeted; {details}",
            "`kubectl get nodes` shows their roles and whether they are ready",
        )

    if selector.which == "each":
        return eligible

    _log.info("%s: targeting %s, the first eligible node that is %s", label, eligible[0].name, role)
    return [eligible[0]]


def _describe_count(nodes: Sequence[NodeView]) -> str:
    match nodes:
        case []:
            return "there is none"
        case [only]:
            return f"there is one: {only.name}"
        case _:
            return f"there are {len(nodes)}: {', '.join(node.name for node in nodes)}"


def _matching_nodes(label: str, selector: NodeSelector, snapshot: ClusterSnapshot) -> list[NodeView]:
    """Return the nodes that have the selector's role, preferred ones first, whether eligible or not."""
    nodes = _sorted_nodes(snapshot)
    k3s_servers = [node for node in nodes if node.is_server]
    workers = [node for node in nodes if not node.is_server]

    match selector.node:
        case "worker":
            # Workers without a PostgreSQL primary come first.
            primary_nodes = {pod.node for pod in map(snapshot.primary_pod, snapshot.databases) if pod}
            return sorted(workers, key=lambda node: node.name in primary_nodes)

        case "worker-with-primary" | "with-primary":
            pod = find_primary(label, selector.cluster, snapshot)
            is_on_k3s_server = any(node.name == pod.node for node in k3s_servers)
            if selector.node == "worker-with-primary" and is_on_k3s_server:
                raise PreflightFailed(
                    f"{label}: expected the PostgreSQL primary on a worker; {pod.ref} runs on {pod.node},"
                    " a control plane node",
                    "`on: {node: with-primary}` selects the primary's node regardless of its role",
                )
            return [node for node in nodes if node.name == pod.node]

        case "control-plane":
            return k3s_servers

        case "etcd":
            return sorted(snapshot.etcd_members, key=lambda node: node.name)

        case "any":
            return [*k3s_servers, *workers]


def _sorted_nodes(snapshot: ClusterSnapshot) -> list[NodeView]:
    return sorted(snapshot.nodes, key=lambda node: node.name)


def _ineligibility_reason(fault: FaultSpec, node: NodeView, snapshot: ClusterSnapshot) -> str:
    """Return why the fault cannot target a node, worded to follow its name, or an empty string."""
    if not node.ready:
        return "is not ready"

    kind = FAULT_KINDS[fault.fault]
    if kind.needs_balancer and snapshot.targets is None:
        return "is not behind a known load balancer"
    if kind.needs_balancer and node.name not in (snapshot.targets or ()):
        return "is not a target of the load balancer"
    if kind.needs_remote_api and node.is_server:
        return "serves the API itself"
    if kind.cordons and node.cordoned:
        return "is already cordoned"
    return ""


def _discover_options(label: str, fault: FaultSpec, node: NodeView, snapshot: ClusterSnapshot) -> dict[str, object]:
    """Return the fault options that come from the cluster."""
    model = FAULT_KINDS[fault.fault].discovered
    if model is None:
        return {}

    discovered: Value
    if model is Peers:
        peers = [peer for peer in _sorted_nodes(snapshot) if peer.name != node.name]
        discovered = Peers(peers=[address for peer in peers for address in (*peer.ips, *peer.pod_ranges)])
    elif model is ApiEndpoints:
        discovered = ApiEndpoints(servers=_all_api_endpoints(snapshot))
    else:
        discovered = ApiEndpointsByServer(each_server=_api_endpoints_by_server(snapshot))

    options = discovered.model_dump()
    if not all(options.values()):
        missing = "other node" if model is Peers else "API server"
        raise PreflightFailed(f"{label}: {node.name} has no {missing} to be isolated from")

    return options


def _all_api_endpoints(snapshot: ClusterSnapshot) -> list[str]:
    """Return the API endpoints on all addresses of the k3s servers, since an agent may have joined through any."""
    published = snapshot.api
    on_any_address = {endpoint for endpoints in _api_endpoints_by_server(snapshot) for endpoint in endpoints}
    return [*published, *sorted(on_any_address - set(published))]


def _api_endpoints_by_server(snapshot: ClusterSnapshot) -> list[list[str]]:
    ports = sorted({_port_of(endpoint) for endpoint in snapshot.api})

    endpoints: list[list[str]] = []
    for node in _sorted_nodes(snapshot):
        if node.is_server:
            endpoints.append([join_host_port(address, port) for address in node.ips for port in ports])

    return endpoints


def _host_of(endpoint: str) -> str:
    host, _, _ = endpoint.rpartition(":")
    return host.strip("[]")


def _port_of(endpoint: str) -> int:
    _, _, port = endpoint.rpartition(":")
    return int(port)


def _select_pods(label: str, selector: PodSelector, snapshot: ClusterSnapshot) -> list[PodView]:
    matching = [pod for pod in _candidate_pods(label, selector, snapshot) if _is_selected(pod, selector)]
    ready = [pod for pod in matching if pod.ready]

    if len(ready) < selector.of_at_least:
        noun = "pods" if selector.of_at_least > 1 else "pod"
        states = [f"{pod.ref} is ready" if pod.ready else f"{pod.ref} is not ready" for pod in matching]
        details = ", ".join(states) or "there is none"
        raise PreflightFailed(
            f"{label}: expected at least {selector.of_at_least} ready {noun}: "
            f"{_describe_selector(selector)}; {details}",
            "`kubectl get pods --all-namespaces --show-labels` lists the pods",
        )

    return ready[:1] if selector.which == "first" else ready


def _candidate_pods(label: str, selector: PodSelector, snapshot: ClusterSnapshot) -> list[PodView]:
    """Return the pods that have the selector's role."""
    if selector.pod == "coredns":
        return [pod for pod in snapshot.pods if pod.namespace == "kube-system" and _has_labels(pod, _DNS_LABELS)]
    if selector.pod == "any":
        return list(snapshot.pods)
    if selector.pod == "primary":
        return [find_primary(label, selector.cluster, snapshot)]

    cluster = find_postgres(label, selector.cluster, snapshot)
    if selector.pod == "pooler":
        return [pod for pooler in snapshot.poolers_of(cluster) for pod in snapshot.pods_of(pooler)]

    replicas = [pod for pod in snapshot.pods_of(cluster) if pod.name != cluster.primary]
    return replicas


def _is_selected(pod: PodView, selector: PodSelector) -> bool:
    if pod.has_ended or pod.terminating:
        return False

    is_in_namespace = selector.namespace is None or pod.namespace == selector.namespace
    return is_in_namespace and _has_labels(pod, selector.labels)


def _has_labels(view: PodView | ServiceView, labels: Mapping[str, str]) -> bool:
    return labels.items() <= view.labels.items()


def _describe_selector(selector: PodSelector) -> str:
    """Return a text such as ``any labelled app=web in shop``."""
    words: list[str] = [selector.pod]
    if selector.labels:
        labels = ",".join(f"{key}={value}" for key, value in sorted(selector.labels.items()))
        words.append(f"labelled {labels}")
    if selector.namespace:
        words.append(f"in {selector.namespace}")

    return " ".join(words)


def resolve_probes(spec: ProbeSpec, snapshot: ClusterSnapshot, affected_nodes: Collection[str]) -> list[Probe]:
    """Return one probe for each endpoint that a probe specification selects.

    Args:
        affected_nodes: the names of the nodes that the drill's faults target.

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
    """Return the probes, and number those that share a name: ``page/shop #1``, ``page/shop #2``."""
    probes = tuple(resolved)
    totals = Counter(probe.name for probe in probes)

    numbers: Counter[str] = Counter()
    unique: list[Probe] = []
    for probe in probes:
        if totals[probe.name] == 1:
            unique.append(probe)
        else:
            numbers[probe.name] += 1
            unique.append(probe.replace(name=f"{probe.name} #{numbers[probe.name]}"))

    return tuple(unique)


def _build_probe(
    spec: ProbeSpec, options: ProbeOptions, *, suffix: str, where: str, is_one_of_several: bool = False
) -> Probe:
    """Return a probe with the timing of its specification.

    Args:
        suffix: identifies the endpoint in a generated name, as in ``page/shop.example``.
        where: the endpoint as shown in reports.
        is_one_of_several: whether the specification yields other probes too, so that its own name is not unique.
    """
    if not spec.name:
        prefix = "page" if spec.kind == "http" else spec.kind
        name = f"{prefix}/{suffix}"
    elif is_one_of_several:
        name = f"{spec.name}/{suffix}"
    else:
        name = spec.name

    return Probe(
        name=name,
        kind=spec.kind,
        where=where,
        every=spec.every,
        timeout=spec.timeout,
        window=spec.window,
        session=spec.session,
        options=options,
    )


def _http_probes(spec: HttpProbeSpec, snapshot: ClusterSnapshot) -> list[Probe]:
    urls = [spec.url] if spec.url else list(snapshot.health)
    if not urls and not snapshot.tcp_health:
        raise PreflightFailed(
            "probe http: no URL is configured, and no front page of the cluster works",
            'add `health: [{url: "https://docfast.example/health"}]` to drkit.yaml, or set the probe\'s `url:`',
        )

    urls_per_host = Counter(urlsplit(url).netloc for url in urls)
    probes: list[Probe] = []
    for url in urls:
        try:
            validate_url(url)
        except ValueError as error:
            raise PreflightFailed(f"probe http: invalid URL under health: {error}", "fix it in drkit.yaml") from None

        parts = urlsplit(url)
        suffix = parts.netloc
        if urls_per_host[parts.netloc] > 1:
            suffix += parts.path

        options = ProbeOptions(url=url, address=spec.address or "")
        where = f"{url} at {spec.address}" if spec.address else url
        probes.append(_build_probe(spec, options, suffix=suffix, where=where, is_one_of_several=len(urls) > 1))

    return probes


def _tcp_health_probes(spec: HttpProbeSpec, snapshot: ClusterSnapshot) -> list[Probe]:
    """Return probes for the TCP services under ``health:``, which an HTTP probe without a URL covers too.

    They take over its timing, but use no long-lived connection, because such services close idle connections.
    """
    if spec.url:
        return []

    timing = {"every": spec.every, "timeout": spec.timeout, "window": spec.window}
    tcp_specs = (TcpProbeSpec.of_health(check).model_copy(update=timing) for check in snapshot.tcp_health)
    return [_tcp_probe(tcp_spec, is_health=True) for tcp_spec in tcp_specs]


def _tcp_probe(spec: TcpProbeSpec, *, is_health: bool = False) -> Probe:
    options = ProbeOptions(
        address=spec.address,
        expect=spec.expect,
        send=spec.send,
        proxy_protocol=spec.proxy_protocol,
        tls=spec.tls or "",
        is_health=is_health,
    )
    return _build_probe(spec, options, suffix=spec.address, where=spec.address)


def _sql_probe(spec: SqlReadProbeSpec | SqlWriteProbeSpec, snapshot: ClusterSnapshot) -> Probe:
    label = f"probe {spec.kind}"
    cluster = find_postgres(label, spec.cluster, snapshot)

    poolers = [pooler for pooler in snapshot.poolers_of(cluster) if pooler.role == "rw"]
    if spec.through == "pooler" and not poolers:
        raise PreflightFailed(f"{label}: {cluster.ref} has no pooler of type rw", "remove `through: pooler`")

    if poolers and spec.through in {None, "pooler"}:
        ref = poolers[0].ref  # a pooler's Service has the pooler's name
    elif spec.through == "replicas":
        ref = cluster.service("ro")
    else:
        ref = cluster.service("rw")

    service = snapshot.service(ref)
    if service is None or not service.cluster_ports:
        raise PreflightFailed(f"{label}: there is no service {ref}", f"kubectl get services -n {cluster.namespace}")

    port = service.cluster_ports[0]
    options = ProbeOptions(
        cluster=cluster.ref,
        service=service.ref,
        address=join_host_port(service.cluster_ip, port),
        database=DATABASE,
        via=spec.via,
    )
    return _build_probe(spec, options, suffix=ref.name, where=f"{ref}:{port}/{DATABASE}")


def _kube_api_probes(spec: KubeApiProbeSpec, snapshot: ClusterSnapshot, affected_nodes: Collection[str]) -> list[Probe]:
    if spec.at == "client":
        return [_agent_proxy_probe(spec, snapshot, affected_nodes)]

    hint = ""
    if spec.at == "kubeconfig":
        urls = snapshot.default_api
    elif spec.at == "each":
        urls = [f"https://{endpoint}" for endpoint in snapshot.api]
    else:
        affected = [node for node in snapshot.nodes if node.name in affected_nodes]
        affected_addresses = {address for node in affected for address in node.ips}
        urls = [f"https://{endpoint}" for endpoint in snapshot.api if _host_of(endpoint) not in affected_addresses]
        hint = "`at: unaffected` needs a k3s server that no fault of the scenario affects"

    if not urls:
        raise PreflightFailed(f"probe kube-api: there is no API server to probe ({spec.at})", hint)

    return [
        _build_probe(
            spec,
            ProbeOptions(server=url),
            suffix=urlsplit(url).netloc,
            where=f"{url}/readyz",
            is_one_of_several=len(urls) > 1,
        )
        for url in urls
    ]


def _agent_proxy_probe(spec: KubeApiProbeSpec, snapshot: ClusterSnapshot, affected_nodes: Collection[str]) -> Probe:
    """Return a probe through the affected worker's local API proxy. A k3s server has no such proxy."""
    workers = [node for node in snapshot.agents if node.name in affected_nodes]
    if len(workers) != 1 or len(affected_nodes) != 1:
        raise PreflightFailed("probe kube-api: `at: client` needs a scenario that targets one node, a worker")

    if len(snapshot.api) < _MIN_SERVERS_FOR_FAILOVER:
        raise PreflightFailed(
            "probe kube-api (client): a worker's proxy needs several k3s servers to fail over; there is one",
            "this scenario is for larger clusters; `drkit drill list` shows the others",
        )

    worker = workers[0]
    url = f"https://127.0.0.1:{worker.client_port}"
    options = ProbeOptions(server=url, via=VIA_AFFECTED)
    return _build_probe(spec, options, suffix=f"by {worker.name}", where=f"{url}/readyz on {worker.name}")


def _dns_probe(spec: DnsProbeSpec, snapshot: ClusterSnapshot) -> Probe:
    service = next(filter(_is_dns, snapshot.services), None)
    if service is None:
        raise PreflightFailed(
            "probe dns: there is no DNS service: kube-system, label k8s-app=kube-dns, port 53",
            "`kubectl get services -n kube-system --show-labels` lists the services",
        )

    address = join_host_port(service.cluster_ip, _DNS_PORT)
    options = ProbeOptions(service=service.ref, address=address, host=spec.host)
    return _build_probe(spec, options, suffix=spec.host.rstrip("."), where=f"{spec.host} at {address}")


def _is_dns(service: ServiceView) -> bool:
    is_labelled_as_dns = service.namespace == "kube-system" and _has_labels(service, _DNS_LABELS)
    return is_labelled_as_dns and _DNS_PORT in service.cluster_ports
