"""Kubernetes settings of nodes and workloads: failure detection, eviction, replicas and probes."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from drkit.cluster import fields
from drkit.config.times import length
from drkit.posture.settings import NodeLoss, Setting
from drkit.posture.snapshot import is_server

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from drkit.cluster.kube import Object
    from drkit.posture.snapshot import Snapshot

_ARGUMENTS: Final = "k3s.io/node-args"
"""Holds the arguments of k3s as a JSON list, with secrets masked (k3s: pkg/nodeconfig/nodeconfig.go)."""

HEARTBEAT: Final = Setting(10, "kubelet's default: a quarter of the lease of 40 s")
PERIOD: Final = Setting(5, "default of node-monitor-period")
_GRACE: Final = Setting(50, "default of node-monitor-grace-period since Kubernetes 1.32")
_OLD_GRACE: Final = Setting(40, "default of node-monitor-grace-period before Kubernetes 1.32")
_LONGER_GRACE: Final = (1, 32, 0)
EVICTION: Final = Setting(300, "default of default-unreachable-toleration-seconds")


def words(snapshot: Snapshot) -> dict[str, tuple[str, ...]]:
    """Return the arguments that k3s was started with, by node."""
    by_node = {fields.name(node): _annotated(node) for node in snapshot.of("nodes")}
    return {name: annotated or tuple(snapshot.told.get(name, ())) for name, annotated in by_node.items()}


def _annotated(node: Object) -> tuple[str, ...]:
    try:
        args = json.loads(fields.text(node, "metadata", "annotations", _ARGUMENTS))
    except (ValueError, RecursionError):
        return ()
    return tuple(arg for arg in args if isinstance(arg, str)) if isinstance(args, list) else ()


def addresses(nodes: Iterable[Object]) -> tuple[tuple[str, str], ...]:
    """Return a pair of address and node name for every node address."""
    pairs = {
        (fields.text(address, "address"), fields.name(node))
        for node in nodes
        for address in fields.items(node, "status", "addresses")
        if fields.text(address, "type") in {"InternalIP", "ExternalIP"}
    }
    return tuple(sorted(pairs))


def version(nodes: Iterable[Object]) -> str:
    """Return the oldest server version, or the oldest node version if no server is known."""
    all_nodes = list(nodes)
    candidates = [node for node in all_nodes if is_server(node)] or all_nodes
    versions = [fields.text(node, "status", "nodeInfo", "kubeletVersion") for node in candidates]
    return min(filter(fields.version, versions), key=lambda text: fields.version(text) or (0, 0, 0), default="")


def component(told: Mapping[str, Sequence[str]], option: str, argument: str) -> tuple[str, str] | None:
    """Return the value and origin of a component argument, such as one in ``kube-controller-manager-arg``.

    If servers differ, the highest value is returned, because any server may be the leader.
    """
    matches = []
    for node, args in told.items():
        for entry in fields.options(args, option):
            key, equals, value = entry.removeprefix("--").partition("=")
            if key == argument and equals:
                matches.append((value, f"{option} of {node}: {argument}={value}"))
    return max(matches, key=lambda entry: length(entry[0]) or 0.0, default=None)


def _duration(told: Mapping[str, Sequence[str]], option: str, argument: str, default: Setting) -> Setting:
    configured = component(told, option, argument)
    seconds = length(configured[0]) if configured else None
    return default if configured is None or not seconds else Setting(seconds, configured[1])


def loss(nodes: Iterable[Object], told: Mapping[str, Sequence[str]]) -> NodeLoss:
    """Return the settings for the detection of a lost node."""
    manager = "kube-controller-manager-arg"
    server_version = fields.version(version(nodes))
    grace = _OLD_GRACE if server_version is not None and server_version < _LONGER_GRACE else _GRACE
    return NodeLoss(
        HEARTBEAT,
        _duration(told, manager, "node-monitor-period", PERIOD),
        _duration(told, manager, "node-monitor-grace-period", grace),
    )


def eviction(told: Mapping[str, Sequence[str]]) -> Setting:
    """Return how long pods without their own toleration stay on a lost node.

    Source: Kubernetes, plugin/pkg/admission/defaulttolerationseconds.
    """
    return _duration(told, "kube-apiserver-arg", "default-unreachable-toleration-seconds", EVICTION)


def election() -> Setting:
    """Return etcd's election timeout, which is set in the source of k3s."""
    return Setting(5, "k3s default: ElectionTimeout in pkg/etcd/etcd.go")
