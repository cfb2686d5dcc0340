"""Admin access to the restored cluster's API, and the requests that bring its nodes and workloads up.

The admin credentials are read over SSH and kept in memory only.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, NamedTuple

from drkit.cluster.api import connect
from drkit.cluster.k3s import api_port
from drkit.cluster.reach import answers
from drkit.cluster.transport import ALONE, PROMPT
from drkit.drill import lease
from drkit.errors import ClusterBusy
from drkit.restore.etcd import machine

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import ExitStack

    from drkit.cluster.api import HttpApi
    from drkit.cluster.kubeconfig import Access
    from drkit.cluster.node import Node
    from drkit.restore.engine.action import Call


class Way(NamedTuple):
    """A k3s server, its address as seen from this machine, and the path of its kubeconfig."""

    node: Node
    address: str
    kubeconfig: str
    direct: bool = False
    """Whether ``address`` is known to lead to this server from here. Otherwise only SSH is used: the live cluster may
    have the same address, and after an etcd restore it also has the same CA, so TLS cannot tell the two apart."""


class NewCluster:
    """A lazily opened admin connection to the target cluster. Thread-safe.

    The API is reached directly if that is safe (``ApiHost.direct``) and its port is open, otherwise through SSH.

    Args:
        locate: returns the first server. It is called only once k3s is running there.
        stack: closes the SSH tunnels.
        needs_lease: the cluster is live, so acquire its lease on first use.
    """

    def __init__(self, way: Callable[[Call], Way], stack: ExitStack, *, lives: bool) -> None:
        self._way, self._stack, self._to_hold = way, stack, lives
        self._lock = threading.Lock()
        self._api: HttpApi | None = None
        self._through: tuple[str, int] | None = None
        self._held: lease.Holding | None = None

    def api(self, call: Call) -> HttpApi:
        """Return the API client, reconnecting if the SSH tunnel has dropped.

        Raises:
            RestoreFailed: the server has no kubeconfig.
            NodeUnreachable: the server does not respond.
            ClusterBusy: a drill or another restore holds the lease, or has taken it over.
        """
        with self._lock:
            tunnel_is_down = self._through is not None and not answers(*self._through)
            if self._api is None or tunnel_is_down:
                access, self._through = reached(self._way(call), self._stack)
                if self._held is not None:
                    self._held.go_on(connect(access, PROMPT))
                elif self._to_hold:
                    acquisition = lease.hold(connect(access, PROMPT), f"restore {call.restore}", say=call.note)
                    self._held = self._stack.enter_context(acquisition)
                self._api = connect(access, ALONE)
            if self._held is not None and self._held.lost:
                raise ClusterBusy(
                    "the restore stopped because the cluster's lease was lost: "
                    + self._held.lost,
                    "wait until no other drill or restore is using the cluster",
                )
            return self._api


def reached(way: Way, stack: ExitStack) -> tuple[Access, tuple[str, int] | None]:
    """Return the admin credentials and, if an SSH tunnel had to be opened, its local host and port.

    Raises:
        RestoreFailed: the server has no kubeconfig.
        NodeUnreachable: the server does not respond.
    """
    host, port, tunnel = way.address, api_port(way.node.read(way.kubeconfig) or b""), None
    if not (way.direct and answers(host, port)):
        host, port = tunnel = stack.enter_context(way.node.forward("127.0.0.1", port))
    url_host = f"[{host}]" if ":" in host else host
    return machine.access(way.node, way.kubeconfig, f"https://{url_host}:{port}"), tunnel
