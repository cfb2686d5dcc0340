"""A scratch server in a container, for machines without the required PostgreSQL version or without a sandbox.

A *scratch server* is a disposable PostgreSQL server that loads a dump or recovers a base backup. Both can contain
hostile code. The recovery of a base backup may also run here to use the original server's own image.

The server has no network and no password. It trusts its Unix socket, which only drkit's user and root can reach. A
password would be visible in ``docker inspect``.

The container exits when its stdin closes, which the kernel does however drkit exits. The next run finds leftover
containers by their label and removes them.
"""

from __future__ import annotations

import logging
import os
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.sandbox.docker_client import (
    VOLUME,
    DockerCli,
    docker_cli,
    pull_image,
    remove_orphaned_containers,
    run_options,
    stop_container,
)
from drkit.common.sandbox.scratch_space import LOG, find_scratch_directory, scratch_workspace
from drkit.sources.downloads.catalog import postgresql_download
from drkit.sources.downloads.consent import with_download_hint
from drkit.sources.postgres.client.programs import wait_until_ready
from drkit.sources.postgres.scratch.server import (
    EMPTY,
    EmptySeed,
    ScratchSeed,
    ScratchServer,
    initdb_command,
    postgres_command,
)

_log = logging.getLogger(__name__)

_MAX_SOCKET_PATH_BYTES = 107  # unix(7)
_MAX_PARENT_BYTES = _MAX_SOCKET_PATH_BYTES - len("/drkit-1234567-abcdefgh/server/.s.PGSQL.5432")

_DATA_DIRECTORY = f"{VOLUME}/data"

# PostgreSQL is PID 1, and a background job stops it at EOF on stdin. The job loops because PID 1 ignores signals until
# it has installed a handler.
_SCRIPT = """set -e
{initdb}
exec 3<&0 </dev/null
(cat <&3 >/dev/null; while kill -QUIT 1; do sleep 1; done) &
exec {postgres} 3<&-
"""

# Set by libpq_environment. `docker exec --env NAME` reads the value from the environment, not from arguments.
_FORWARDED_VARIABLES = (
    "PGHOST",
    "PGPORT",
    "PGUSER",
    "PGDATABASE",
    "PGOPTIONS",
    "PG_COLOR",
    "PG_COLORS",
    "PGTZ",
    "PGCONNECT_TIMEOUT",
    "LANG",
    "LC_ALL",
)


@contextmanager
def start_container_server(
    major: int, image: str, parent: Path | None, reporter: Reporter, seed: ScratchSeed | EmptySeed = EMPTY
) -> Iterator[ScratchServer]:
    """Start a scratch server in a container. Leaving the block deletes the container and its data.

    Args:
        image: needs ``sh``, a user ``postgres``, and PostgreSQL's programs on PATH. Pulled if missing.
        parent: the directory for the socket and a base backup. The default is the temporary directory.
        seed: a base backup to recover, or the settings of an empty server.

    Raises:
        PreflightFailed: the engine or image is unavailable, or the image has another version.
    """
    docker = docker_cli(os.environ)
    _require_engine(docker, major)
    _require_image(major, image, reporter)

    with scratch_workspace(_workspace_parent(parent)) as root:
        remove_orphaned_containers(docker, root.parent)

        # The workspace is private. Its contents are open, because the engine may map the server's user to any UID.
        directory = _make_directory(root / "server", mode=0o777)
        dumps = _make_directory(root / "dumps", mode=0o755)

        start: EmptySeed | str
        if isinstance(seed, EmptySeed):
            start = seed
        else:
            start = seed.prepare(dumps / "seed", directory, copy_to=_DATA_DIRECTORY)

        log = root / LOG
        with log.open("wb") as output:
            running = process.spawn(
                [*docker.command, *run_arguments(root.name, image, directory, dumps, start)],
                env=process.clean_environment(),
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
            )

        try:
            scratch = ScratchServer(major, directory, dumps, client=partial(_client_command, docker, root.name))

            # Hostile code could replace the socket with a link to another server. So both branches move the socket
            # into ``dumps``, where the container cannot write.
            if isinstance(seed, EmptySeed):
                _require_server(scratch, image, running, log)
                _log.info("the scratch PostgreSQL %s runs in a container of %s", major, image)
                yield scratch.move_socket(dumps)
            else:
                yield seed.wait(scratch, dumps, running, log)
        finally:
            stop_container(docker, root.name, running)


