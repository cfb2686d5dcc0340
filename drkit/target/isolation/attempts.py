"""What the workloads of a rehearsal have tried to reach: the list of their dependencies on the outside."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_items
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.pods import PodView
from drkit.common import process
from drkit.common.text_format import join_host_port, printable_name
from drkit.common.values import Ref, Value
from drkit.target.isolation.machines import read_record
from drkit.target.isolation.sentry.lookups import placeholder_of
from drkit.target.isolation.sentry.settings import LOOKUP, RecordEntry

_PARALLEL_NODES = 16
_UNKNOWN_POD = Ref("", "unknown pod")
"""A pod that has been deleted since, or one that has only asked the cluster's DNS."""


class BlockedAttempt(Value):
    """A destination that a workload has tried to reach, at least once."""

    namespace: str
    """Empty if the sender is not known to be in one."""
    workload: str
    """Such as ``Deployment/web``. Without a namespace: ``Node/NAME`` or ``unknown pod``."""
    host: str
    """The name, if the workload has looked one up. Otherwise the address."""
    port: int = 0
    protocol: str = "tcp"
    """``tcp`` or ``udp``. Without a port: ``dns`` if no connection has followed a lookup, or else ``ip``."""

    @property
    def destination(self) -> str:
        """The text for ``rehearsal.allow``, such as ``api.example.com:443``."""
        return join_host_port(self.host, self.port) if self.port else self.host


def read_blocked_attempts(api: KubeApi, nodes: Mapping[str, Node]) -> list[BlockedAttempt]:
    """Return all attempts since the proof, sorted by namespace and workload. ``nodes`` are by their names.

    Raises:
        RestoreFailed: a node no longer has its rules.
        NodeUnreachable: a node does not respond.
    """
    with process.thread_pool(_PARALLEL_NODES, "attempts") as pool:
        records = dict(zip(nodes, pool.map(read_record, nodes.values()), strict=True))

    return list_attempts(records, list_items(api, "/api/v1/pods"), list(_inside_networks(api)))


def _inside_networks(api: KubeApi) -> Iterator[str]:
    """Yield the addresses of Services and pods. Until a node has set them up, their packets take the default route."""
    for service in list_items(api, "/api/v1/services"):
        yield from (address for address in fields.items(service, "spec", "clusterIPs") if address != "None")

    for node in list_items(api, "/api/v1/nodes"):
        yield from fields.items(node, "spec", "podCIDRs")


def list_attempts(
    records: Mapping[str, Sequence[RecordEntry]], pods: Sequence[Object], inside: Sequence[str]
) -> list[BlockedAttempt]:
    """Name the senders and the destinations in the record of each node. ``inside`` are ranges that do not count."""
    names: dict[str, set[str]] = {}
    for entries in records.values():
        for lookup in (entry for entry in entries if entry.protocol == LOOKUP):
            names.setdefault(placeholder_of(lookup.host), set()).add(lookup.host)

    pods_by_sender = _pods_by_sender(pods)

    attempts = set()
    for node, entries in records.items():
        for entry in (entry for entry in entries if not _is_inside(entry.host, inside)):
            namespace, workload = _workload_of(entry, node, pods_by_sender)
            attempt = BlockedAttempt(namespace=namespace, workload=workload, host="", port=entry.port)
            for host in names.get(entry.host, [entry.host]):
                attempts.add(attempt.replace(host=printable_name(host), protocol=printable_name(entry.protocol)))

    connected = {attempt.host for attempt in attempts if attempt.protocol != LOOKUP and attempt.namespace}
    informative = [attempt for attempt in attempts if attempt.protocol != LOOKUP or attempt.host not in connected]
    return sorted(informative, key=lambda item: (item.namespace, item.workload, item.destination, item.protocol))


def _pods_by_sender(pods: Sequence[Object]) -> dict[str, Object]:
    by_sender = {}

    # A pod that has ended still shows its address, which a newer one may have by now.
    for pod in sorted(pods, key=lambda pod: fields.text(pod, "status", "startTime")):
        static_uid = fields.text(pod, "metadata", "annotations", "kubernetes.io/config.mirror")
        by_sender[static_uid or fields.text(pod, "metadata", "uid")] = pod

        if not fields.at(pod, "spec", "hostNetwork"):
            by_sender |= {entry["ip"]: pod for entry in fields.items(pod, "status", "podIPs")}

    return by_sender


def _workload_of(entry: RecordEntry, node: str, pods_by_sender: Mapping[str, Object]) -> Ref:
    if not entry.sender:
        return Ref("", f"Node/{node}")

    pod = pods_by_sender.get(entry.sender)
    if pod is None:
        return _UNKNOWN_POD

    asks_for_others = entry.protocol == LOOKUP and fields.labels(pod).get("k8s-app") == "kube-dns"
    if asks_for_others:
        return _UNKNOWN_POD

    workload = PodView.of({"metadata": pod["metadata"]}).workload
    return Ref(fields.namespace(pod), workload or f"Pod/{fields.name(pod)}")


def _is_inside(host: str, inside: Sequence[str]) -> bool:
    with suppress(ValueError):  # a name
        address = ip_address(host)
        return address.is_multicast or any(address in ip_network(network) for network in inside)

    return False
