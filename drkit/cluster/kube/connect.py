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


def connect_cluster(cluster: ClusterConfig, limits: RequestLimits = DEFAULT_LIMITS) -> HttpApi | None:
    """Return an API client without sending a request, or None if no kubeconfig is configured.

    ``cluster.kubeconfig`` is the path of a file, ``in-cluster`` for this pod's service account, or ``ssh`` for a tunnel
    to a k3s server.

    Raises:
        ConfigurationError: the kubeconfig is missing or invalid, or ``ssh`` is set without ``cluster.servers``.
    """
    if cluster.kubeconfig is None:
        return None

    if isinstance(cluster.kubeconfig, Path):
        return client.connect(kubeconfig.load_kubeconfig(cluster.kubeconfig), limits)

    if cluster.kubeconfig == IN_CLUSTER:
        return client.connect(kubeconfig.load_in_cluster_access(), limits)

    k3s_servers = _require_servers(cluster)
    nodes = [connect_node(server.name, server.address or server.name, cluster.ssh) for server in k3s_servers]
    return connect_over_ssh(nodes, limits)


def connect_over_ssh(servers: Sequence[Node], limits: RequestLimits = DEFAULT_LIMITS) -> HttpApi:
    """Return a client that, on first use, opens an SSH tunnel to the first of these k3s servers that is reachable."""
    return HttpApi(SshTransport(servers, limits))


def _require_servers(cluster: ClusterConfig) -> Sequence[Server]:
    if not cluster.servers:
        raise ConfigurationError(
            "cluster.kubeconfig: ssh requires cluster.servers to tunnel to the API",
            "add cluster: {servers: [{name: k3s-1, address: 10.0.0.2}]}",
        )
    return cluster.servers
