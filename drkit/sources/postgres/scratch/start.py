"""Start a scratch server: with local programs in a sandbox if possible, otherwise in a container.

A *scratch server* is a disposable PostgreSQL server. ``drkit verify --deep`` loads a dump into an empty one, and
point-in-time recovery starts one on a base backup.

A dump contains code, such as functions in constraints, that runs as the server's superuser and can start programs. So
drkit treats the server as hostile: it uses no path that the server can change, and sandboxes the clients too.
"""

from __future__ import annotations

import logging
import os
import pwd
import shlex
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.sandbox import command, docker_client
from drkit.common.sandbox.command import Sandbox
from drkit.common.sandbox.scratch_space import LOG, find_scratch_directory, make_directories, scratch_workspace
from drkit.config.sections import PostgresqlConfig
from drkit.sources.downloads.catalog import POSTGRESQL_EXTENSIONS
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.programs import START_SECONDS, wait_until_ready
from drkit.sources.postgres.scratch import container
from drkit.sources.postgres.scratch.server import (
    EMPTY,
    EmptySeed,
    ScratchSeed,
    ScratchServer,
    initdb_command,
    postgres_command,
)

_log = logging.getLogger(__name__)

WITH_TIMESCALEDB = EmptySeed(
    settings={
        "shared_preload_libraries": "timescaledb",
        "timescaledb.max_background_workers": "0",
        "timescaledb.telemetry_level": "off",
    }
)
_DICTIONARIES = Path("/var/cache/postgresql")
"""Where Debian keeps the dictionaries for text search."""


def preloading(libraries: Collection[str]) -> EmptySeed:
    """Return the start of an empty server that preloads these libraries, and runs none of their jobs."""
    settings = dict(WITH_TIMESCALEDB.settings) if "timescaledb" in libraries else {}
    settings["shared_preload_libraries"] = ",".join(sorted(set(libraries) - {"pg_cron"}))
    return EmptySeed(settings=settings)


@contextmanager
def start_for_extensions(
    major: int, config: PostgresqlConfig, parent: Path | None, reporter: Reporter, extensions: Collection[str]
) -> Iterator[ScratchServer]:
    """Start an empty scratch server that preloads the libraries which these extensions need.

    If that server does not start, as when a library is not installed, start one without them. See
    ``start_scratch_server`` for the other arguments and the errors.
    """
    seed = WITH_TIMESCALEDB if "timescaledb" in extensions else EMPTY

    with ExitStack() as stack:
        try:
            scratch = stack.enter_context(start_scratch_server(major, config, parent, reporter, seed, extensions))
        except DrkitError:
            if seed is EMPTY:
                raise

            _log.info("starting the scratch PostgreSQL %s without TimescaleDB: it did not start with it", major)
            scratch = stack.enter_context(start_scratch_server(major, config, parent, reporter, EMPTY, extensions))

        yield scratch


def start_scratch_server(
    major: int,
    config: PostgresqlConfig,
    parent: Path | None,
    reporter: Reporter,
    seed: ScratchSeed | EmptySeed = EMPTY,
    extensions: Collection[str] = (),
) -> AbstractContextManager[ScratchServer]:
    """Start a scratch server in a sandbox if possible, else in a container. Leaving the block deletes it.

    Args:
        major: the exact major version, since a restore into another version would not verify this one.
        parent: the staging directory, if configured.
        seed: a base backup to recover, or the settings of an empty server.
        extensions: those that a download should include.

    Raises:
        PreflightFailed: neither sandboxed programs nor a container are available for this version.
    """
    bin_dirs = tuple(config.bin_dirs)
    bin_dir = _choose_programs(major, config, reporter, extensions)

    if bin_dir is None:
        _log.info("using a container for the scratch PostgreSQL %s: its server programs are not installed", major)
    else:
        try:
            sandbox = command.find_sandbox()
            return start_local_server(major, bin_dir, bin_dirs, parent, sandbox, seed)
        except PreflightFailed as error:  # only from find_sandbox: the server starts when the caller enters the block
            if not docker_client.engine_version():
                raise PreflightFailed(
                    f"cannot start a scratch PostgreSQL: dumps can run code, and {error.message}", error.hint
                ) from error
            _log.info("using a container for the scratch PostgreSQL %s: this machine has no sandbox", major)

    image = config.scratch_image_for(major)
    return container.start_container_server(major, image, parent, reporter, seed)


