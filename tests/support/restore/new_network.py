"""The network and the machines of a rebuilt cluster."""

from __future__ import annotations

from drkit.providers import naming

NETWORK = {
    "id": 7,
    "name": "k3s-net",
    "ip_range": "10.0.0.0/16",
    "subnets": [{"ip_range": "10.0.0.0/24", "network_zone": "eu-central", "type": "cloud"}],
    "routes": [],
}
NEW = naming.new_names(["mgr", "mgr2", "w1", "w2"], "restore-1", replace=False)
