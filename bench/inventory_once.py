"""``python -m bench.inventory_once KUBECONFIG NODE``: print the number of volumes, and the inventory's CPU seconds."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from drkit.cluster.kube.client import connect
from drkit.cluster.kube.kubeconfig import load_kubeconfig
from drkit.cluster.nodes.inventory import LocalNode
from drkit.config.model import Config
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.kinds import discover_kind, find_kind, record_inventory, report_inventory


def _cpu_seconds() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def main() -> None:
    """Measure from the point at which a backup is connected to the cluster."""
    kubeconfig, node = sys.argv[1:]
    vaults = {"cluster": {"url": "unused", "passphrase": {"env": "UNUSED"}}}
    config = Config.model_validate({"cluster": {"kubeconfig": kubeconfig}, "vaults": vaults})

    api = connect(load_kubeconfig(Path(kubeconfig)))
    api.get("/version")
    call = DiscoveryCall(config, api, nodes=(LocalNode(node),))

    started = _cpu_seconds()
    volumes = discover_kind(find_kind("volumes"), call)
    record_inventory(call)
    report_inventory(call)
    print(len(volumes), _cpu_seconds() - started)


if __name__ == "__main__":
    main()
