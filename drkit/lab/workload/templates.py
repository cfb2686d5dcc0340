"""The workload's manifests, rendered from the templates in ``manifests/``, and their secrets."""

from __future__ import annotations

import hashlib
import hmac
import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from drkit.lab.image_recipes import POSTGRES
from drkit.lab.topology import ContainerRole
from drkit.lab.workload.pod_images import APP, CNPG, INGRESS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.lab.topology import LabContainer, LabTopology


_DIRECTORY = Path(__file__).with_name("manifests")
_CNPG = Path(__file__).parents[1] / "cnpg"
_MIN_NODES = 2

_CERTIFICATE_DAYS = 3650


@dataclass(frozen=True)
class SampleSite:
    """An instance of the sample application. ``name`` is also its namespace and the name of its objects."""

    name: str
    database: str
    replicas: int
    title: str

    def host(self, zone: str) -> str:
        return f"{self.name}.{zone}"


SITES = (
    SampleSite("docfast", "docfast", 2, "docfast of drkit's lab"),
    SampleSite("docfast-staging", "docfast_staging", 1, "docfast of drkit's lab, staging"),
)


def worker_nodes(lab: LabTopology) -> tuple[LabContainer, ...]:
    """Return the nodes for the workload's pods: the agents, or all nodes if there are too few agents."""
    agents = lab.by_role(ContainerRole.AGENT)
    return agents if len(agents) >= _MIN_NODES else lab.nodes


def has_enough_nodes(lab: LabTopology) -> bool:
    """Return whether two replicas can run on different nodes."""
    return len(worker_nodes(lab)) >= _MIN_NODES


def derive_password(token: str) -> str:
    """Derive the application's database password from the lab's token."""
    return hmac.new(token.encode(), b"docfast", hashlib.sha256).hexdigest()[:32]


def read_crds() -> str:
    """Return the CRDs, which must be applied before their objects."""
    return _concatenate(_CNPG / "crds.yaml", _DIRECTORY / "30-definitions.yaml")


def render_operator(images: Mapping[str, str]) -> str:
    """Return the manifests of the CloudNativePG stand-in."""
    return _substitute((_CNPG / "operator.yaml").read_text(encoding="utf-8"), {"CNPG": images[CNPG]})


def render_objects(lab: LabTopology, images: Mapping[str, str], token: str, *, traefik: str | None = None) -> str:
    """Return all other objects. With the image ``traefik``, Traefik replaces the ingress stand-in."""
    ingress = "20-traefik.yaml" if traefik else "20-ingress.yaml"
    common = {
        "POSTGRESQL": images[POSTGRES],
        "INGRESS": traefik or images[INGRESS],
        "INGRESS_CLASS": "traefik" if traefik else "ingress-stand-in",
        "APP": images[APP],
        "PASSWORD": derive_password(token),
        "NODES": str(lab.subnet),
    }
    parts = [_substitute(_concatenate(_DIRECTORY / "10-postgres.yaml", _DIRECTORY / ingress), common)]
    template = (_DIRECTORY / "40-docfast.yaml").read_text(encoding="utf-8")
    for site in SITES:
        site_values = {
            "NAME": site.name,
            "DATABASE": site.database,
            "REPLICAS": str(site.replicas),
            "TITLE": site.title,
            "HOST": site.host(lab.zone),
        }
        parts.append(_substitute(template, {**common, **site_values}))
    return "\n---\n".join(parts)


def coredns_patch() -> str:
    """Return the reference cluster's CoreDNS patch on one line. A k3s upgrade or rebuild loses it."""
    return json.dumps(json.loads((_DIRECTORY / "coredns-patch.json").read_text(encoding="utf-8")))


def _concatenate(*paths: Path) -> str:
    return "\n---\n".join(path.read_text(encoding="utf-8") for path in paths)


def _substitute(text: str, values: Mapping[str, str]) -> str:
    for name, value in values.items():
        text = text.replace(f"@{name}@", value)
    return text


def generate_certificate(hosts: Sequence[str]) -> tuple[str, str]:
    """Return a self-signed certificate for ``hosts`` and its key, as PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "drkit lab, self-signed")])
    now = datetime.now(tz=UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=_CERTIFICATE_DAYS))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(host) for host in hosts]), critical=False)
        .sign(key, hashes.SHA256())
    )
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return certificate.public_bytes(serialization.Encoding.PEM).decode(), private.decode()
