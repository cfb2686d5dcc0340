"""Nodes that are reached through the SSH server that the tests start."""

from __future__ import annotations

from drkit.cluster.nodes.ssh import SshNode
from drkit_lab.storage_box_server import BorgServer
from tests.support.ssh_logins import host_ssh_settings


def new_node(host: BorgServer, **changed: object) -> SshNode:
    return SshNode("w1", "127.0.0.1", host_ssh_settings(host, **changed))
