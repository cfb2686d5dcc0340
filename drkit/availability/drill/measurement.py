"""The measurement during a drill: the probes' routes, the prober process and the cluster watcher.

The *prober* is a child process on this machine that sends the probes' requests. It connects to public endpoints
directly, and to Services inside the cluster through an SSH tunnel to a node. That node should be *unaffected* by the
drill's faults, or the probe would measure the outage of its own tunnel. A probe with ``via: affected`` uses the
targeted node on purpose, to see the cluster as that node does.

``unreachable_services`` tries the tunnels while the drill is planned. ``Measurement`` runs during the drill itself.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from ipaddress import ip_address
from urllib.parse import urlsplit

import dns.message

from drkit.availability.drill import wait_events
from drkit.availability.drill.cluster_watcher import ClusterWatcher
from drkit.availability.drill.probes import prober
from drkit.availability.drill.probes.database import ROLE
from drkit.availability.drill.probes.prober import Address, ProberProcess, TunnelPool
from drkit.availability.drill.probes.prober_config import (
    AnyRequest,
    ConfiguredProbe,
    ControlRequest,
    DnsRequest,
    HttpRequest,
    KubeApiRequest,
    ProbeAddress,
    SqlRequest,
    TcpRequest,
)
from drkit.availability.drill.record import Recorder
from drkit.availability.drill.refusals import TUNNELED_KINDS
from drkit.availability.drill.resolved_scenario import (
    CONTROL,
    DNS,
    HTTP,
    KUBE_API,
    SQL_KINDS,
    TCP,
    VIA_AFFECTED,
    Probe,
    ProbeOptions,
)
from drkit.availability.drill.snapshot import ClusterSnapshot
from drkit.availability.drill.target_cluster import InnerEndpoint
from drkit.cluster.kube.api import KubeApi, WatchableApi
from drkit.cluster.kube.kubeconfig import ApiAccess
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import is_port_open
from drkit.cluster.sql.pod_client import PodClient
from drkit.cluster.views.network import NetworkPolicyView
from drkit.common.errors import ClusterBusy, DrkitError, PreflightFailed, ProberFailed
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.target.providers.base import TargetHealth

_log = logging.getLogger(__name__)

_WATCH_START_SECONDS = 30.0
_DEFAULT_PORTS = {"http": 80, "https": 443}

# The check that a Service is reachable through a tunnel.
_REQUIRED_SUCCESSES = 8
"""One success is not enough: the Service may have picked a pod on the tunnel's own node."""
_CHECK_SECONDS = 10.0
_RESPONSE_SECONDS = 3.0
_PAUSE_SECONDS = 0.2
_POSTGRES_SSL_REQUEST = struct.pack(">II", 8, 80877103)
"""PostgreSQL's SSLRequest message: its length and its request code."""


@dataclass(frozen=True)
class RunMonitor:
    """The conditions for a drill to continue: the prober is running and the lease is held.

    Attributes:
        lease_lost: returns how the Lease that keeps other drkit processes out was lost; empty while it is held.
    """

    prober: ProberProcess
    lease_lost: Callable[[], str]

    def check_alive(self) -> None:
        """Raise ``ProberFailed`` if the prober has exited, or ``ClusterBusy`` if the lease is lost."""
        self.prober.check_alive()

        if reason := self.lease_lost():
            raise ClusterBusy(f"the drill lost the cluster's Lease: {reason}")


@dataclass(frozen=True)
class ProbeContext:
    """The addresses and credentials that probes need to connect.

    Attributes:
        run: the drill's id.
        access: the credentials for the Kubernetes API.
        ingress_address: the host that HTTP probes and TCP health checks connect to; empty for their own host.
        passwords: the probe role's password, by PostgreSQL cluster.
        unaffected_nodes: the nodes to tunnel through, preferred ones first.
        affected_nodes: used instead by probes with ``via: affected``.
        inner_endpoints: see ``DrillCluster``.
    """

    run: str
    access: ApiAccess
    ingress_address: str
    passwords: Mapping[Ref, str]
    unaffected_nodes: Sequence[Node]
    affected_nodes: Sequence[Node] = ()
    inner_endpoints: Mapping[str, Sequence[InnerEndpoint]] | None = None


