"""The run in which the tests inject faults, and what a fault has done to a Hetzner server."""

from __future__ import annotations

from drkit.availability.drill.faults.revert_watchdog import note_file
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.old_cluster import client, not_none

RUN = "20261122T024500Z-of-the-test"

CLUSTER = "of-the-test"
TARGET_NODE = "k3s-w1"


def leftover_notes() -> str:
    """Return the names of all revert notes, whether or not a watchdog holds them."""
    return " ".join(sorted(file.name for file in note_file("").path.parent.glob("*")))


def is_off(api: HetznerStandIn) -> bool:
    """Check the server's status independently, with the hcloud library."""
    return bool(not_none(client(api).servers.get_by_name(TARGET_NODE)).status == "off")


def is_detached(api: HetznerStandIn) -> bool:
    """Check the load balancer's targets independently, with the hcloud library."""
    targets = not_none(client(api).load_balancers.get_by_name("k3s-lb")).targets
    return not_none(client(api).servers.get_by_name(TARGET_NODE)).id not in {target.server.id for target in targets}
