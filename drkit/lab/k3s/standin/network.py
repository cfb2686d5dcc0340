"""A node's networking: CNI configuration, routes to other nodes' pods, and the API server proxy."""

from __future__ import annotations

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from . import components, log, paths
from .kube import ApiError
from .processes import run

if TYPE_CHECKING:
    from .kube import Kube

_FORWARD = Path("/proc/sys/net/ipv4/ip_forward")
_PROTOCOL = "155"
"""Marks the stand-in's own routes, so that it removes no others."""


@dataclass
class Network:
    """A controller that derives this node's CNI configuration and routes from the Node objects."""

    kube: Kube
    node: str
    cluster_cidr: str

    def prepare(self) -> None:
        """Enable forwarding and masquerading of pod traffic."""
        _allow_forwarding()
        _masquerade(self.cluster_cidr)

    def is_known(self) -> bool:
        try:
            return self.kube.get(f"/api/v1/nodes/{self.node}") is not None
        except ApiError:
            return False

    def refresh(self) -> None:
        """Update the CNI configuration and the routes.

        Raises:
            NodeApiError: an API request failed.
            FatalError: a route could not be set.
        """
        nodes = self.kube.list("/api/v1/nodes")
        for node in nodes:
            if node["metadata"]["name"] == self.node and node["spec"].get("podCIDR"):
                _write_cni(node["spec"]["podCIDR"])
        self._set_routes(components.routes(nodes, self.node))

    def _set_routes(self, wanted: dict[str, str]) -> None:
        current = self._present()
        for pod_cidr in current.keys() - wanted.keys():
            log.info(f"Removing the route to {pod_cidr}")
            run(["ip", "route", "del", pod_cidr, "proto", _PROTOCOL])
        for pod_cidr, gateway in wanted.items():
            if current.get(pod_cidr) != gateway:
                log.info(f"Adding a route to {pod_cidr} via {gateway}")
                run(["ip", "route", "replace", pod_cidr, "via", gateway, "proto", _PROTOCOL])

    @staticmethod
    def _present() -> dict[str, str]:
        entries = json.loads(run(["ip", "-json", "route", "show", "proto", _PROTOCOL]) or "[]")
        return {route["dst"]: route.get("gateway", "") for route in entries}


def _write_cni(pod_cidr: str) -> None:
    text = json.dumps(components.cni(pod_cidr), indent=1)
    if paths.CNI_CONFIG.exists() and paths.CNI_CONFIG.read_text() == text:
        return
    log.info(f"Using pod CIDR {pod_cidr}")
    paths.CNI_CONFIG.parent.mkdir(parents=True, exist_ok=True)
    # Write in place: containerd reloads on a write, but not on a rename.
    paths.CNI_CONFIG.write_text(text)


def _allow_forwarding() -> None:
    if _FORWARD.read_text().strip() != "1":
        _FORWARD.write_text("1")


def _masquerade(cluster_cidr: str) -> None:
    # Only traffic that leaves the pod network gets the node's address.
    rule = ["POSTROUTING", "-s", cluster_cidr, "!", "-d", cluster_cidr, "-j", "MASQUERADE"]
    table = ["iptables", "-w", "-t", "nat"]
    if subprocess.run([*table, "-C", *rule], check=False, capture_output=True).returncode != 0:
        run([*table, "-A", *rule])


def services_are_routed() -> bool:
    """Return whether kube-proxy has synced. KUBE-SERVICES is never empty afterwards."""
    rules = subprocess.run(
        ["iptables", "-w", "-t", "nat", "-S", "KUBE-SERVICES"], check=False, capture_output=True, text=True
    )
    return "-A KUBE-SERVICES" in rules.stdout


def remove_stale_cni() -> None:
    """Remove the previous CNI configuration, so that no pod starts before the pod range is known."""
    paths.CNI_CONFIG.unlink(missing_ok=True)
