"""Nodes, with the roles and arguments that k3s records on them, and the plans that upgrade them.

Each view reads fields of a Kubernetes object: from the path in ``at``, or else from the key with the field's name in
camel case. A missing or malformed field has its default.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Literal

from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import Items, LabelSelector, ObjectView, View, api_resource, at
from drkit.common.values import Timestamp

REQUIRED_AFFINITY = "requiredDuringSchedulingIgnoredDuringExecution"
HOSTNAME_LABEL = "kubernetes.io/hostname"
CONTROL_PLANE_LABEL = "node-role.kubernetes.io/control-plane"
_MASTER_LABEL = "node-role.kubernetes.io/master"
ETCD_LABEL = "node-role.kubernetes.io/etcd"
INTERNAL_IP = "InternalIP"
_EXTERNAL_IP = "ExternalIP"


class NodeAddress(View):
    """An IP address or host name of a node."""

    type: str = ""
    address: str = ""


class NodeTaint(View):
    """Keeps pods without a matching toleration off a node."""

    key: str = ""
    value: str = ""
    effect: str = ""
    time_added: Timestamp | None = None


class NodeView(ObjectView):
    """A k3s server or an agent."""

    resource = api_resource("v1", "nodes", "Node", namespaced=False)

    uid: str = at("metadata.uid", default="")
    resource_version: str | None = at("metadata.resourceVersion", default=None)
    cordoned: bool = at("spec.unschedulable", default=False)
    taints: Items[NodeTaint] = at("spec.taints", default=())
    pod_cidr: str = at("spec.podCIDR", default="")
    pod_cidrs: Items[str] = at("spec.podCIDRs", default=())
    addresses: Items[NodeAddress] = at("status.addresses", default=())
    version: str = at("status.nodeInfo.kubeletVersion", default="")
    """The version of k3s, such as ``v1.34.4+k3s1``."""
    architecture: str = at("status.nodeInfo.architecture", default="")
    """As Kubernetes names it, such as ``amd64``."""

    @property
    def is_server(self) -> bool:
        """Whether the node runs the control plane of k3s."""
        return CONTROL_PLANE_LABEL in self.labels or _MASTER_LABEL in self.labels

    @property
    def role(self) -> Literal["server", "agent"]:
        return "server" if self.is_server else "agent"

    @property
    def is_etcd_member(self) -> bool:
        return ETCD_LABEL in self.labels

    @property
    def is_etcd_voter(self) -> bool:
        """Whether an etcd member counts for the quorum. True unless k3s reports otherwise (pkg/etcd/etcd.go)."""
        return self.condition("EtcdIsVoter").status in {"", "True"}

    @property
    def permanent_taints(self) -> list[NodeTaint]:
        """The taints except those that the control plane adds and removes as the state of the node changes."""
        return [taint for taint in self.taints if not taint.key.startswith("node.kubernetes.io/")]

    @property
    def accepts_workloads(self) -> bool:
        """Whether no permanent taint keeps ordinary pods off the node."""
        return not any(taint.effect in {"NoSchedule", "NoExecute"} for taint in self.permanent_taints)

    @property
    def pod_ranges(self) -> tuple[str, ...]:
        """The networks of the pods on this node, such as ``10.42.1.0/24``; empty if it has none."""
        if self.pod_cidrs:
            return self.pod_cidrs
        if self.pod_cidr:
            return (self.pod_cidr,)
        return ()

    @property
    def ips(self) -> tuple[str, ...]:
        """The IP addresses, internal ones first."""
        return (*self.addresses_of(INTERNAL_IP), *self.addresses_of(_EXTERNAL_IP))

    @property
    def all_addresses(self) -> set[str]:
        """The IP addresses and host names."""
        return {entry.address for entry in self.addresses}

    @property
    def address(self) -> str:
        """The address for SSH, or the name of a node that has no IP address.

        An external address is preferred, because drkit rarely runs inside the private network. Of two IP families,
        Kubernetes lists the main one first.
        """
        return next(iter((*self.addresses_of(_EXTERNAL_IP), *self.ips)), self.name)

    def addresses_of(self, address_type: str) -> list[str]:
        """Return the addresses of one type, such as ``InternalIP``."""
        return [entry.address for entry in self.addresses if entry.type == address_type and entry.address]

    def as_server(self, name: str, address: str) -> NodeView:
        """Return the node as ``cluster.servers`` describes it: a k3s server with this name and address for SSH."""
        # The property ``address`` returns the first external address, so this one takes precedence.
        return self.replace(
            name=name,
            labels={**self.labels, CONTROL_PLANE_LABEL: "true"},
            addresses=(NodeAddress(type=_EXTERNAL_IP, address=address), *self.addresses),
        )

    @property
    def k3s_args(self) -> tuple[str, ...]:
        """The arguments of k3s, including those from its configuration files; empty if they are not recorded."""
        try:
            args = json.loads(self.annotations.get("k3s.io/node-args", ""))
        except (ValueError, RecursionError):
            return ()

        return tuple(arg for arg in fields.items(args) if isinstance(arg, str))

    @property
    def api_port(self) -> int:
        """The port of the API server on a k3s server."""
        return k3s.port_argument(self.k3s_args, "https-listen-port") or k3s.API_PORT

    @property
    def supervisor_port(self) -> int:
        """The port on which other nodes join a k3s server."""
        return k3s.port_argument(self.k3s_args, "supervisor-port") or self.api_port

    @property
    def client_port(self) -> int:
        """The loopback port of an agent's proxy to the API."""
        return k3s.port_argument(self.k3s_args, "lb-server-port") or k3s.CLIENT_PORT