@dataclass(frozen=True)
class Measurement:
    """The probes and watchers of a drill, started and stopped together.

    Attributes:
        apis: one client per API server.
        targets: returns the load balancer's health checks, if available.
        poll_interval: seconds between calls to ``targets``.
        lease_lost: returns how the lease was lost, or an empty string.
        instances: the PostgreSQL instances whose wait events are recorded, each with its cluster's name.
    """

    probes: Sequence[Probe]
    context: ProbeContext
    apis: Sequence[WatchableApi]
    targets: Callable[[], Iterable[TargetHealth]] | None
    poll_interval: float
    lease_lost: Callable[[], str]
    instances: Sequence[tuple[Ref, PodClient]]

    @contextmanager
    def __call__(self, recorder: Recorder) -> Iterator[RunMonitor]:
        """Probe and watch for the duration of the context.

        Raises:
            ProberFailed: the prober or a watch did not start.
            PreflightFailed: there is no route to a probe's endpoint.
        """
        with ExitStack() as stack:
            watcher = stack.enter_context(ClusterWatcher(recorder, self.apis, self.targets, self.poll_interval))
            stack.enter_context(wait_events.sample_wait_events(recorder, self.instances))

            tunnels = stack.enter_context(TunnelPool())
            configs = connect_probes(self.probes, self.context, tunnels)
            prober_process = stack.enter_context(prober.start_prober(recorder.path, recorder.start, configs, tunnels))

            missing = watcher.wait_for_sync(_WATCH_START_SECONDS)
            if missing:
                raise ProberFailed(f"watches did not start within {_WATCH_START_SECONDS:.0f} s: {', '.join(missing)}")

            yield RunMonitor(prober_process, self.lease_lost)


def connect_probes(probes: Sequence[Probe], context: ProbeContext, tunnels: TunnelPool) -> list[ConfiguredProbe]:
    """Return the connection settings of every probe, opening tunnels as needed.

    Raises:
        PreflightFailed: no node is available for a tunnel.
        NodeUnreachable: a tunnel could not be opened.
    """
    return [ConfiguredProbe(probe, _build_request(probe, context, tunnels)) for probe in probes]


def _build_request(probe: Probe, context: ProbeContext, tunnels: TunnelPool) -> AnyRequest:
    options = probe.options

    if probe.kind == HTTP:
        inner_address = _inner_address(options.url, context, tunnels)
        return HttpRequest(options.url, connect=inner_address or _http_address(options, context.ingress_address))
    if probe.kind == TCP:
        request = _tcp_request(options, context.ingress_address)
        return replace(request, connect=_inner_address(options.address, context, tunnels) or request.connect)
    if probe.kind in SQL_KINDS:
        return _sql_request(probe, context, tunnels)
    if probe.kind == KUBE_API:
        return _api_request(options, context, tunnels)
    if probe.kind == DNS:
        dns_server = _tunnel_to(options.address, context.unaffected_nodes, tunnels)
        return DnsRequest(dns_server, name=options.host)
    if probe.kind == CONTROL:  # probes a local socket, to detect failures of this machine
        return ControlRequest()

    raise TypeError(f"no probe of kind {probe.kind}")


def _inner_address(public: str, context: ProbeContext, tunnels: TunnelPool) -> ProbeAddress | None:
    """Return a tunnel to what serves a public address in an isolated cluster; None in any other cluster."""
    if context.inner_endpoints is None:
        return None

    # Like a load balancer that has noticed the fault, prefer a node without one.
    affected = {node.name for node in context.affected_nodes}
    endpoint = min(context.inner_endpoints[public], key=lambda endpoint: endpoint.node in affected)
    return _tunnel_to(f"{endpoint.host}:{endpoint.port}", context.unaffected_nodes, tunnels)


