"""The objects of the lab's sample workload."""

from __future__ import annotations

from ipaddress import IPv4Network
from typing import Any

from ruamel.yaml import YAML

from drkit_lab.image_recipes import POSTGRES
from drkit_lab.topology import LabSpec, LabTopology, plan_topology
from drkit_lab.workload import artifacts

NAMES = {
    POSTGRES: "lab/postgresql:17-a",
    artifacts.CNPG: "lab/cnpg-stand-in:b",
    artifacts.INGRESS: "lab/ingress-stand-in:c",
    artifacts.APP: "lab/docfast:d",
}


def lab(servers: int = 1, agents: int = 2) -> LabTopology:
    return plan_topology(LabSpec("x", servers, agents), IPv4Network("10.211.7.0/24"))


def load_objects(text: str) -> list[dict[str, Any]]:
    return [obj for obj in YAML(typ="safe", pure=True).load_all(text) if obj]
