"""A program in a container, and all of what it printed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Iterator

    import docker.models.containers

_OUTPUT, _ERRORS = 1, 2
_HEAD = 8
"""The stream number, three padding bytes and the payload length."""


def run_in(container: docker.models.containers.Container, *argv: str) -> tuple[int | None, str]:
    """Run a command in a container. Return its exit code and stdout, plus stderr if it failed.

    docker-py's ``exec_run`` hijacks the socket and drops data that was already buffered, which truncates about one
    output in several hundred. Reading a plain response body avoids that.

    Raises:
        DockerException: the engine rejected the command, for example because the container is stopped.
        DrkitError: the container exited before the command started.
    """
    assert container.client is not None  # noqa: S101 - containers always come from a client
    api = container.client.api
    exec_id = api.exec_create(container.id, list(argv))["Id"]
    # No timeout: a command may be silent for a long time.
    response = api.post(
        f"{api.base_url}/v{api.api_version}/exec/{exec_id}/start", json={"Detach": False, "Tty": False}, timeout=None
    )
    if not response.ok:
        raise DrkitError(f"{container.name}: {argv[0]} could not be started: {response.text.strip()}")
    code = api.exec_inspect(exec_id)["ExitCode"]
    # Drop stderr on success, because interleaved warnings would corrupt JSON output.
    streams = {_OUTPUT} if code == 0 else {_OUTPUT, _ERRORS}
    output = b"".join(block for stream, block in frames(response.content) if stream in streams)
    return code, output.decode(errors="replace")


def frames(body: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the stream number and payload of each frame.

    Source: docs.docker.com/reference/api/engine, "Attach to a container", stream format.
    """
    offset = 0
    while offset < len(body):
        end = offset + _HEAD + int.from_bytes(body[offset + 4 : offset + _HEAD], "big")
        yield body[offset], body[offset + _HEAD : end]
        offset = end
