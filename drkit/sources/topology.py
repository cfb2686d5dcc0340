"""Source ``topology``: the nodes and the infrastructure around them, as one JSON document."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.errors import DrkitError, SourceFailed
from drkit.sources.port import MemoryStream
from drkit.topology import hetzner, select
from drkit.topology import nodes as topology_nodes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from drkit.cluster.kube import Kube
    from drkit.cluster.node import Node
    from drkit.sources.port import SourceStream

FORMAT = 1
_SIDE_BY_SIDE = 8


@dataclass(frozen=True)
class TopologySource:
    """The topology as reported by the cluster's API, its hosts and the Hetzner Cloud API, where available."""

    kube: Kube | None
    hosts: Sequence[Node]
    project: Callable[[], hetzner.Project] | None
    name: str = "topology"
    kind: str = "topology"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "topology.json"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Collect the topology. An unreachable host is listed in the document and causes only a warning.

        Raises:
            SourceFailed: an API request failed, or neither the cluster's API nor any host provided data.
        """
        nodes = self._nodes()
        hosts, missing = self._looked_at({cidr for node in nodes for cidr in node["pod_cidrs"]})
        if missing and not hosts and not nodes:
            raise SourceFailed("no host is reachable: " + "; ".join(missing.values()))
        document: dict[str, Any] = {"format": FORMAT, "nodes": nodes, "hosts": hosts, "missing": missing}
        if self.project is not None:
            names = {node["name"] for node in nodes} | {host.name for host in self.hosts}
            document["hetzner"] = select.belonging(self.project(), names, self._addresses(nodes, hosts))
        content = json.dumps(document, indent=1, sort_keys=True, ensure_ascii=False).encode() + b"\n"
        with MemoryStream(content, details(document)) as stream:
            yield stream

    def _nodes(self) -> list[dict[str, Any]]:
        if self.kube is None:
            return []
        nodes = [node for page in self.kube.pages("/api/v1/nodes") for node in page["items"]]
        return sorted((topology_nodes.from_api(node) for node in nodes), key=lambda node: str(node["name"]))

    def _looked_at(self, pod_ranges: set[str]) -> tuple[dict[str, Any], dict[str, str]]:
        """Inspect all hosts in parallel and return the results and the errors, by host name."""
        hosts: dict[str, Any] = {}
        missing: dict[str, str] = {}
        with ThreadPoolExecutor(_SIDE_BY_SIDE, "topology") as pool:
            futures = {host.name: pool.submit(topology_nodes.look, host) for host in self.hosts}
        for name, future in futures.items():
            try:
                hosts[name] = topology_nodes.without_pods(future.result(), pod_ranges)
            except DrkitError as error:
                missing[name] = error.message
        return hosts, missing

    @staticmethod
    def _addresses(nodes: list[dict[str, Any]], hosts: dict[str, Any]) -> set[str]:
        return topology_nodes.addresses(nodes).union(*map(topology_nodes.own_addresses, hosts.values()))


def details(document: dict[str, Any]) -> dict[str, Any]:
    """Return the descriptor details of a topology: counts, and a warning for each unreachable host."""
    collections = document.get("hetzner", {})
    counts = {"nodes": len(document["nodes"]), "hosts": len(document["hosts"])}
    return {
        "counts": {**counts, **{f"hetzner {name}": len(items) for name, items in collections.items()}},
        "warnings": [f"topology: {name} could not be inspected: {reason}" for name, reason in document["missing"].items()],
    }
