"""Connect to a node."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

from drkit.cluster.local import LocalNode, is_here
from drkit.cluster.ssh import SshNode

if TYPE_CHECKING:
    from drkit.cluster.node import Node
    from drkit.config.model import Ssh


_LOOK_SECONDS = 3.0


def reach(name: str, address: str, ssh: Ssh) -> Node:
    """Return a node that connects on first use."""
    # Behind a jump host, the address belongs to another network, even if this machine has the same one.
    return LocalNode(name) if not ssh.jump and is_here(address) else SshNode(name, address, ssh)


def answers(host: str, port: int) -> bool:
    """Return whether a TCP connection succeeds."""
    try:
        with socket.create_connection((host, port), _LOOK_SECONDS):
            return True
    except OSError:
        return False
