"""A node image in which the pods' images are already unpacked, so that all nodes share their files."""

from __future__ import annotations

import hashlib
from pathlib import Path

from docker import DockerClient
from docker.models.containers import Container
from docker.types import Mount

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.progress import Reporter
from drkit_lab import containers
from drkit_lab.image_build import image_exists, lock_image
from drkit_lab.image_recipes import REPOSITORY
from drkit_lab.k3s import standin_build
from drkit_lab.topology import CAPABILITIES, UNCONFINED

AIRGAP_ARCHIVE = "/var/lib/rancher/k3s/agent/images/workload.tar"
"""k3s imports this archive at startup (docs.k3s.io/installation/airgap)."""

_BUILD_SECONDS = 1800.0


def preloaded_tag(node_image: str, archive: Path) -> str:
    """Return the tag of a node image plus an archive, whose name must identify its content."""
    digest = hashlib.sha256(f"{node_image} {archive.name}".encode()).hexdigest()
    return f"{REPOSITORY}/preloaded-node:{digest[:12]}"


def ensure_preloaded(engine: DockerClient, node_image: str, archive: Path, reporter: Reporter) -> str:
    """Return the tag of the stand-in's node image with an archive's images unpacked. Build it if it is missing.

    Unpacking needs mounts, which a Dockerfile may not make. So it runs in a container, which is then committed.

    Raises:
        DrkitError: the images could not be unpacked.
    """
    tag = preloaded_tag(node_image, archive)

    with lock_image("preloaded-node", reporter):
        if image_exists(engine, tag):
            return tag

        # The new image must boot a node, and not repeat the command of the container that it comes from.
        boot_command = engine.images.get(node_image).attrs["Config"]["Cmd"]

        container = engine.containers.create(
            node_image,
            list(standin_build.PRELOAD_ARGV),
            network_mode="none",
            cap_add=list(CAPABILITIES),
            security_opt=list(UNCONFINED),
            mounts=[Mount("/var", None)],
            tmpfs={"/run": ""},
        )
        try:
            with reporter.task("building the image preloaded-node"):
                _unpack(container, archive)
                container.commit(tag, conf={"Cmd": boot_command})
        finally:
            container.remove(force=True, v=True)

    return tag


def _unpack(container: Container, archive: Path) -> None:
    containers.upload_file(container, AIRGAP_ARCHIVE, archive)
    container.start()

    status = container.wait(timeout=_BUILD_SECONDS)["StatusCode"]
    if status != 0:
        output = process.tail(container.logs().decode(errors="replace"))
        raise DrkitError(f"cannot unpack the workload's images\n{output}", "check the free disk space")
