"""Constants and pod helpers for the cluster that most k3s tests share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tests.support.k3s.machines import PROBE
from tests.support.k3s.nodes import Node

SECRET = "a-token-for-tests"
TAINT = "node-role.kubernetes.io/control-plane=true:NoSchedule"

SNAPSHOTS = "/var/lib/rancher/k3s/server/db/snapshots"


@dataclass(frozen=True)
class Cluster:
    """One server, and agents with the label ``tier=worker``."""

    server: Node
    agents: tuple[Node, ...]

    @property
    def nodes(self) -> tuple[Node, ...]:
        return (self.server, *self.agents)


def container(name: str, **overrides: object) -> dict[str, Any]:
    """Return the spec of a probe container that responds with ``name``."""
    return {
        "name": "probe",
        "image": PROBE,
        "imagePullPolicy": "Never",
        "env": [{"name": "NAME", "value": name}],
        **overrides,
    }


def pod(name: str, node: str) -> list[dict[str, Any]]:
    """Return a pod on the given node and a Service of the same name."""
    spec = {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container(name)]}
    service = {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}
    return [
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": service},
    ]


def pods_running(server: Node) -> set[str]:
    """Return the names of the ready pods."""
    return {
        item["metadata"]["name"]
        for item in server.get("pods")["items"]
        if any(status["ready"] for status in item["status"].get("containerStatuses", []))
    }


def heartbeat(server: Node, name: str) -> str:
    """Return when a node last renewed its lease, or an empty string if unknown."""
    result = server.kubectl("get", "lease", "--namespace=kube-node-lease", name, "--output=jsonpath={.spec.renewTime}")
    return result.output if result.succeeded else ""
