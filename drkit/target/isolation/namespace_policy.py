"""The NetworkPolicy of a namespace that is a clone of another one. Nothing here changes the cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from ipaddress import ip_network

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.target.isolation.sentry.settings import DNS_PORT

POLICY_NAME = "drkit-isolation"
_NAMESPACE_LABEL = "kubernetes.io/metadata.name"

_CLUSTER_DNS = {
    "to": [
        {
            "namespaceSelector": {"matchLabels": {_NAMESPACE_LABEL: "kube-system"}},
            "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}},
        }
    ],
    "ports": [{"protocol": "UDP", "port": DNS_PORT}, {"protocol": "TCP", "port": DNS_PORT}],
}


def build_policy(clones: Collection[str], api_endpoints: Iterable[Object], operators: Iterable[Object]) -> Object:
    """Return a policy under which pods reach only the clones, the cluster's DNS and the API server.

    Args:
        clones: the namespaces that are cloned together.
        api_endpoints: the EndpointSlices of the Service ``kubernetes``. PostgreSQL's instances cannot run without it.
        operators: the pods that may connect to the clone's pods, with their replicas.
    """
    in_clones = {"key": _NAMESPACE_LABEL, "operator": "In", "values": sorted(clones)}
    peers = {"namespaceSelector": {"matchExpressions": [in_clones]}}

    # A rule without a destination would allow all.
    to_api = [rule for rule in map(_to_endpoints, api_endpoints) if rule["to"]]

    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": POLICY_NAME},
        "spec": {
            "podSelector": {},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": [peers, *map(_replicas_of, operators)]}],
            "egress": [{"to": [peers]}, _CLUSTER_DNS, *to_api],
        },
    }


def _to_endpoints(endpoint_slice: Object) -> Object:
    endpoints = fields.items(endpoint_slice, "endpoints")
    addresses = [address for endpoint in endpoints for address in endpoint["addresses"]]

    return {
        "to": [{"ipBlock": {"cidr": str(ip_network(address))}} for address in addresses],
        "ports": [{"protocol": "TCP", "port": port["port"]} for port in fields.items(endpoint_slice, "ports")],
    }


def _replicas_of(pod: Object) -> Object:
    labels = {key: value for key, value in fields.labels(pod).items() if key != "pod-template-hash"}
    return {
        "namespaceSelector": {"matchLabels": {_NAMESPACE_LABEL: fields.namespace(pod)}},
        "podSelector": {"matchLabels": labels},
    }
