"""What a backup finds out about the hosts of an external etcd."""

from __future__ import annotations

import json
import os
import socket
from contextlib import closing

import pytest

from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.ssh import SshNode
from drkit.config.sections import SshConfig
from drkit.sources.interfaces.source_discovery import DiscoveryCall, start_discovery
from drkit.sources.k3s.kind import Topology
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.old_cluster import create_old_cluster, requested_resources
from tests.support.kube.api_server import memory_api, resource
from tests.support.restore.step_runner import make_config

NODES = resource("nodes", "Node", namespaced=False)


@pytest.mark.usefixtures("public_dns")
def test_host_that_is_down_during_the_backup_can_be_recreated(
    api: HetznerStandIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    servers = create_old_cluster(api)["hetzner"]["servers"]
    node, host, _ = ({"name": server["name"], "address": server["public_net"]["ipv4"]["ip"]} for server in servers)
    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    monkeypatch.setenv("HCLOUD_TOKEN", api.token)
    config = make_config(cluster={"servers": [node], "etcd": [host], "token": {"env": "HCLOUD_TOKEN"}})

    with memory_api() as kube, socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        kube.resources.append(NODES)
        status = {"addresses": [{"type": "InternalIP", "address": node["address"]}]}
        kube.add(NODES, {"metadata": {"name": node["name"]}, "status": status})

        with closing(SshNode(host["name"], "127.0.0.1", SshConfig(port=unused.getsockname()[1]))) as down:
            (source,) = Topology().discover(DiscoveryCall(config, connect(kube.access), etcd_machines=(down,)))
            with source.open() as stream:
                document = json.loads(os.read(stream.fileno(), 1024**2))

    desired = requested_resources(document, agents=[], etcd=[host["name"]])
    assert (desired.servers[1].server_type, desired.servers[1].firewalls) == ("cax11", ("k3s-fw", "drkit-617454-ssh"))


def test_host_with_the_address_of_a_node_is_that_node() -> None:
    """A restore would create a second server, with the node's labels, WireGuard key and Floating IP."""
    etcd = [{"name": "etcd-1", "address": "192.0.2.1"}, {"name": "etcd-2", "address": "192.0.2.2"}]
    call = start_discovery(make_config(cluster={"servers": [{"name": "s1", "address": "192.0.2.1"}], "etcd": etcd}))
    assert [host.name for host in call.etcd_machines] == ["s1", "etcd-2"]
    assert call.etcd_machines[0] is call.servers[0]
