"""Access to a cluster that a restore has built in the lab."""

from __future__ import annotations

from drkit_lab import running
from tests.support.lab.small_clusters import RestoredCluster, SmallCluster, find_container

TOKEN = "a-token-for-tests"


def node_address(cluster: SmallCluster, name: str) -> str:
    return running.container_address(find_container(cluster, name), cluster.topology)


def connect_restored(cluster: SmallCluster, name: str) -> RestoredCluster:
    """Connect through the server whose name starts with ``name``, reading the host key from its container."""
    address = node_address(cluster, name)
    hosts = cluster.site.path / "believed_hosts"
    hosts.write_text(f"{address} {running.wait_for_ssh(find_container(cluster, name), address)}\n")
    return RestoredCluster(cluster, address, str(hosts))
