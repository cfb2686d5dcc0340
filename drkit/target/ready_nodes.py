"""Waiting until the nodes of a new cluster are ready."""

from __future__ import annotations

from collections.abc import Iterable
from operator import not_
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_with_kind
from drkit.cluster.kube.resources import NODES
from drkit.common.errors import KubeUnreachable, RestoreFailed
from drkit.common.waiting import poll

NODE_READY_SECONDS = 600.0
"""Includes the time to pull the images of the network plugin."""
_POLL_SECONDS: Final = 1.0
_NO_NETWORK: Final = "container runtime network not ready"
"""The kubelet's message while the pod network is missing."""


def wait_for_nodes(api: KubeApi, names: Iterable[str], seconds: float, *, network: bool = True) -> None:
    """Wait up to ``seconds`` until the named nodes exist and are ready.

    Old nodes with the same names must already be deleted; see ``remove_stale_objects``.

    Args:
        network: if false, also accept a node that is only waiting for the pod network.

    Raises:
        RestoreFailed: the wait timed out.
    """
    expected = list(names)
    unready = poll(
        lambda: _unready_nodes(api, expected, network=network), until=not_, seconds=seconds, interval=_POLL_SECONDS
    )

    if unready:
        raise RestoreFailed(
            f"after {seconds:.0f} s these nodes are not ready: {', '.join(unready)}",
            "check the logs on these nodes: journalctl -u k3s, or -u k3s-agent",
        )


def _unready_nodes(api: KubeApi, names: Iterable[str], *, network: bool) -> list[str]:
    """Return the nodes that are not ready or, while the API server is down, the error message in their place."""
    try:
        nodes = {node["metadata"]["name"]: node for node in list_with_kind(api, NODES)}
    except KubeUnreachable as error:
        return [error.message]

    return [name for name in names if not is_node_ready(nodes.get(name), network=network)]


def is_node_ready(node: Object | None, *, network: bool = True) -> bool:
    """Return whether a Node exists and is ready.

    Args:
        network: if false, also accept a node that is only waiting for the pod network. The kubelet reports that in the
            condition's message (k8s.io/kubernetes, pkg/kubelet/kubelet.go).
    """
    ready = fields.condition(node, "Ready")
    if ready.get("status") == "True":
        return True

    return not network and fields.text(ready, "message").startswith(_NO_NETWORK)
