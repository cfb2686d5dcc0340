"""The artifacts of the sample workload: its images, which reach the nodes without a registry, and its manifests."""

from __future__ import annotations

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.state import cache_dir, exclusive_lock
from drkit.lab import docker_engine
from drkit.lab.image_build import ensure_image
from drkit.lab.image_recipes import POSTGRES, ContextFile, ImageRecipe, read_recipe

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from docker import DockerClient
    from docker.models.containers import Container

    from drkit.common.progress import Reporter


CNPG, INGRESS, APP = "cnpg-stand-in", "ingress-stand-in", "docfast"

_LAB = Path(__file__).parents[1]
_SOURCES = {
    CNPG: ("cnpg/standin/*.py", "cnpg_standin/"),
    INGRESS: ("workload/ingress_controller.py", ""),
    APP: ("workload/docfast_app.py", ""),
}
"""The Python files of each image: a pattern below ``drkit/lab``, and their directory in the build context."""

_TRANSFER_SECONDS = 900.0


def workload_recipe(name: str, base: str) -> ImageRecipe:
    """Return the recipe of a workload image, including its Python files."""
    template = read_recipe(name, base)
    pattern, prefix = _SOURCES[name]
    program = (ContextFile(prefix + path.name, path.read_bytes()) for path in sorted(_LAB.glob(pattern)))
    return ImageRecipe(template.name, template.base, (*template.files, *program))


def ensure_all(engine: DockerClient, reporter: Reporter) -> dict[str, str]:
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
            list(pool.map(lambda node: _import(node, file), incomplete))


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
            _run(["docker", "save", "--output", str(temporary), *names], "docker save")
            temporary.replace(path)
    return path


def _lock_timeout_error(holder: str) -> DrkitError:
    return DrkitError(f"{holder} is still saving the workload's images", "wait for that process, or stop it")


def _import(node: str, archive: Path) -> None:
    # Streamed: a copy on the node would write and read the archive once more.
    _run(
        ["sh", "-c", 'exec docker exec -i "$1" k3s ctr images import - <"$2"', "sh", node, str(archive)],
        f"importing images on {node}",
    )


def _run(argv: list[str], action: str) -> None:
    docker_variables = {key: value for key, value in os.environ.items() if key.startswith("DOCKER_")}
    result = process.run(argv, deadline=_TRANSFER_SECONDS, env={**process.clean_environment(), **docker_variables})
    if result.status != 0:
        output = result.stdout.decode(errors="replace") + result.stderr
        raise DrkitError(f"{action} failed\n{process.tail(output)}")
