"""The cluster under test: connections to its API, nodes, provider and watchdog."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from drkit.cluster.k3s import KUBECONFIG, api_port
from drkit.cluster.kube import client, connect, kubeconfig
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.kubeconfig import ApiAccess
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import cluster_machines, connect_machine, connect_node, etcd_machines, is_port_open
from drkit.common.errors import ConfigurationError, KubeUnreachable
from drkit.common.progress import Reporter
from drkit.common.text_format import join_host_port
from drkit.config import secrets
from drkit.config.model import Config
from drkit.config.sections import LOCAL_WATCHDOG
from drkit.drill.faults.base import FaultAssessment
from drkit.drill.faults.revert_watchdog import HostWatchdog, LocalWatchdog, RevertWatchdog
from drkit.providers.base import TargetHealth
from drkit.providers.factory import create_power_control
from drkit.providers.hetzner.project import cloud_endpoint
from drkit.providers.plugins import ProviderPlugin, find_plugin, is_disposable
from drkit.providers.power_control import PowerControl, PowerControlSpec


@dataclass(frozen=True, kw_only=True)
class DrillCluster:
    """The connections to the cluster under test.

    Attributes:
        fail_fast_api: like ``kube``, with short timeouts.
        apis: one client per reachable API server, ``fail_fast_api`` first.
        access: the API's address and credentials.
        nodes: by node name, servers first.
        servers: the names of the control plane nodes.
        etcd_hosts: the members of an external etcd, by name.
        power: the provider's control of server power and the load balancer, if configured.
    """

    name: str
    config: Config
    config_file: Path
    kube: HttpApi
    fail_fast_api: HttpApi
    apis: tuple[HttpApi, ...]
    access: ApiAccess
    nodes: Mapping[str, Node]
    servers: tuple[str, ...]
    power: PowerControl | None
    watchdog: RevertWatchdog | None
    disposable: bool
    plugin: ProviderPlugin | None = None
    etcd_hosts: Mapping[str, Node] = field(default_factory=dict)

    @property
    def hosts(self) -> dict[str, Node]:
        """All machines that a fault may be injected on."""
        return {**self.nodes, **self.etcd_hosts}

    @property
    def own_pod(self) -> str:
        """The name of the pod that drkit runs in, or an empty string."""
        return socket.gethostname() if self.config.is_in_pod else ""

    @property
    def target_health(self) -> Callable[[], Sequence[TargetHealth]] | None:
        """A function that reads the load balancer's health checks, or None without a provider."""
        return None if self.power is None else partial(self.power.target_health, self.nodes.keys())

    def tunnel_nodes(self, assessments: Sequence[FaultAssessment]) -> tuple[Sequence[Node], Sequence[Node]]:
        """Return the nodes that stay reachable over SSH, preferred ones first, and the affected nodes."""
        # If the configuration lists only some servers, there is no SSH access to the others.
        affected = [name for assessment in assessments for name in assessment.affected_nodes if name in self.nodes]
        disrupted = {
            name
            for assessment in assessments
            if assessment.disrupts_ssh or assessment.powers_off
            for name in assessment.affected_nodes
        }
        by_preference = sorted(self.nodes, key=lambda name: (name in affected, name not in self.servers))
        reachable = [self.nodes[name] for name in by_preference if name not in disrupted]
        return reachable, [self.nodes[name] for name in affected]