class DrainSettings(View):
    """How an upgrade empties a node."""

    disable_eviction: bool = False


class UpgradePlanView(ObjectView):
    """A Plan of system-upgrade-controller."""

    resource = api_resource("upgrade.cattle.io/v1", "plans", "Plan")

    concurrency: int = at("spec.concurrency", default=0)
    """How many nodes are upgraded at the same time."""
    selector: LabelSelector | None = at("spec.nodeSelector", default=None)
    drain: DrainSettings | None = at("spec.drain", default=None)
    """None if the plan does not drain nodes."""

    @property
    def evicts(self) -> bool:
        """Whether the plan drains a node first, and respects disruption budgets in doing so."""
        return self.drain is not None and not self.drain.disable_eviction

    def selects(self, node: NodeView) -> bool:
        """Return whether the plan upgrades a node. Without a selector, it upgrades none."""
        return self.selector is not None and self.selector.matches(node.labels)


def selects_node(pod_spec: Object, node: NodeView) -> bool:
    """Return whether a node meets a pod's ``nodeName``, ``nodeSelector`` and required node affinity."""
    has_name = fields.text(pod_spec, "nodeName") in {"", node.name}
    has_labels = fields.strings(pod_spec, "nodeSelector").items() <= node.labels.items()

    terms = required_node_terms(pod_spec)
    has_affinity = not terms or any(_matches_term(term, node) for term in terms)

    return has_name and has_labels and has_affinity


def eligible_nodes(pod_spec: Object, nodes: Iterable[NodeView]) -> list[NodeView]:
    """Return the nodes that a pod selects, and whose permanent taints it tolerates."""
    selected = [node for node in nodes if selects_node(pod_spec, node)]
    return [node for node in selected if all(_tolerates(pod_spec, taint) for taint in node.permanent_taints)]


def _tolerates(pod_spec: Object, taint: NodeTaint) -> bool:
    if taint.effect == "PreferNoSchedule":
        return True

    return any(_matches_taint(toleration, taint) for toleration in fields.items(pod_spec, "tolerations"))


def _matches_taint(toleration: Object, taint: NodeTaint) -> bool:
    has_key = fields.text(toleration, "key") in {"", taint.key}
    has_value = fields.text(toleration, "operator") == "Exists" or fields.text(toleration, "value") == taint.value
    has_effect = fields.text(toleration, "effect") in {"", taint.effect}

    return has_key and has_value and has_effect


def required_node_terms(pod_spec: Object) -> list[Object]:
    """Return the terms of a pod's required node affinity. A node has to match one of them."""
    return fields.items(pod_spec, "affinity", "nodeAffinity", REQUIRED_AFFINITY, "nodeSelectorTerms")


def hostnames_in(terms: Iterable[Object]) -> list[str]:
    """Return the hostname labels that the terms of a node affinity list."""
    hostnames: list[str] = []
    for term in terms:
        for expression in fields.items(term, "matchExpressions"):
            if expression.get("key") == HOSTNAME_LABEL and expression.get("operator") == "In":
                hostnames += [str(value) for value in expression.get("values") or []]

    return hostnames


def _matches_term(term: Object, node: NodeView) -> bool:
    by_name = {"matchExpressions": fields.items(term, "matchFields")}
    return fields.selector_matches(term, node.labels) and fields.selector_matches(by_name, {"metadata.name": node.name})
