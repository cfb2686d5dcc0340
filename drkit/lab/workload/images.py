"""Building the workload's images and copying them to the nodes without a registry."""

from __future__ import annotations

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

from drkit import process
from drkit.errors import DrkitError
from drkit.lab import inside
from drkit.lab.build import ensure
from drkit.lab.recipes import POSTGRES, File, Recipe, read
from drkit.state import cache_dir, exclusive

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    import docker.models.containers
    from docker import DockerClient

    from drkit.observe.progress import Reporter

CNPG, INGRESS, APP = "cnpg-stand-in", "ingress-stand-in", "docfast"

_LAB = Path(__file__).parents[1]
_PROGRAMS = {
    CNPG: ("cnpg_standin", _LAB / "cnpg/standin"),
    INGRESS: ("ingress_standin", _LAB / "workload/ingress"),
    APP: ("docfast", _LAB / "workload/docfast"),
}
"""The package that each image contains: its name in the image, and its source directory."""

_TRANSFER_SECONDS = 900.0


def recipe(name: str, base: str) -> Recipe:
    """Return the recipe of a workload image, including its Python package."""
    template = read(name, base)
    package, directory = _PROGRAMS[name]
    program = tuple(File(f"{package}/{path.name}", path.read_bytes()) for path in sorted(directory.glob("*.py")))
    return Recipe(template.name, template.base, (*template.files, *program))


def ensure_all(engine: DockerClient, reporter: Reporter) -> dict[str, str]:
    """Build the missing images, and return the name of each in the cluster.

    All images are based on the PostgreSQL image, so they share most of their layers.
    """
    postgres_recipe = read(POSTGRES)
    tags = {POSTGRES: ensure(engine, postgres_recipe, reporter)}
    for name in (CNPG, INGRESS, APP):
        tags[name] = ensure(engine, recipe(name, tags[POSTGRES]), reporter)
    names = {name: in_cluster(name, tag) for name, tag in tags.items()}
    for name, tag in tags.items():
        engine.images.get(tag).tag(names[name])
    return names


def in_cluster(name: str, tag: str) -> str:
    """Return an image's name in the cluster. CloudNativePG reads the major version from the tag."""
    digest = tag.rpartition(":")[2]
    return f"lab/postgresql:17-{digest}" if name == POSTGRES else f"lab/{name}:{digest}"


def give(engine: DockerClient, nodes: Sequence[str], names: Iterable[str], reporter: Reporter) -> None:
    """Import images into containerd on the nodes that need them. ``nodes`` are container names.

    Raises:
        DrkitError: an image could not be read or imported.
    """
    required = sorted(names)
    incomplete = [node for node in nodes if not set(required) <= _images_of(engine.containers.get(node))]
    if not incomplete:
        return
    with reporter.task(f"copying {len(required)} images to {len(incomplete)} nodes"):
        file = archive(required)
        with ThreadPoolExecutor(max_workers=len(incomplete)) as pool:
            list(pool.map(lambda node: _import(node, file), incomplete))


def _images_of(node: docker.models.containers.Container) -> set[str]:
    references = inside.run_in(node, "k3s", "ctr", "images", "ls", "-q")[1].split()
    return {reference.removeprefix("docker.io/") for reference in references}


def archive(names: Sequence[str]) -> Path:
    """Save images into one cached archive, which stores shared layers once, and return its path."""
    directory = cache_dir() / "lab"
    directory.mkdir(mode=0o700, exist_ok=True)
    path = directory / f"workload-{hashlib.sha256(' '.join(names).encode()).hexdigest()[:12]}.tar"
    purpose = "saving the workload's images"
    with exclusive("lab-workload-images", purpose, _TRANSFER_SECONDS, _busy, lambda _: None, cache_dir()):
        if not path.exists():
            for old in directory.glob("workload-*.tar*"):
                old.unlink()
            temporary = path.with_suffix(".tar.new")
            _run(["docker", "save", "--output", str(temporary), *names], "docker save")
            temporary.replace(path)
    return path


def _busy(holder: str) -> DrkitError:
    return DrkitError(f"{holder} is still saving the workload's images", "wait for that process, or stop it")


def _import(node: str, archive: Path) -> None:
    # Streamed: a copy on the node would write and read the archive once more.
    _run(
        ["sh", "-c", 'exec docker exec -i "$1" k3s ctr images import - <"$2"', "sh", node, str(archive)],
        f"importing images on {node}",
    )


def _run(argv: list[str], action: str) -> None:
    result = process.run(argv, deadline=_TRANSFER_SECONDS, env=_environment())
    if result.status != 0:
        output = result.stdout.decode(errors="replace") + result.stderr
        raise DrkitError(f"{action} failed\n{process.tail(output)}")


def _environment() -> Mapping[str, str]:
    docker_variables = {key: value for key, value in os.environ.items() if key.startswith("DOCKER_")}
    return {**process.clean_environment(), **docker_variables}
