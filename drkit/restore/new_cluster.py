"""The API of the cluster that is brought back, as its administrator: what proves who that is stays in memory."""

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
    """A server of the cluster, its address as seen from here, and where its kubeconfig is there."""

    node: Node
    address: str
    kubeconfig: str
    direct: bool = False
    """Whether ``address`` is known to lead to this server from here. Otherwise only SSH is used: the live cluster may
    have the same address, and after an etcd restore it also has the same CA, so TLS cannot tell the two apart."""


class NewCluster:
    """Made once for an attempt. Safe to use from several threads.

    The API is reached directly if that is safe (``Way.direct``) and its port answers, otherwise through SSH.

    Args:
        way: to the first server, whose k3s runs when it is asked for.
        stack: ends the ways through SSH.
        lives: others may work on it as well: its Lease is held from the first time on that it is asked for.
    """

    def __init__(self, way: Callable[[Call], Way], stack: ExitStack, *, lives: bool) -> None:
        self._way, self._stack, self._to_hold = way, stack, lives
        self._lock = threading.Lock()
        self._api: HttpApi | None = None
        self._through: tuple[str, int] | None = None
        self._held: lease.Holding | None = None

    def api(self, call: Call) -> HttpApi:
        """It. Nothing is asked of it yet.

        Raises:
            RestoreFailed: the server has no kubeconfig.
            NodeUnreachable: the server does not answer.
            ClusterBusy: a drill, or somebody else's restore, is at work there, or has been meanwhile.
        """
        with self._lock:
            is_cut = self._through is not None and not answers(*self._through)
            if self._api is None or is_cut:
                access, self._through = reached(self._way(call), self._stack)
                if self._held is not None:
                    self._held.go_on(connect(access, PROMPT))
                elif self._to_hold:
                    held = lease.hold(connect(access, PROMPT), f"restore {call.restore}", say=call.note)
                    self._held = self._stack.enter_context(held)
                self._api = connect(access, ALONE)
            if self._held is not None and self._held.lost:
                raise ClusterBusy(
                    "this restore does nothing more in the cluster, whose lease was lost while it worked there: "
                    + self._held.lost,
                    "wait until nobody else works on the cluster",
                )
            return self._api


def reached(way: Way, stack: ExitStack) -> tuple[Access, tuple[str, int] | None]:
    """How the API is asked, and host and port here that lead through SSH to it, where it is not reached directly.

    Raises:
        RestoreFailed: the server has no kubeconfig.
        NodeUnreachable: the server does not answer.
    """
    host, port, through = way.address, api_port(way.node.read(way.kubeconfig) or b""), None
    if not (way.direct and answers(host, port)):
        host, port = through = stack.enter_context(way.node.forward("127.0.0.1", port))
    shown = f"[{host}]" if ":" in host else host
    return machine.access(way.node, way.kubeconfig, f"https://{shown}:{port}"), through
