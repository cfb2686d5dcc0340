"""The cluster that is drilled, and how all of it is reached: its API, its machines, whoever has their power."""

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
    """A cluster and what has to do with it.

    Attributes:
        name: the cluster's.
        kube: its API.
        prompt: the same for who has to know soon that it does not answer.
        access: who asks it, and where.
        apis: the same through each of its servers that this machine reaches, ``prompt`` first.
        nodes: its machines, by the names that it has for them; servers first.
        servers: the names of those that run the control plane.
        power: whoever has their power and the load balancer; None where nobody is known.
        watchdog: where the undo of a host's power waits; None where nowhere.
        in_lab: whether it is a lab's.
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
        """The nodes that probes may go through, the best first, and those that are hit.

        No fault hits the former; SSH, at least, reaches them.
        """
        # Where the configuration names some of the servers, nobody knows how the others are logged in to.
        hit = [name for each in prepared for name in each.hits if name in self.nodes]
        cut = {name for each in prepared if each.disturbs_hosts or each.dies for name in each.hits}
        by_preference = sorted(self.nodes, key=lambda name: (name in hit, name not in self.servers))
        return [self.nodes[name] for name in by_preference if name not in cut], [self.nodes[name] for name in hit]


def site(config: Config, reporter: Reporter) -> Site:
    """The configured cluster. Its API is asked which machines there are.

    Raises:
        ConfigurationError: the configuration leads to no cluster.
        SourceFailed: its API does not answer.
        PreflightFailed: the provider of its machines does not.
    """
    cluster = config.cluster
    connected = connect(cluster)
    if connected is None:
        raise ConfigurationError(
            "cluster.kubeconfig: a drill needs the cluster's API", "name its kubeconfig, or: kubeconfig: ssh"
        )
    machines = machines_of(cluster, connected)
    nodes = {each.name: reach(each.name, each.address, cluster.ssh) for each in machines}
    servers = tuple(each.name for each in machines if each.is_server)
    hosts = [nodes[name] for name in servers]
    power = _power(config, reporter)
    if config.drills.in_lab and power is not None:
        see_lab(cluster.name, nodes, power)
    access = _access(config, hosts)
    through_ssh = cluster.kubeconfig == "ssh"
    prompt = tunnel.connect(hosts, PROMPT) if through_ssh else api.connect(access, PROMPT)
    addresses = [each.address for each in machines if each.is_server]
    return Site(
        cluster.name,
        connected,
        prompt,
        (prompt, *_others(access, addresses)),
        access,
        nodes,
        servers,
        power,
        _watchdog(config, nodes),
        config.drills.in_lab,
    )


def see_lab(name: str, nodes: Iterable[str], power: Power) -> None:
    """See that a cluster is the lab that its configuration calls it: a lab takes every scenario.

    Args:
        name: the lab's.
        nodes: the names of the cluster's machines.
        power: the lab's.

    Raises:
        ConfigurationError: it has a machine that no lab has, as where a lab's drkit.yaml was copied for it.
    """
    strangers = [each for each in nodes if not power.has(each)]
    if strangers:
        raise ConfigurationError(
            f"drills.provider: lab, and {', '.join(strangers)} is no machine of the lab {name}",
            "the provider of a real cluster is hetzner, or is left out",
        )


def _others(access: Access, servers: Sequence[str]) -> list[HttpApi]:
    """The API at the servers that the kubeconfig does not name, where they are reached from here."""
    others = [each for each in servers if each != urlsplit(access.server).hostname and answers(each, API_PORT)]
    return [api.connect(replace(access, server=f"https://{at(each, API_PORT)}"), PROMPT) for each in others]


def _access(config: Config, servers: list[Node]) -> Access:
    """Who asks the API; where only SSH leads to it, the administrator that a server knows, at that server."""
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
    named = config.drills.watchdog
    if named is None:
        return None
    if named == LOCAL:
        return LocalWatchdog()
    node = nodes.get(named) or reach(named, named, config.cluster.ssh)
    return HostWatchdog(node, [each for each in nodes.values() if each is not node])
