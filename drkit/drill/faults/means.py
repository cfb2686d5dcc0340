"""What faults are done with: how the cluster's machines, its API and its provider are reached."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from drkit.cluster.kube import Api
    from drkit.cluster.node import Node
    from drkit.drill.faults.watchdog import Watchdog
    from drkit.providers.power import Power

_RUN = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]{0,150}")
"""Characters that are safe in the names of systemd units, files and nftables tables."""


@dataclass(frozen=True)
class Means:
    """Access to the nodes, the API and the provider, shared by the faults of one drill.

    Attributes:
        run: the drill's id, used in the name of every unit, file and table that a fault creates.
        servers: the control plane nodes. Faults that use the API arm their revert there.
        power: the provider's control of server power and the load balancer.
        watchdog: runs the revert for servers that are powered off.
        allow_unwatched: whether provider faults may be injected without a watchdog.
        k3s_binary: the binary that ``upgrade-k3s`` installs.
        pod: the pod that drkit runs in, if any.
    """

    run: str
    cluster: str
    nodes: Mapping[str, Node]
    servers: tuple[str, ...] = ()
    kube: Api | None = field(default=None, repr=False)
    power: Power | None = field(default=None, repr=False)
    watchdog: Watchdog | None = field(default=None, repr=False)
    unwatched: bool = False
    k3s_binary: Path | None = None
    pod: str = ""

    def __post_init__(self) -> None:
        if _RUN.fullmatch(self.run) is None:
            raise ValueError(f"invalid run id: {self.run!r}")

    def name(self, number: int) -> str:
        """Return the unique name of the injection with this index."""
        return f"{self.run}-{number}"

    def node(self, name: str) -> Node:
        """Return the connection to a node, or raise ``PreflightFailed`` if none is configured."""
        connection = self.nodes.get(name)
        if connection is None:
            raise PreflightFailed(f"no SSH access configured for node {name}", "see cluster.ssh in drkit.yaml")
        return connection

    def api(self) -> Api:
        """Return the Kubernetes API, or raise ``PreflightFailed`` if none is configured."""
        if self.kube is None:
            raise PreflightFailed("no access to the cluster's API configured", "see cluster.kubeconfig in drkit.yaml")
        return self.kube

    def provider(self) -> Power:
        """Return the provider, or raise ``PreflightFailed`` if none is configured."""
        if self.power is None:
            raise PreflightFailed(
                "no provider configured to control server power and the load balancer",
                "set drills: {provider: hetzner, token: …} in drkit.yaml, with a read-write token",
            )
        return self.power
