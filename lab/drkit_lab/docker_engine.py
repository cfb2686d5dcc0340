"""Connecting to the Docker engine and running commands in its containers."""

from __future__ import annotations

import os
import platform
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from drkit.common.errors import DrkitError, PreflightFailed

if TYPE_CHECKING:
    from docker import DockerClient
    from docker.models.containers import Container


LABEL = "dev.drkit.lab"
"""The label on all of a lab's Docker resources. Its value is the lab's name."""

MIN_API_VERSION = (1, 41)
"""Docker 20.10, which introduced private cgroup namespaces."""

_TIMEOUT_SECONDS = 600
"""The timeout of each request. Importing a large image takes minutes."""

_STDOUT = 1
_STDERR = 2
_FRAME_HEADER_BYTES = 8
"""The stream number, three padding bytes and the payload length."""
_FRAME_LENGTH_OFFSET = 4


class ExecResult(NamedTuple):
    """The result of a command in a container.

    Attributes:
        status: the exit code, or None if the engine reports none.
        output: stdout, interleaved with stderr if the command failed.
    """

    status: int | None
    output: str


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
            "the lab needs the Python package docker, and a Docker engine",
            "use .venv/bin/drkit in drkit's clone; to install both there, run: make setup && sudo tools/engine",
        ) from error

    if platform.system() != "Linux":
        raise PreflightFailed(
            "the lab requires Linux, because it connects to containers by their IP addresses",
            "run it in a virtual machine with Debian and Docker",
        )

    try:
        engine = docker.from_env(timeout=_TIMEOUT_SECONDS)
        version = engine.version()
    except DockerException as error:
        raise _connection_error(error) from error

    if version.get("Os") != "linux" or _parse_version(version["ApiVersion"]) < MIN_API_VERSION:
        raise PreflightFailed(
            f"unsupported Docker engine: {version.get('Version')} ({version.get('Os')})",
            "the lab needs Docker 20.10 or newer on Linux",
        )

    return engine


def _connection_error(error: Exception) -> PreflightFailed:
    """Return an error whose hint fits the likely cause."""
    text = str(error)
    if "Permission denied" in text:
        return PreflightFailed(
            "cannot connect to the Docker engine: permission denied",
            "run it as root, or: sudo usermod -aG docker $USER, and log in again",
        )

    if host := os.environ.get("DOCKER_HOST"):
        return PreflightFailed(
            f"cannot connect to the Docker engine at {host}: {text}", "start it, or unset DOCKER_HOST"
        )

    if shutil.which("dockerd", path="/usr/bin:/usr/sbin:/usr/local/bin:/usr/local/sbin") is None:
        return PreflightFailed(
            "Docker is not installed", "to install and start it on Debian, run in drkit's clone: sudo tools/engine"
        )

    has_systemd = Path("/run/systemd/system").is_dir()
    if has_systemd:
        start_command = "sudo systemctl start docker"
    else:
        start_command = "sudo sh -c 'dockerd >/var/log/dockerd.log 2>&1 &'"

    return PreflightFailed(f"cannot connect to the Docker engine: {text}", f"start it: {start_command}")


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split("."))


def exec_in(container: Container, *argv: str) -> ExecResult:
    """Run a command in a container, and wait for its end. A command that fails raises no error.

    docker-py's ``exec_run`` hijacks the socket and drops data that was already buffered, which truncates about one
    output in several hundred. Reading a plain response body avoids that.

    Raises:
        DockerException: the engine rejected the command, for example because the container is stopped.
        DrkitError: the container exited before the command started.
    """
    assert container.client is not None  # noqa: S101 - containers always come from a client
    api = container.client.api
    exec_id = api.exec_create(container.id, list(argv))["Id"]

    # The request has no timeout, because a command may be silent for a long time.
    url = f"{api.base_url}/v{api.api_version}/exec/{exec_id}/start"
    response = api.post(url, json={"Detach": False, "Tty": False}, timeout=None)
    if not response.ok:
        raise DrkitError(f"{container.name}: {argv[0]} could not be started: {response.text.strip()}")

    status = api.exec_inspect(exec_id)["ExitCode"]

    # Drop stderr on success, because interleaved warnings would corrupt JSON output.
    streams = {_STDOUT} if status == 0 else {_STDOUT, _STDERR}
    output = b"".join(payload for stream, payload in parse_frames(response.content) if stream in streams)
    return ExecResult(status, output.decode(errors="replace"))


def parse_frames(body: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the stream number and payload of each frame.

    Source: docs.docker.com/reference/api/engine, "Attach to a container", stream format.
    """
    offset = 0
    while offset < len(body):
        stream = body[offset]
        payload_start = offset + _FRAME_HEADER_BYTES
        length = int.from_bytes(body[offset + _FRAME_LENGTH_OFFSET : payload_start], "big")

        yield stream, body[payload_start : payload_start + length]
        offset = payload_start + length