def _http_address(options: ProbeOptions, ingress_address: str) -> ProbeAddress | None:
    """Return the address that overrides the URL's host, or None to resolve that host."""
    if options.address:
        return _parse_address(options.address)

    url = urlsplit(options.url)
    if not ingress_address or _is_ip_address(url.hostname or ""):
        return None
    return ProbeAddress(ingress_address, url.port or _DEFAULT_PORTS[url.scheme])


def _is_ip_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False

    return True


def _tcp_request(options: ProbeOptions, ingress_address: str) -> TcpRequest:
    address = _parse_address(options.address)
    if ingress_address and options.is_health:
        address = ProbeAddress(ingress_address, address.port)

    return TcpRequest(
        address,
        send=options.send,
        expect=options.expect,
        server_name=options.tls,
        proxy_protocol=options.proxy_protocol,
    )


def _sql_request(probe: Probe, context: ProbeContext, tunnels: TunnelPool) -> SqlRequest:
    nodes = context.affected_nodes if probe.options.via == VIA_AFFECTED else context.unaffected_nodes
    address = _tunnel_to(probe.options.address, nodes, tunnels)

    # TLS is not verified: inside the cluster, PgBouncer and PostgreSQL use none, or certificates for internal names.
    database = probe.options.database
    password = context.passwords[probe.cluster]
    dsn = f"host={address.host} port={address.port} dbname={database} user={ROLE} password={password} sslmode=prefer"

    return SqlRequest(dsn, context.run, address)


def _api_request(options: ProbeOptions, context: ProbeContext, tunnels: TunnelPool) -> KubeApiRequest:
    """Connect directly if the API server is reachable and the probe asks for no tunnel, otherwise through a node."""
    api_server = options.server
    url = urlsplit(api_server)
    host = url.hostname or ""
    port = url.port or _DEFAULT_PORTS[url.scheme]

    # The certificate covers all of an API server's addresses, not only the one in the kubeconfig.
    access = replace(context.access, server=api_server)

    if options.via == VIA_AFFECTED:
        return KubeApiRequest(access, _tunnel_to(f"{host}:{port}", context.affected_nodes, tunnels))
    if api_server == context.access.server:
        return KubeApiRequest(context.access)
    if context.inner_endpoints is not None:  # from here, its private address may lead to production
        return KubeApiRequest(access, _tunnel_to(f"{host}:{port}", context.unaffected_nodes, tunnels))
    if is_port_open(host, port):
        return KubeApiRequest(access)

    _log.info("probing the API server on %s through a tunnel: this machine cannot reach its port %d", host, port)
    return KubeApiRequest(access, _tunnel_to(f"{host}:{port}", context.unaffected_nodes, tunnels))


def _tunnel_to(address: str, nodes: Sequence[Node], tunnels: TunnelPool) -> ProbeAddress:
    """Return an address that leads through a tunnel. Probes with the same address and first node share one."""
    target = _parse_address(address)
    if not nodes:
        raise PreflightFailed(
            f"every node is affected by a fault: none is left for a tunnel to {address}",
            "probe a public endpoint, or target fewer nodes",
        )

    name = f"{address} by {nodes[0].name}"
    if name not in tunnels.addresses:
        tunnels.open(name, nodes, target.host, target.port)

    return replace(target, tunnel=name)


def _parse_address(address: str) -> ProbeAddress:
    host, _, port = address.rpartition(":")
    return ProbeAddress(host.strip("[]"), int(port))


