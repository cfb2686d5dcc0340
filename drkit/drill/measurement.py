"""The measurement during a drill: the probes' routes, the prober process and the cluster watcher."""

from __future__ import annotations

import ipaddress
import socket
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from urllib.parse import urlsplit

import dns.message

from drkit.cluster.kube.api import KubeApi, WatchableApi
from drkit.cluster.kube.kubeconfig import ApiAccess
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import is_port_open
from drkit.cluster.sql.pod_client import PodClient
from drkit.cluster.views.network import NetworkPolicyView
from drkit.common.errors import ClusterBusy, DrkitError, PreflightFailed, ProberFailed
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.drill import wait_events
from drkit.drill.cluster_watcher import ClusterWatcher
from drkit.drill.probes import prober
from drkit.drill.probes.database import ROLE
from drkit.drill.probes.prober import Address, ProberProcess, TunnelPool
from drkit.drill.probes.prober_config import (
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
from drkit.drill.record import Recorder
from drkit.drill.refusals import TUNNELED_KINDS
from drkit.drill.resolved_scenario import CONTROL, DNS, HTTP, KUBE_API, SQL_KINDS, TCP, VIA_AFFECTED, Probe
from drkit.drill.snapshot import ClusterSnapshot
from drkit.providers.base import TargetHealth

_WATCH_SECONDS = 30.0

_PORTS = {"http": 80, "https": 443}


_REQUIRED_SUCCESSES = 8
"""One success is not enough: the Service may have picked a pod on the tunnel's own node."""
_CHECK_TIMEOUT = 10.0
_RESPONSE_TIMEOUT = 3.0
_PAUSE_SECONDS = 0.2


@dataclass(frozen=True)
class RunGuard:
    """The conditions for a drill to continue: the prober is running and the lease is held."""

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
        ingress_address: overrides name resolution for HTTP probes, unless empty.
        passwords: the probe role's password, by PostgreSQL cluster.
        unaffected_nodes: the nodes to tunnel through, preferred ones first.
    """

    run: str
    access: ApiAccess
    ingress_address: str
    passwords: Mapping[Ref, str]
    unaffected_nodes: Sequence[Node]
    affected_nodes: Sequence[Node] = ()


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
    def __call__(self, recorder: Recorder) -> Iterator[RunGuard]:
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
            running = stack.enter_context(prober.start_prober(recorder.path, recorder.start, configs, tunnels))
            missing = watcher.wait_for_sync(_WATCH_SECONDS)
            if missing:
                raise ProberFailed(f"watches did not start within {_WATCH_SECONDS:.0f} s: {', '.join(missing)}")
            yield RunGuard(running, self.lease_lost)


def connect_probes(probes: Sequence[Probe], context: ProbeContext, tunnels: TunnelPool) -> list[ConfiguredProbe]:
    """Return the connection settings of every probe, opening tunnels as needed.

    Raises:
        PreflightFailed: no node is available for a tunnel.
        NodeUnreachable: a tunnel could not be opened.
    """
    return [ConfiguredProbe(probe, _connection(probe, context, tunnels)) for probe in probes]


def _connection(probe: Probe, context: ProbeContext, tunnels: TunnelPool) -> AnyRequest:
    options = probe.options
    if probe.kind == HTTP:
        return HttpRequest(options["url"], _http_address(options, context.ingress_address))
    if probe.kind == TCP:
        return _tcp_request(options, context.ingress_address)
    if probe.kind in SQL_KINDS:
        return _sql_connection(probe, context, tunnels)
    if probe.kind == KUBE_API:
        return _api_connection(options, context, tunnels)
    if probe.kind == DNS:
        return DnsRequest(_tunnel_to(options["address"], context.unaffected_nodes, tunnels), options["host"])
    if probe.kind == CONTROL:
        return ControlRequest()
    raise TypeError(f"no probe of kind {probe.kind}")


def _tcp_request(options: Mapping[str, str], ingress_address: str) -> TcpRequest:
    address = _parse_address(options["address"])
    return TcpRequest(
        ProbeAddress(ingress_address, address.port) if ingress_address and "is_health" in options else address,
        send=options.get("send", ""),
        expect=options.get("expect", ""),
        server_name=options.get("tls", ""),
        proxy_protocol="proxy_protocol" in options,
    )


def _http_address(options: Mapping[str, str], ingress_address: str) -> ProbeAddress | None:
    if "address" in options:
        return _parse_address(options["address"])
    if not ingress_address:
        return None
    parts = urlsplit(options["url"])
    return ProbeAddress(ingress_address, parts.port or _PORTS[parts.scheme])


def _sql_connection(probe: Probe, context: ProbeContext, tunnels: TunnelPool) -> SqlRequest:
    via = context.affected_nodes if probe.options["via"] == VIA_AFFECTED else context.unaffected_nodes
    address = _tunnel_to(probe.options["address"], via, tunnels)
    database = probe.options["database"]
    password = context.passwords[probe.cluster]
    # Inside the cluster, PgBouncer and PostgreSQL use no TLS or certificates for internal names.
    dsn = f"host={address.host} port={address.port} dbname={database} user={ROLE} password={password} sslmode=prefer"
    return SqlRequest(dsn, context.run, address)


def _api_connection(options: Mapping[str, str], context: ProbeContext, tunnels: TunnelPool) -> KubeApiRequest:
    """Connect directly if the server is reachable, otherwise through a node."""
    server = options["server"]
    parts = urlsplit(server)
    host = parts.hostname or ""
    port = parts.port or _PORTS[parts.scheme]
    if options.get("via") == VIA_AFFECTED:
        return KubeApiRequest(
            replace(context.access, server=server), _tunnel_to(f"{host}:{port}", context.affected_nodes, tunnels)
        )
    if server == context.access.server:
        return KubeApiRequest(context.access)
    # The certificate covers all of a server's addresses, not only the one in the kubeconfig.
    access = replace(context.access, server=server)
    if is_port_open(host, port):
        return KubeApiRequest(access)
    return KubeApiRequest(access, _tunnel_to(f"{host}:{port}", context.unaffected_nodes, tunnels))


def _tunnel_to(address: str, nodes: Sequence[Node], tunnels: TunnelPool) -> ProbeAddress:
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
    """Describe each service that its probes cannot reach, with the likely cause.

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
            nodes = affected_nodes if probe.options.get("via") == VIA_AFFECTED else unaffected_nodes
            if probe.kind not in TUNNELED_KINDS or not nodes or probe.service in messages:
                continue
            host, _, port = probe.options["address"].rpartition(":")
            tunnels.open(probe.name, nodes, host.strip("[]"), int(port))
            local_address = tunnels.addresses[probe.name]
            if local_address is None or not _responds(local_address, _handshake_request(probe)):
                service = probe.service
                blocks = [block for node in nodes for block in _source_blocks(snapshot, node.name)]
                hint = _reachability_hint(_ingress_policies(api, snapshot, service), blocks)
                problem = f"{service} is unreachable from {nodes[0].name}, the tunnel node of {probe.name}"
                messages[service] = f"{problem}: {hint}"
    return tuple(messages.values())


def _handshake_request(probe: Probe) -> bytes:
    """Return a request that the server answers without authentication."""
    if probe.kind != DNS:
        return struct.pack(">II", 8, 80877103)  # PostgreSQL's SSLRequest
    query = dns.message.make_query(probe.options["host"], "A").to_wire()
    return len(query).to_bytes(2, "big") + query


def _responds(address: Address, hello: bytes) -> bool:
    """Require actual responses, because the local end of a tunnel accepts any connection."""

    def answers() -> bool:
        try:
            with socket.create_connection(address, _RESPONSE_TIMEOUT) as connection:
                connection.sendall(hello)
                return bool(connection.recv(1))
        except OSError:
            return False

    return poll(
        lambda: all(answers() for _ in range(_REQUIRED_SUCCESSES)), seconds=_CHECK_TIMEOUT, interval=_PAUSE_SECONDS
    )


def _ingress_policies(api: KubeApi, snapshot: ClusterSnapshot, ref: Ref) -> list[str]:
    """Return the policies that restrict ingress to a service's pods; empty if listing fails."""
    service = snapshot.service(ref)
    pods = [pod for pod in snapshot.pods if service and service.selects(pod.namespace, pod.labels)]
    try:
        policies = NetworkPolicyView.read_all(api)
    except DrkitError:
        return []
    return sorted(str(policy.ref) for policy in policies if any(map(policy.restricts_ingress, pods)))


def _source_blocks(snapshot: ClusterSnapshot, name: str) -> Iterator[str]:
    """Yield the source addresses that pods see for a node, as ``ipBlock`` CIDRs.

    With VXLAN or WireGuard, that is flannel's device, the first address of the node's pod range. With host-gw, it is
    the node's own address.
    """
    node = snapshot.node(name)
    if node is not None:
        sources = [ipaddress.ip_network(cidr, strict=False).network_address for cidr in node.pod_ranges]
        sources += [ipaddress.ip_address(address) for address in node.ips[:1]]
        yield from (str(ipaddress.ip_network(address)) for address in sources)


def _reachability_hint(policies: Sequence[str], blocks: Sequence[str]) -> str:
    if not policies:
        return "check its pods, and that sshd on that node forwards connections (AllowTcpForwarding)"
    return (
        f"the NetworkPolicy {', '.join(policies)} admits pods but not nodes; a second policy that admits"
        f" ipBlock {', '.join(blocks)} lets the probes in"
    )
