"""The cluster under test: connections to its API, nodes, provider and watchdog."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.cluster import api, in_cluster, kubeconfig, tunnel
from drkit.cluster.k3s import API_PORT, KUBECONFIG, api_port
from drkit.cluster.reach import answers, reach
from drkit.cluster.transport import PROMPT
from drkit.config import secrets
from drkit.config.model import LOCAL
from drkit.drill.faults.watchdog import HostWatchdog, LocalWatchdog
from drkit.drill.snapshot import at
from drkit.errors import ConfigurationError, KubeUnreachable
from drkit.providers.power import Way, power_of
from drkit.sources.cluster import connect, machines_of
from drkit.topology.hetzner import endpoint

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from drkit.cluster.api import HttpApi
    from drkit.cluster.kubeconfig import Access
    from drkit.cluster.node import Node
    from drkit.config.model import Config
    from drkit.drill.faults.port import Prepared
    from drkit.drill.faults.watchdog import Watchdog
    from drkit.observe.progress import Reporter
    from drkit.providers.power import Power


@dataclass(frozen=True)
class Site:
    """The connections to the cluster under test.

    Attributes:
        fail_fast_api: like ``kube``, with short timeouts.
        apis: one client per reachable API server, ``fail_fast_api`` first.
        access: the API's address and credentials.
        nodes: by node name, servers first.
        servers: the names of the control plane nodes.
        power: the provider's control of server power and the load balancer, if configured.
    """

    name: str
    kube: HttpApi
    prompt: HttpApi
    apis: tuple[HttpApi, ...]
    access: Access
    nodes: Mapping[str, Node]
    servers: tuple[str, ...]
    power: Power | None
    watchdog: Watchdog | None
    in_lab: bool

    def ways(self, prepared: Sequence[Prepared]) -> tuple[Sequence[Node], Sequence[Node]]:
        """Return the nodes that stay reachable over SSH, preferred ones first, and the affected nodes."""
        # If the configuration lists only some servers, there is no SSH access to the others.
        affected = [name for assessment in prepared for name in assessment.hits if name in self.nodes]
        disrupted = {name for assessment in prepared if assessment.disturbs_hosts or assessment.dies for name in assessment.hits}
        by_preference = sorted(self.nodes, key=lambda name: (name in affected, name not in self.servers))
        return [self.nodes[name] for name in by_preference if name not in disrupted], [self.nodes[name] for name in affected]


def site(config: Config, reporter: Reporter) -> Site:
    """Connect to the configured cluster and discover its nodes.

    Raises:
        ConfigurationError: no cluster is configured.
        SourceFailed: the API does not respond.
        PreflightFailed: the provider does not respond.
    """
    cluster = config.cluster
    connected = connect(cluster)
    if connected is None:
        raise ConfigurationError(
            "cluster.kubeconfig: a drill needs the cluster's API", "set the path of a kubeconfig, or kubeconfig: ssh"
        )
    machines = machines_of(cluster, connected)
    nodes = {machine.name: reach(machine.name, machine.address, cluster.ssh) for machine in machines}
    servers = tuple(machine.name for machine in machines if machine.is_server)
    hosts = [nodes[name] for name in servers]
    power = _power(config, reporter)
    if config.drills.in_lab and power is not None:
        see_lab(cluster.name, nodes, power)
    access = _access(config, hosts)
    through_ssh = cluster.kubeconfig == "ssh"
    fail_fast_api = tunnel.connect(hosts, PROMPT) if through_ssh else api.connect(access, PROMPT)
    addresses = [machine.address for machine in machines if machine.is_server]
    return Site(
        cluster.name,
        connected,
        fail_fast_api,
        (fail_fast_api, *_others(access, addresses)),
        access,
        nodes,
        servers,
        power,
        _watchdog(config, nodes),
        config.drills.in_lab,
    )


def see_lab(name: str, nodes: Iterable[str], power: Power) -> None:
    """Check that a cluster configured as a lab really is one, since labs allow every scenario.

    Raises:
        ConfigurationError: a node is not part of the lab, as when a lab's drkit.yaml was copied.
    """
    foreign = [node for node in nodes if not power.has(node)]
    if foreign:
        raise ConfigurationError(
            f"drills.provider is lab, but {', '.join(foreign)} is not part of the lab {name}",
            "for a real cluster, set drills.provider to hetzner or remove it",
        )


def _others(access: Access, servers: Sequence[str]) -> list[HttpApi]:
    """Return clients for the reachable servers that the kubeconfig does not name."""
    others = [server for server in servers if server != urlsplit(access.server).hostname and answers(server, API_PORT)]
    return [api.connect(replace(access, server=f"https://{at(server, API_PORT)}"), PROMPT) for server in others]


def _access(config: Config, servers: list[Node]) -> Access:
    """Return the API credentials. With ``kubeconfig: ssh``, read a server's admin kubeconfig."""
    if isinstance(config.cluster.kubeconfig, Path):
        return kubeconfig.read(config.cluster.kubeconfig)
    if config.cluster.kubeconfig == "in-cluster":
        return in_cluster.access()
    for node in servers:
        content = node.read(KUBECONFIG)
        if content is not None:
            return kubeconfig.parse(Path(KUBECONFIG), content, f"https://{at('127.0.0.1', api_port(content))}")
    raise KubeUnreachable(f"no server has a {KUBECONFIG}", "see cluster.servers in drkit.yaml")


def _power(config: Config, reporter: Reporter) -> Power | None:
    if config.drills.in_lab:
        return power_of(Way("lab", {"lab": config.cluster.name}), reporter)
    if config.drills.token is None:
        return None
    token = secrets.fetch(config.drills.token, "drills.token")
    return power_of(Way("hetzner", {"token": token, "endpoint": endpoint()}), reporter)


def _watchdog(config: Config, nodes: Mapping[str, Node]) -> Watchdog | None:
    host = config.drills.watchdog
    if host is None:
        return None
    if host == LOCAL:
        return LocalWatchdog()
    node = nodes.get(host) or reach(host, host, config.cluster.ssh)
    return HostWatchdog(node, [other for other in nodes.values() if other is not node])