def unreachable_services(
    api: KubeApi,
    snapshot: ClusterSnapshot,
    probes: Sequence[Probe],
    unaffected_nodes: Sequence[Node],
    affected_nodes: Sequence[Node],
) -> tuple[str, ...]:
    """Describe each Service that its probes cannot reach, with the likely cause.

    A NetworkPolicy admits pods by label and namespace, and a node has neither. The kube-router in k3s then lets a node
    reach only its own pods. Without this check, probes would fail before any fault for no visible reason.

    Args:
        unaffected_nodes: the nodes to tunnel through, preferred ones first.
        affected_nodes: used instead by probes with ``via: affected``.

    Raises:
        NodeUnreachable: a tunnel could not be opened.
    """
    messages: dict[Ref, str] = {}

    with TunnelPool() as tunnels:
        for probe in probes:
            nodes = affected_nodes if probe.options.via == VIA_AFFECTED else unaffected_nodes
            if probe.kind not in TUNNELED_KINDS or not nodes or probe.service in messages:
                continue
            if _is_reachable(probe, nodes, tunnels):
                continue

            problem = f"{probe.service} is unreachable from {nodes[0].name}, the tunnel node of {probe.name}"
            hint = _reachability_hint(api, snapshot, probe.service, nodes)
            messages[probe.service] = f"{problem}: {hint}"

    return tuple(messages.values())


def _is_reachable(probe: Probe, nodes: Sequence[Node], tunnels: TunnelPool) -> bool:
    """Open a tunnel to a probe's Service, and return whether the Service answers several times in a row."""
    target = _parse_address(probe.options.address)
    tunnels.open(probe.name, nodes, target.host, target.port)

    local_address = tunnels.addresses[probe.name]
    if local_address is None:  # the tunnel is down
        return False

    request = _handshake_request(probe)
    return poll(
        lambda: all(_answers(local_address, request) for _ in range(_REQUIRED_SUCCESSES)),
        seconds=_CHECK_SECONDS,
        interval=_PAUSE_SECONDS,
    )


def _handshake_request(probe: Probe) -> bytes:
    """Return a request that the probe's PostgreSQL or DNS server answers without authentication."""
    if probe.kind != DNS:
        return _POSTGRES_SSL_REQUEST

    # Over TCP, a DNS message starts with its length.
    query = dns.message.make_query(probe.options.host, "A").to_wire()
    return len(query).to_bytes(2, "big") + query


def _answers(address: Address, request: bytes) -> bool:
    """Require an actual response, because the local end of a tunnel accepts any connection."""
    try:
        with socket.create_connection(address, _RESPONSE_SECONDS) as connection:
            connection.sendall(request)
            return bool(connection.recv(1))
    except OSError:
        return False


def _reachability_hint(api: KubeApi, snapshot: ClusterSnapshot, service: Ref, nodes: Sequence[Node]) -> str:
    blocks = [block for node in nodes for block in _source_blocks(snapshot, node.name)]
    policies = _ingress_policies(api, snapshot, service)
    if not policies:
        return "check its pods, and that sshd on that node forwards connections (AllowTcpForwarding)"

    return (
        f"the NetworkPolicy {', '.join(policies)} admits pods but not nodes; a second policy that admits"
        f" ipBlock {', '.join(blocks)} lets the probes in"
    )


def _ingress_policies(api: KubeApi, snapshot: ClusterSnapshot, ref: Ref) -> list[str]:
    """Return the names of the policies that restrict ingress to a Service's pods; empty if listing fails."""
    try:
        policies = NetworkPolicyView.read_all(api)
    except DrkitError:
        return []

    service = snapshot.service(ref)
    if service is None:
        return []

    pods = [pod for pod in snapshot.pods if service.selects(pod.namespace, pod.labels)]
    restricting = [policy for policy in policies if any(map(policy.restricts_ingress, pods))]
    return sorted(str(policy.ref) for policy in restricting)


def _source_blocks(snapshot: ClusterSnapshot, node_name: str) -> list[str]:
    """Return the source addresses that pods see for a node, as ``ipBlock`` CIDRs such as ``10.42.1.0/32``.

    With VXLAN or WireGuard, that is flannel's device, the first address of the node's pod range. With host-gw, it is
    the node's own address.
    """
    node = snapshot.node(node_name)
    if node is None:
        return []

    addresses = [ipaddress.ip_network(cidr, strict=False).network_address for cidr in node.pod_ranges]
    if node.ips:
        addresses.append(ipaddress.ip_address(node.ips[0]))

    return [str(ipaddress.ip_network(address)) for address in addresses]