def open_target_cluster(config: Config, config_file: Path, reporter: Reporter) -> DrillCluster:
    """Connect to the configured cluster and discover its nodes.

    Raises:
        ConfigurationError: no cluster is configured.
        SourceFailed: the API does not respond.
        PreflightFailed: the provider does not respond.
    """
    cluster = config.cluster
    connected = connect_cluster(cluster)
    if connected is None:
        raise ConfigurationError(
            "cluster.kubeconfig: a drill needs the cluster's API", "set the path of a kubeconfig, or kubeconfig: ssh"
        )
    machines = cluster_machines(cluster, connected)
    nodes = {machine.name: connect_machine(cluster, machine) for machine in machines}
    servers = tuple(machine.name for machine in machines if machine.is_server)
    hosts = [nodes[name] for name in servers]
    power = _connect_provider(config, reporter)
    if is_disposable(config.drills.provider) and power is not None:
        require_own_nodes(cluster.name, nodes, power)
    access = _api_access(config, hosts)
    through_ssh = cluster.kubeconfig == "ssh"
    fail_fast_api = (
        connect.connect_over_ssh(hosts, FAIL_FAST_LIMITS) if through_ssh else client.connect(access, FAIL_FAST_LIMITS)
    )
    addresses = [(machine.address, machine.api_port) for machine in machines if machine.is_server]
    return DrillCluster(
        name=cluster.name,
        config=config,
        config_file=config_file,
        kube=connected,
        fail_fast_api=fail_fast_api,
        apis=(fail_fast_api, *_other_api_clients(access, addresses)),
        access=access,
        nodes=nodes,
        servers=servers,
        power=power,
        watchdog=_create_watchdog(config, nodes),
        disposable=is_disposable(config.drills.provider),
        plugin=find_plugin(config.drills.provider),
        etcd_hosts={
            host.name: nodes.get(host.name) or connect_machine(cluster, host) for host in etcd_machines(cluster)
        },
    )


def require_own_nodes(name: str, nodes: Iterable[str], power: PowerControl) -> None:
    """Check that a cluster really is the disposable one, since that allows every scenario.

    Raises:
        ConfigurationError: the provider does not know a node, as when a drkit.yaml was copied.
    """
    foreign = [node for node in nodes if not power.has_server(node)]
    if foreign:
        raise ConfigurationError(
            f"drills.provider is for disposable clusters, but {', '.join(foreign)} is not part of its cluster {name}",
            "for a real cluster, set drills.provider to hetzner or remove it",
        )


def _other_api_clients(access: ApiAccess, servers: Sequence[tuple[str, int]]) -> list[HttpApi]:
    """Return clients for the reachable servers that the kubeconfig does not name."""
    return [
        client.connect(replace(access, server=f"https://{join_host_port(host, port)}"), FAIL_FAST_LIMITS)
        for host, port in servers
        if host != urlsplit(access.server).hostname and is_port_open(host, port)
    ]


def _api_access(config: Config, servers: list[Node]) -> ApiAccess:
    """Return the API credentials. With ``kubeconfig: ssh``, read a server's admin kubeconfig."""
    if isinstance(config.cluster.kubeconfig, Path):
        return kubeconfig.load_kubeconfig(config.cluster.kubeconfig)
    if config.is_in_pod:
        return kubeconfig.load_in_cluster_access()
    for node in servers:
        content = node.read(KUBECONFIG)
        if content is not None:
            return kubeconfig.parse_remote_kubeconfig(
                Path(KUBECONFIG), content, f"https://{join_host_port('127.0.0.1', api_port(content))}"
            )
    raise KubeUnreachable(f"no server has a {KUBECONFIG}", "see cluster.servers in drkit.yaml")


def _connect_provider(config: Config, reporter: Reporter) -> PowerControl | None:
    if plugin := find_plugin(config.drills.provider):
        return plugin.create_power_control(config.cluster.name)
    if config.drills.token is None:
        return None
    token = secrets.fetch(config.drills.token, "drills.token")
    return create_power_control(PowerControlSpec("hetzner", {"token": token, "endpoint": cloud_endpoint()}), reporter)


def _create_watchdog(config: Config, nodes: Mapping[str, Node]) -> RevertWatchdog | None:
    host = config.drills.watchdog
    if host is None:
        return None
    if host == LOCAL_WATCHDOG:
        return LocalWatchdog()
    node = nodes.get(host) or connect_node(host, host, config.cluster.ssh)
    return HostWatchdog(node, [other for other in nodes.values() if other is not node])
