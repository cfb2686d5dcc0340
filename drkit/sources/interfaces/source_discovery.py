"""What all kinds share while they look for their sources: one API client, and one connection to each node."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

from drkit.cluster.kube.api import KubeClient
from drkit.cluster.nodes.base import Node
from drkit.common.errors import ConfigurationError, SourceFailed
from drkit.common.retries import RESTART_SECONDS, outage, retry, while_unreachable
from drkit.config.model import Config
from drkit.vault.points.applications import Application

if TYPE_CHECKING:
    from drkit.cluster.views.nodes import NodeView

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class InventoryReport:
    """What a backup records about the cluster's data, besides its sources."""

    applications: tuple[Application, ...] = ()
    namespaces: tuple[str, ...] = ()
    stopped: tuple[str, ...] = ()
    without_databases: bool = False
    warnings: tuple[str, ...] = ()
    error: str = ""
    """Why there may be more data than this."""


@dataclass(frozen=True)
class DiscoveryCall:
    """The argument of ``SourceKind.discover``: the configuration, and connections to the cluster if there is one."""

    config: Config
    api: KubeClient | None = None
    """None if no kubeconfig is configured."""
    nodes: tuple[Node, ...] = ()
    machines: tuple[NodeView, ...] = field(default=(), kw_only=True)
    """What the API and the configuration say about each of ``nodes``."""
    servers: tuple[Node, ...] = ()
    """The nodes of the control plane."""
    etcd_machines: tuple[Node, ...] = ()
    """The machines that run an external etcd. They may be nodes too."""
    includes_skipped: bool = field(default=False, kw_only=True)
    """Also find the data that backups leave out, as a move must."""
    _shared: dict[object, Any] = field(default_factory=dict, init=False, compare=False, repr=False)

    def shared(self, find: Callable[[DiscoveryCall], T]) -> T:
        """Return what several kinds depend on. It is looked up once, and a ``SourceFailed`` is raised for each."""
        if find not in self._shared:
            try:
                self._shared[find] = find(self)
            except SourceFailed as error:
                self._shared[find] = error

        result = self._shared[find]
        if isinstance(result, SourceFailed):
            raise result
        return cast("T", result)

    def require_api(self, feature: str) -> KubeClient:
        """Return the API client, or raise a ``ConfigurationError`` that names the feature."""
        if self.api is None:
            raise ConfigurationError(
                f"{feature} needs the cluster's API, but cluster.kubeconfig is missing", "add cluster: {kubeconfig: …}"
            )

        return self.api


def discover_all(config: Config) -> DiscoveryCall:
    """Return a discovery that also finds the data that backups leave out."""
    return replace(start_discovery(config), includes_skipped=True)


def start_discovery(config: Config, *, report_wait: Callable[[str], None] | None = None) -> DiscoveryCall:
    """Connect to the configured cluster, and list its nodes.

    Args:
        report_wait: if given, a restart of the API server is bridged. It gets the reason for each pause.
    """
    cluster = config.cluster
    if not cluster.is_configured:
        return DiscoveryCall(config)

    from drkit.cluster.kube.connect import connect_cluster, require_own_servers  # noqa: PLC0415 - slow to import
    from drkit.cluster.nodes import inventory  # noqa: PLC0415 - slow to import

    api = connect_cluster(cluster)
    if api is not None and report_wait and outage(RESTART_SECONDS).seconds:  # 0 with DRKIT_RETRY_SECONDS=0
        with suppress(SourceFailed):  # such as KubeUnreachable, which each source that needs the API reports later
            retry(partial(api.get, "/version"), while_unreachable(RESTART_SECONDS), report=report_wait)

    machines = inventory.cluster_machines(cluster, api)
    nodes = tuple(inventory.connect_machine(cluster, machine) for machine in machines)
    servers = tuple(node for node, machine in zip(nodes, machines, strict=True) if machine.is_server)

    # Without the API, nothing has shown that the configured machines still run this cluster.
    api_has_answered = api is not None and api.is_checked
    if servers and not api_has_answered:
        require_own_servers(cluster, servers)

    # A machine that is both a node and a member of etcd gets only one connection.
    nodes_by_name = {node.name: node for node in nodes}
    etcd_machines = tuple(
        nodes_by_name.get(machine.name) or inventory.connect_machine(cluster, machine)
        for machine in inventory.etcd_machines(cluster)
    )

    return DiscoveryCall(config, api=api, nodes=nodes, machines=machines, servers=servers, etcd_machines=etcd_machines)
