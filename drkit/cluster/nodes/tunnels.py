"""Tunnels through a k3s server, to an address that only the cluster can reach."""

from __future__ import annotations

import atexit
import threading
from contextlib import ExitStack, closing

from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_servers, is_port_open
from drkit.common.errors import NodeUnreachable
from drkit.config.sections import ClusterConfig

_Address = tuple[str, int]

_lock = threading.Lock()
_tunnels: dict[_Address, tuple[_Address, ExitStack]] = {}
"""The local end of each tunnel, and what closes it, by its target. They last until the process ends."""


def open_tunnel(cluster: ClusterConfig, host: str, port: int) -> _Address:
    """Return the local end of a tunnel through the first k3s server that answers. Other local users cannot use it.

    Raises:
        NodeUnreachable: no k3s server answers.
    """
    with _lock:
        if existing := _tunnels.get((host, port)):
            local_end, stack = existing
            if is_port_open(*local_end):  # the port closes with its SSH connection
                return local_end
            stack.close()

        failure = NodeUnreachable("found no k3s server", "list one in cluster.servers")
        for node in _find_servers(cluster):
            stack = ExitStack()
            try:
                local_end = stack.enter_context(node.forward(host, port, private=True))
            except NodeUnreachable as error:
                failure = error
            else:
                _tunnels[host, port] = (local_end, stack)
                atexit.register(stack.close)
                return local_end

        raise failure


def _find_servers(cluster: ClusterConfig) -> list[Node]:
    """Return the k3s servers. The API is asked only if none is configured."""
    api = None if cluster.servers else connect_cluster(cluster)
    if api is None:
        return connect_servers(cluster, None)

    with closing(api):
        return connect_servers(cluster, api)
