"""Creation of an API client from the cluster settings in ``drkit.yaml``."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from drkit.cluster.kube import client, kubeconfig
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.ssh_tunnel import SshTransport
from drkit.cluster.kube.transport import DEFAULT_LIMITS, RequestLimits
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_node
from drkit.common.errors import ConfigurationError
from drkit.config.sections import IN_CLUSTER, ClusterConfig, Server


def connect_over_ssh(servers: Sequence[Node], limits: RequestLimits = DEFAULT_LIMITS) -> HttpApi:
    """Return a client that opens an SSH tunnel to one of the servers on first use."""
    return HttpApi(SshTransport(servers, limits))


def connect_cluster(cluster: ClusterConfig, limits: RequestLimits = DEFAULT_LIMITS) -> HttpApi | None:
    """Return an API client without sending a request, or None if no kubeconfig is configured.

    Raises:
        ConfigurationError: the kubeconfig is missing or invalid.
    """
    if cluster.kubeconfig is None:
        return None
    if isinstance(cluster.kubeconfig, Path):
        return client.connect(kubeconfig.load_kubeconfig(cluster.kubeconfig), limits)
    if cluster.kubeconfig == IN_CLUSTER:
        return client.connect(kubeconfig.load_in_cluster_access(), limits)
    servers = [
        connect_node(server.name, server.address or server.name, cluster.ssh) for server in _require_servers(cluster)
    ]
    return connect_over_ssh(servers, limits)


def _require_servers(cluster: ClusterConfig) -> Sequence[Server]:
    if not cluster.servers:
        raise ConfigurationError(
            "cluster.kubeconfig: ssh requires cluster.servers to tunnel to the API",
            "add cluster: {servers: [{name: k3s-1, address: 10.0.0.2}]}",
        )
    return cluster.servers