def _workspace_parent(parent: Path | None) -> Path:
    """Return ``parent``, unless the path of a socket below it would be too long."""
    if parent is not None:
        if len(os.fsencode(parent.absolute())) <= _MAX_PARENT_BYTES:
            return parent.absolute()
        _log.info("not using %s for the scratch PostgreSQL: the path is too long for a socket", parent)

    return find_scratch_directory(None)


def _make_directory(path: Path, *, mode: int) -> Path:
    path.mkdir()
    path.chmod(mode)  # unlike mkdir, chmod ignores the umask
    return path


def run_arguments(name: str, image: str, directory: Path, dumps: Path, start: EmptySeed | str = EMPTY) -> list[str]:
    """Return the arguments for a container without network, privileges or logs.

    Args:
        directory: where the server creates its socket. It has the same path in the container as on this machine.
        dumps: mounted in the same way, but read-only.
        start: the settings of an empty server, or a script that starts a server on a base backup.
    """
    options = run_options(name, "postgres", write=directory, read=dumps)

    if isinstance(start, EmptySeed):
        initdb = initdb_command("initdb", _DATA_DIRECTORY)
        server = postgres_command("postgres", _DATA_DIRECTORY, directory, start.settings)
    else:
        initdb = []
        server = ["sh", "-c", start]

    script = _SCRIPT.format(initdb=shlex.join(initdb), postgres=shlex.join(server))
    return [*options, image, "-c", script]


def _client_command(docker: DockerCli, name: str, program: str) -> list[str]:
    """Return the command for a client inside the container, because it handles an untrusted dump and server."""
    env_options = []
    for variable in _FORWARDED_VARIABLES:
        env_options += ["--env", variable]

    return [*docker.command, "exec", "--interactive", *env_options, name, program]


def _require_engine(docker: DockerCli, major: int) -> None:
    try:
        result = docker.run("version", "--format", "{{.Server.Version}}")
    except FileNotFoundError as error:
        raise _unavailable_error(major, "the docker command was not found", "install Docker") from error

    if result.status != 0:
        reason = f"the Docker engine is unreachable\n{process.tail(result.stderr)}"
        raise _unavailable_error(major, reason, "start a Docker engine that this user may use")


def _require_image(major: int, image: str, reporter: Reporter) -> None:
    try:
        pull_image(image, reporter)
    except PreflightFailed as error:
        raise _unavailable_error(major, error.message, "set an image in postgresql.scratch_image") from error


def _require_server(scratch: ScratchServer, image: str, running: subprocess.Popen[bytes], log: Path) -> None:
    """Wait for the server in the container, and check that it has the requested major version."""
    remedy = "set another image in postgresql.scratch_image"
    try:
        wait_until_ready(scratch.dsn("postgres"), running, log)
    except DrkitError as error:
        reason = f"a container of {image} failed to start it: {error.message}"
        raise _unavailable_error(scratch.major, reason, remedy) from error

    with scratch.dsn("postgres").connect() as connection:
        actual_major = connection.info.server_version // 10000

    if actual_major != scratch.major:
        raise _unavailable_error(scratch.major, f"the image {image} has PostgreSQL {actual_major}", remedy)


def _unavailable_error(major: int, reason: str, remedy: str) -> PreflightFailed:
    hint = f"install them (Debian: postgresql-{major}), add their directory to postgresql.bin_dirs, or {remedy}"
    return PreflightFailed(
        f"a scratch PostgreSQL {major} is needed: its server programs are missing or have no sandbox, and {reason}",
        with_download_hint(postgresql_download(major), hint),
    )
