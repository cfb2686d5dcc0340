"""Connecting to the Docker engine and running commands in its containers."""

from __future__ import annotations

import os
import platform
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from docker import DockerClient

LABEL = "dev.drkit.lab"
"""The label on all of a lab's Docker resources. Its value is the lab's name."""

OLDEST_API = (1, 41)
"""Docker 20.10, which introduced private cgroup namespaces."""

_TIMEOUT_SECONDS = 600
"""Per request. Importing a large image takes minutes."""


def connect() -> DockerClient:
    """Connect to the engine at ``DOCKER_HOST``, or to the local engine.

    Raises:
        PreflightFailed: the engine is unreachable or cannot run a lab.
    """
    try:
        import docker  # noqa: PLC0415 - optional dependency
        from docker.errors import DockerException  # noqa: PLC0415 - see above
    except ModuleNotFoundError as error:
        raise PreflightFailed(
            "the lab needs the Python package docker", "install it: pip install 'drkit[lab]'"
        ) from error
    if platform.system() != "Linux":
        raise PreflightFailed(
            "the lab requires Linux, because it connects to containers by their IP addresses",
            "run it in a virtual machine with Debian and Docker",
        )
    try:
        client = docker.from_env(timeout=_TIMEOUT_SECONDS)
        version = client.version()
    except DockerException as error:
        raise _unreachable(error) from error
    if version.get("Os") != "linux" or _numbers(version["ApiVersion"]) < OLDEST_API:
        raise PreflightFailed(
            f"unsupported Docker engine: {version.get('Version')} ({version.get('Os')})",
            "the lab needs Docker 20.10 or newer on Linux",
        )
    return client


def _unreachable(error: Exception) -> PreflightFailed:
    text = str(error)
    if "Permission denied" in text:
        return PreflightFailed(
            "cannot connect to the Docker engine: permission denied",
            "run it as root, or: sudo usermod -aG docker $USER, and log in again",
        )
    if host := os.environ.get("DOCKER_HOST"):
        return PreflightFailed(f"cannot connect to the Docker engine at {host}: {text}", "start it, or unset DOCKER_HOST")
    if shutil.which("dockerd", path="/usr/bin:/usr/sbin:/usr/local/bin:/usr/local/sbin") is None:
        return PreflightFailed(
            "Docker is not installed", "install it (Debian: apt-get install docker.io debootstrap)"
        )
    has_systemd = Path("/run/systemd/system").is_dir()
    start = "sudo systemctl start docker" if has_systemd else "sudo sh -c 'dockerd >/var/log/dockerd.log 2>&1 &'"
    return PreflightFailed(f"cannot connect to the Docker engine: {text}", f"start it: {start}")


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split("."))
