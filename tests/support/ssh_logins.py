"""Logins to the SSH server that the tests start."""

from __future__ import annotations

import os
import pwd

import pytest

from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import NodeUnreachable
from drkit.config.sections import SshConfig
from drkit_lab.storage_box_server import BorgServer

USER = pwd.getpwuid(os.geteuid()).pw_name


def host_ssh_settings(host: BorgServer, **changed: object) -> SshConfig:
    return SshConfig.model_validate(
        {"user": USER, "key": host.key, "known_hosts": host.known_hosts, "port": host.port, **changed}
    )


def failure(node: SshNode) -> NodeUnreachable:
    """Return the error that running a command on the node raises."""
    with pytest.raises(NodeUnreachable) as excinfo:
        node.run(["true"], deadline=30)
    assert excinfo.value.hint
    node.close()
    return excinfo.value


def new_node(host: BorgServer, **changed: object) -> SshNode:
    return SshNode("w1", "127.0.0.1", host_ssh_settings(host, **changed))