def _choose_programs(
    major: int, config: PostgresqlConfig, reporter: Reporter, extensions: Collection[str]
) -> Path | None:
    installed = programs.find_server_bin_dir(major, config.bin_dirs)

    # The user's own image may have extensions that no download has.
    has_own_image = config.scratch_image != PostgresqlConfig().scratch_image
    if has_own_image and docker_client.engine_version():
        return installed

    try:
        return programs.ensure_server_bin_dir(major, config.bin_dirs, extensions)
    except PreflightFailed as error:
        if POSTGRESQL_EXTENSIONS.keys() & extensions:  # they may not have been built for this version
            reporter.warn(error.message)
            return _choose_programs(major, config, reporter, extensions=())
        if installed is None and not docker_client.engine_version():
            raise

        reporter.warn(error.message)
        return installed


@contextmanager
def start_local_server(
    major: int,
    bin_dir: Path,
    bin_dirs: tuple[Path, ...],
    parent: Path | None,
    sandbox: Sandbox,
    seed: ScratchSeed | EmptySeed = EMPTY,
) -> Iterator[ScratchServer]:
    """Start a sandboxed server from ``bin_dir``. Leaving the block deletes the server and its data.

    Args:
        bin_dirs: additional directories with client programs.
        parent: the preferred location for the data, if the server's user can enter it.

    Raises:
        PreflightFailed: the server's user can enter no directory, or initdb failed.
    """
    bin_dir = bin_dir.resolve()

    with scratch_workspace(find_scratch_directory(parent, sandbox.user)) as root:
        # The server can write only to ``directory``. It creates its socket there, and drkit moves that to ``sockets``,
        # so that hostile code cannot replace it with a link to another server.
        directory, sockets, dumps = make_directories(root, sandbox.user)

        def sandboxed_client(program: str) -> list[str]:
            path = Path(programs.find_client(program, major, (bin_dir, *bin_dirs))).resolve()
            prefix = sandbox.prefix(read=[*_installation_dirs(path.parent), dumps], socket=sockets)
            return [*prefix, str(path)]

        argv = sandbox.prefix(read=[*_installation_dirs(bin_dir), _DICTIONARIES], write=[directory])
        argv += _prepare_data(bin_dir, directory, sandbox.user, seed)

        log = root / LOG
        log.touch(mode=0o600)
        with log.open("wb") as output:
            running = process.spawn(argv, stdout=output, stderr=output)

        try:
            scratch = ScratchServer(major, directory, dumps, client=sandboxed_client)
            if isinstance(seed, EmptySeed):
                wait_until_ready(scratch.dsn("postgres"), running, log)
                yield scratch.move_socket(sockets)
            else:
                yield seed.wait(scratch, sockets, running, log)
        finally:
            process.stop(running, grace_period=START_SECONDS)


def _prepare_data(bin_dir: Path, directory: Path, user: str | None, seed: ScratchSeed | EmptySeed) -> list[str]:
    """Create the server's files and return the command that starts it."""
    data = directory / "data"
    if isinstance(seed, EmptySeed):
        _run_initdb(bin_dir, data, user)
        return postgres_command(str(bin_dir / "postgres"), str(data), directory, seed.settings)

    # drkit owns the directory while it writes, so that no process of the server's user can change a path in it.
    os.chown(directory, os.geteuid(), -1)
    script = seed.prepare(data, directory)

    if user is not None:
        uid = pwd.getpwnam(user).pw_uid
        for path in (*directory.rglob("*"), directory):
            os.chown(path, uid, -1)

    return ["/bin/sh", "-c", f"PATH={shlex.quote(str(bin_dir))}:$PATH\n{script}"]


def _installation_dirs(bin_dir: Path) -> list[Path]:
    """Return PostgreSQL's own directories. A sandbox must not get their parent, which may be a home directory."""
    return [bin_dir, *(bin_dir.with_name(name) for name in ("lib", "lib64", "share"))]


def _run_initdb(bin_dir: Path, data: Path, user: str | None) -> None:
    argv = initdb_command(str(bin_dir / "initdb"), str(data))
    result = process.run(argv, deadline=START_SECONDS, env=process.clean_environment(), user=user)
    if result.status != 0:
        raise PreflightFailed(f"the scratch PostgreSQL could not be initialized\n{process.tail(result.stderr)}")
