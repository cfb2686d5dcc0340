"""The artifacts of the sample workload: its images, which reach the nodes without a registry, and its manifests."""

from __future__ import annotations

import hashlib
import hmac
import json
import os
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from docker import DockerClient
from docker.models.containers import Container

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.progress import Reporter
from drkit.common.state import cache_dir, exclusive_lock
from drkit_lab import docker_engine
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import POSTGRES, ContextFile, ImageRecipe, read_recipe
from drkit_lab.topology import ContainerRole, LabContainer, LabTopology

CNPG = "cnpg-stand-in"
INGRESS = "ingress-stand-in"
APP = "docfast"

_LAB = Path(__file__).parents[1]
_SOURCES = {
    CNPG: ("cnpg/standin/*.py", "cnpg_standin/"),
    INGRESS: ("workload/ingress_controller.py", ""),
    APP: ("workload/docfast_app.py", ""),
}
"""The Python files of each image: a pattern below ``drkit_lab``, and their directory in the build context."""

_TRANSFER_SECONDS = 900.0


MANIFESTS = Path(__file__).with_name("manifests")
_CNPG_MANIFESTS = Path(__file__).parents[1] / "cnpg"
_MIN_NODES = 2

_CERTIFICATE_DAYS = 3650


def workload_recipe(name: str, base: str) -> ImageRecipe:
    """Return the recipe of a workload image, including its Python files."""
    template = read_recipe(name, base)
    pattern, prefix = _SOURCES[name]
    program = (ContextFile(prefix + path.name, path.read_bytes()) for path in sorted(_LAB.glob(pattern)))
    return ImageRecipe(template.name, template.base, (*template.files, *program))


def ensure_images(engine: DockerClient, reporter: Reporter) -> dict[str, str]:
    """Build the missing images, and return the name of each in the cluster.

    All images are based on the PostgreSQL image, so they share most of their layers.
    """
    postgres_recipe = read_recipe(POSTGRES)
    tags = {POSTGRES: ensure_image(engine, postgres_recipe, reporter)}
    for name in (CNPG, INGRESS, APP):
        tags[name] = ensure_image(engine, workload_recipe(name, tags[POSTGRES]), reporter)
    names = {name: cluster_image_name(name, tag) for name, tag in tags.items()}
    for name, tag in tags.items():
        engine.images.get(tag).tag(names[name])
    return names


def cluster_image_name(name: str, tag: str) -> str:
    """Return an image's name in the cluster. CloudNativePG reads the major version from the tag."""
    digest = tag.rpartition(":")[2]
    return f"lab/postgresql:17-{digest}" if name == POSTGRES else f"lab/{name}:{digest}"


def copy_to_nodes(engine: DockerClient, nodes: Sequence[str], names: Iterable[str], reporter: Reporter) -> None:
    """Import images into containerd on the nodes that need them. ``nodes`` are container names.

    Raises:
        DrkitError: an image could not be read or imported.
    """
    required = sorted(names)
    incomplete = [node for node in nodes if not set(required) <= _list_node_images(engine.containers.get(node))]
    if not incomplete:
        return
    with reporter.task(f"copying {len(required)} images to {len(incomplete)} nodes"):
        file = save_archive(required)
        with ThreadPoolExecutor(max_workers=len(incomplete)) as pool:
            list(pool.map(lambda node: _import_archive(node, file), incomplete))


def _list_node_images(node: Container) -> set[str]:
    references = docker_engine.exec_in(node, "k3s", "ctr", "images", "ls", "-q")[1].split()
    return {reference.removeprefix("docker.io/") for reference in references}


def save_archive(names: Sequence[str]) -> Path:
    """Save images into one cached archive, which stores shared layers once, and return its path."""
    directory = cache_dir() / "lab"
    directory.mkdir(mode=0o700, exist_ok=True)
    path = directory / f"workload-{hashlib.sha256(' '.join(names).encode()).hexdigest()[:12]}.tar"
    purpose = "saving the workload's images"
    with exclusive_lock(
        "lab-workload-images", purpose, _TRANSFER_SECONDS, _lock_timeout_error, lambda _: None, cache_dir()
    ):
        if not path.exists():
            for old in directory.glob("workload-*.tar*"):
                old.unlink()
            temporary = path.with_suffix(".tar.new")
            _run_docker(["docker", "save", "--output", str(temporary), *names], "docker save")
            temporary.replace(path)
    return path


def _lock_timeout_error(holder: str) -> DrkitError:
    return DrkitError(f"{holder} is still saving the workload's images", "wait for that process, or stop it")


def _import_archive(node: str, archive: Path) -> None:
    # Streamed: a copy on the node would write and read the archive once more.
    _run_docker(
        ["sh", "-c", 'exec docker exec -i "$1" k3s ctr images import - <"$2"', "sh", node, str(archive)],
        f"importing images on {node}",
    )


def _run_docker(argv: list[str], action: str) -> None:
    docker_variables = {key: value for key, value in os.environ.items() if key.startswith("DOCKER_")}
    result = process.run(argv, deadline=_TRANSFER_SECONDS, env={**process.clean_environment(), **docker_variables})
    if result.status != 0:
        output = result.stdout.decode(errors="replace") + result.stderr
        raise DrkitError(f"{action} failed\n{process.tail(output)}")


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
    return _concatenate(_CNPG_MANIFESTS / "crds.yaml", MANIFESTS / "30-definitions.yaml")


def render_operator(images: Mapping[str, str]) -> str:
    """Return the manifests of the CloudNativePG stand-in."""
    return _substitute((_CNPG_MANIFESTS / "operator.yaml").read_text(encoding="utf-8"), {"CNPG": images[CNPG]})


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
    parts = [_substitute(_concatenate(MANIFESTS / "10-postgres.yaml", MANIFESTS / ingress), common)]
    template = (MANIFESTS / "40-docfast.yaml").read_text(encoding="utf-8")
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
    return json.dumps(json.loads((MANIFESTS / "coredns-patch.json").read_text(encoding="utf-8")))


def render_files(paths: Iterable[Path], values: Mapping[str, str]) -> str:
    """Return manifest files as one text, with each ``@NAME@`` replaced by its value."""
    return _substitute(_concatenate(*paths), values)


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
