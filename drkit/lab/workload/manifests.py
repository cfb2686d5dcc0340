"""The workload's manifests, rendered from the templates in ``manifests/``, and their secrets."""

from __future__ import annotations

import hashlib
import hmac
import json
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.lab.recipes import POSTGRES
from drkit.lab.topology import Role
from drkit.lab.workload.images import APP, CNPG, INGRESS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.lab.topology import Container, Topology

_DIRECTORY = Path(__file__).with_name("manifests")
_CNPG = Path(__file__).parents[1] / "cnpg"
_FEWEST_NODES = 2


@dataclass(frozen=True)
class Site:
    """An instance of the sample application. ``name`` is also its namespace and the name of its objects."""

    name: str
    database: str
    replicas: int
    title: str

    def host(self, zone: str) -> str:
        return f"{self.name}.{zone}"


SITES = (
    Site("docfast", "docfast", 2, "docfast of drkit's lab"),
    Site("docfast-staging", "docfast_staging", 1, "docfast of drkit's lab, staging"),
)


def workers(lab: Topology) -> tuple[Container, ...]:
    """Return the nodes for the workload's pods: the agents, or all nodes if there are too few agents."""
    agents = lab.by_role(Role.AGENT)
    return agents if len(agents) >= _FEWEST_NODES else lab.nodes


def is_enough(lab: Topology) -> bool:
    """Return whether two replicas can run on different nodes."""
    return len(workers(lab)) >= _FEWEST_NODES


def password(token: str) -> str:
    """Derive the application's database password from the lab's token."""
    return hmac.new(token.encode(), b"docfast", hashlib.sha256).hexdigest()[:32]


def definitions() -> str:
    """Return the CRDs, which must be applied before their objects."""
    return _joined(_CNPG / "crds.yaml", _DIRECTORY / "30-definitions.yaml")


def operator(images: Mapping[str, str]) -> str:
    """Return the manifests of the CloudNativePG stand-in."""
    return _filled((_CNPG / "operator.yaml").read_text(encoding="utf-8"), {"CNPG": images[CNPG]})


def objects(lab: Topology, images: Mapping[str, str], token: str, *, traefik: str | None = None) -> str:
    """Return all other objects. With the image ``traefik``, Traefik replaces the ingress stand-in."""
    ingress = "20-traefik.yaml" if traefik else "20-ingress.yaml"
    common = {
        "POSTGRESQL": images[POSTGRES],
        "INGRESS": traefik or images[INGRESS],
        "INGRESS_CLASS": "traefik" if traefik else "ingress-stand-in",
        "APP": images[APP],
        "PASSWORD": password(token),
        "NODES": str(lab.subnet),
    }
    parts = [_filled(_joined(_DIRECTORY / "10-postgres.yaml", _DIRECTORY / ingress), common)]
    template = (_DIRECTORY / "40-docfast.yaml").read_text(encoding="utf-8")
    for site in SITES:
        site_values = {
            "NAME": site.name,
            "DATABASE": site.database,
            "REPLICAS": str(site.replicas),
            "TITLE": site.title,
            "HOST": site.host(lab.zone),
        }
        parts.append(_filled(template, {**common, **site_values}))
    return "\n---\n".join(parts)


def coredns_patch() -> str:
    """Return the reference cluster's CoreDNS patch on one line. A k3s upgrade or rebuild loses it."""
    return json.dumps(json.loads((_DIRECTORY / "coredns-patch.json").read_text(encoding="utf-8")))


def _joined(*paths: Path) -> str:
    return "\n---\n".join(path.read_text(encoding="utf-8") for path in paths)


def _filled(text: str, values: Mapping[str, str]) -> str:
    for name, value in values.items():
        text = text.replace(f"@{name}@", value)
    return text
