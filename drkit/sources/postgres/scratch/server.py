"""What a scratch server in a sandbox and one in a container share: settings, commands, address and seed.

A *scratch server* is a disposable PostgreSQL server. Its *seed* is what it starts from: an empty data directory
(``EmptySeed``), or a base backup and the WAL to replay on it (``ScratchSeed``). The first is for verifying a dump, and
the second for point-in-time recovery. ``start.py`` and ``container.py`` call ``ScratchSeed.prepare``, run the script
that it returns, and then call ``ScratchSeed.wait``.
"""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path

from drkit.cluster.sql.connection import Dsn
from drkit.cluster.sql.redaction import public_messages
from drkit.cluster.sql.stored_settings import startup_options
from drkit.common import process
from drkit.common.errors import PreflightFailed, VerificationFailed
from drkit.common.tar import EntryType, TarInput, read_tar
from drkit.common.waiting import poll
from drkit.sources.postgres.scratch.locales import prepare_substitutes

SOCKET = ".s.PGSQL.5432"

# The directories of a ScratchSeed: the full base backup, an incremental one on top of it, and the WAL segments.
FULL = "full"
INCREMENTAL = "incremental"
SEGMENTS = "segments"

_USER = "drkit"
_SETTINGS = {
    "listen_addresses": "",
    # The data is disposable, so durability is off.
    "fsync": "off",
    "full_page_writes": "off",
    "synchronous_commit": "off",
    "wal_level": "minimal",
    "max_wal_senders": "0",
    "autovacuum": "off",
    "shared_buffers": "128MB",
    "max_wal_size": "4GB",
    "max_locks_per_transaction": "1024",
    "logging_collector": "off",
    # Avoid /dev/shm, where other processes of this user keep secrets.
    "dynamic_shared_memory_type": "mmap",
}
_RECOVERY_SETTINGS = {
    # A hot standby would need the primary's limits, and would answer before the recovery has ended.
    "hot_standby": "off",
    "wal_level": "replica",
    "max_wal_senders": "2",
    "max_logical_replication_workers": "0",
    # Otherwise the first write fills a new segment with zeros.
    "wal_init_zero": "off",
    "ident_file": "/dev/null",
    "config_file": "/dev/null",
}
_RECOVERED_OPTIONS = "-c role=none -c session_preload_libraries= -c default_transaction_read_only=off"
"""Session options that override what the databases and roles of a recovered server may have set."""
_IGNORED_FILES = frozenset(
    {"postgresql.auto.conf", "standby.signal", "recovery.signal", "recovery.conf", "postmaster.pid", "tablespace_map"}
)
"""The files of a base backup that would configure the server."""
_LOG_BYTES = 16 * 1024
_BLOCK_BYTES = 1024 * 1024


@dataclass(frozen=True)
class ScratchServer:
    """A running scratch server."""

    major: int
    directory: Path
    """The socket directory, accessible only to drkit's user, the server's user and root."""
    dumps: Path
    """A directory that clients can read, and that the server cannot write to."""
    client: Callable[[str], Sequence[str]]
    """Returns the command for a client such as ``pg_restore``, or raises ``PreflightFailed``."""
    user: str = ""
    """The superuser of a recovered server, whose databases and roles may have any settings. Empty for a new server."""

    def dsn(self, database: str) -> Dsn:
        """Return a connection string for the superuser, who needs no password."""
        parameters = {"host": str(self.directory), "user": _USER, "dbname": database, "port": "5432"}

        is_recovered = bool(self.user)
        if is_recovered:
            parameters["user"] = self.user
            parameters["options"] = f"{startup_options(self.major)} {_RECOVERED_OPTIONS}"

        # Otherwise libpq would answer a subverted server's request with PGPASSWORD or a password from ~/.pgpass.
        parameters["require_auth"] = "none"
        return Dsn(parameters, None, trust_settings=not is_recovered)

    def move_socket(self, directory: Path) -> ScratchServer:
        """Move the socket to a directory that the server cannot write to, before the server runs untrusted code.

        That code could replace the socket with a symbolic link and lead drkit to another server.
        """
        (self.directory / SOCKET).rename(directory / SOCKET)
        return replace(self, directory=directory)


def initdb_command(program: str, data: str) -> list[str]:
    """Return the initdb command. Trust authentication is safe because the socket directory is private."""
    # The C locale and UTF-8 are in every build; each database gets the encoding of its original.
    return [program, "-D", data, "-U", _USER, "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"]


def postgres_command(program: str, data: str, directory: Path, extra: Mapping[str, str] | None = None) -> list[str]:
    """Return the command that starts the server with its socket in ``directory``, and with ``extra`` settings."""
    settings = {**_SETTINGS, **(extra or {})}

    argv = [program, "-D", data, "-k", str(directory)]
    for name, value in settings.items():
        argv += ["-c", f"{name}={value}"]

    return argv


@dataclass(frozen=True, kw_only=True)
class EmptySeed:
    """The start of a scratch server that initdb creates, with ``settings`` in addition to the usual ones."""

    settings: Mapping[str, str]


EMPTY = EmptySeed(settings={})


class _Recovery(Enum):
    """How far a server is with the recovery of its seed."""

    RUNNING = auto()
    FINISHED = auto()
    FAILED = auto()


@dataclass(frozen=True, kw_only=True)
class ScratchSeed:
    """The base backup, WAL and settings from which a scratch server recovers.

    The files are untrusted. Only regular files are unpacked, no configuration in them is read, and every program that
    parses them runs in the sandbox or the container.
    """

    fetch: Callable[[Path], None]
    """Creates ``FULL``, ``SEGMENTS`` and possibly ``INCREMENTAL`` in the given directory."""
    settings: Mapping[str, str]
    superuser: str
    seconds: float
    """How long the replay may take."""
    locales: Sequence[str] = ()
    """The locales that the recovered databases need. Missing ones get substitutes."""

    def prepare(self, directory: Path, sockets: Path, *, copy_to: str = "") -> str:
        """Fetch the files into a new directory, and return the shell script that starts the server on them.

        Args:
            sockets: where the server creates its socket.
            copy_to: the data directory inside a container, which cannot write to ``directory``. Empty for a server in a
                sandbox, which runs on the files in ``directory``.
        """
        directory.mkdir()
        self.fetch(directory)
        locale_commands = prepare_substitutes(self.locales, directory / "locales")
        (directory / "hba").write_text("local all all trust\nlocal replication all trust\n", encoding="ascii")

        # A container's user is unknown, so all users may read the files. The parent directory is private.
        mode = 0o755 if copy_to else 0o700
        for path in (directory, *directory.rglob("*")):
            path.chmod(mode)

        data, data_commands = _plan_data_directory(directory, copy_to)
        server = shlex.join([*postgres_command("postgres", data, sockets), *self._recovery_options(directory, data)])

        # If the locale commands substitute a locale, they put a server option into "$@" that records this.
        return "\n".join(["set -e", *map(shlex.join, data_commands), *locale_commands, f'exec {server} "$@"'])

    def _recovery_options(self, directory: Path, data: str) -> list[str]:
        segments = shlex.quote(str(directory / SEGMENTS)).replace("%", "%%")
        settings = {
            **self.settings,
            **_RECOVERY_SETTINGS,
            "hba_file": str(directory / "hba"),
            "data_directory": data,
            "restore_command": f"cat {segments}/%f >%p",
        }

        return [f"--{name}={value}" for name, value in settings.items()]

    def wait(self, scratch: ScratchServer, sockets: Path, running: subprocess.Popen[bytes], log: Path) -> ScratchServer:
        """Move the socket out of the server's reach before the first connection, and wait for the end of the recovery.

        Args:
            sockets: the directory to move the socket to.

        Returns:
            The server to use instead of ``scratch``, with the socket's new directory and the base backup's superuser.

        Raises:
            VerificationFailed: the recovery failed. The message ends with the server's log.
            PreflightFailed: the recovery did not end in time.
        """
        from psycopg import conninfo, pq  # noqa: PLC0415 - slow to import

        address = conninfo.make_conninfo(host=str(sockets), port=5432, connect_timeout=10, require_auth="none")

        def check_recovery() -> _Recovery:
            nonlocal scratch
            if running.poll() is not None:
                return _Recovery.FAILED

            if scratch.directory != sockets:
                scratch = _move_socket_if_listening(scratch, sockets, log)
                return _Recovery.RUNNING

            # A symbolic link could lead to another server.
            if (sockets / SOCKET).is_symlink():
                return _Recovery.FAILED

            accepts_connections = pq.PGconn.ping(address.encode()) == pq.Ping.OK
            return _Recovery.FINISHED if accepts_connections else _Recovery.RUNNING

        recovery = poll(
            check_recovery, until=lambda state: state is not _Recovery.RUNNING, seconds=self.seconds, interval=0.05
        )
        if recovery is _Recovery.RUNNING:
            raise PreflightFailed(
                f"the recovery did not end within {self.seconds:.0f} s", "raise stall_timeout in drkit.yaml"
            )
        if recovery is _Recovery.FAILED:
            raise VerificationFailed(f"PostgreSQL could not recover the base backup\n{_read_failure(log)}")

        return replace(scratch, user=self.superuser)


def _plan_data_directory(directory: Path, copy_to: str) -> tuple[str, list[list[str]]]:
    """Return the path of the data directory, and the commands that build it from the files of a seed."""
    full = str(directory / FULL)
    incremental = directory / INCREMENTAL

    commands = []
    if incremental.exists():
        data = copy_to or str(directory / "combined")
        commands.append(["pg_combinebackup", "--no-sync", "-o", data, full, str(incremental)])
    elif copy_to:
        data = copy_to
        commands.append(["cp", "-R", full, data])
    else:
        data = full

    commands.append(["chmod", "700", data])
    commands.append(["cp", "/dev/null", f"{data}/recovery.signal"])
    return data, commands


def _move_socket_if_listening(scratch: ScratchServer, sockets: Path, log: Path) -> ScratchServer:
    # The server needs the original path until it has set the socket's mode. It logs this message after that.
    if "listening on Unix socket" in _read_log(log, 0):
        with suppress(FileNotFoundError):  # a server that has failed removes its socket just before it exits
            return scratch.move_socket(sockets)

    return scratch


def _read_failure(log: Path) -> str:
    """Return the redacted end of the log, without the lines that each ping during the recovery has added."""
    offset = max(0, log.stat().st_size - _LOG_BYTES)
    lines = _read_log(log, offset).splitlines()

    relevant = [line for line in lines if "the database system is" not in line and "DETAIL" not in line]
    return process.tail(public_messages("\n".join(relevant)))


def _read_log(log: Path, offset: int) -> str:
    with log.open("rb") as file:
        file.seek(offset)
        return file.read(_LOG_BYTES).decode(errors="replace")


def unpack_base_backup(source: TarInput, directory: Path) -> None:
    """Unpack directories and regular files, except those that would configure the server.

    Raises:
        VerificationFailed: an entry collides with an earlier one, or is nested too deeply.
    """
    for entry, content in read_tar(source):
        path = directory / entry.name

        try:
            if entry.kind is EntryType.DIRECTORY:
                path.mkdir(parents=True, exist_ok=True)
            elif entry.kind is EntryType.FILE and entry.name not in _IGNORED_FILES:
                path.parent.mkdir(parents=True, exist_ok=True)
                with path.open("xb") as file:
                    while block := content.read(_BLOCK_BYTES):
                        file.write(block)
        except (FileExistsError, NotADirectoryError, RecursionError) as error:
            raise VerificationFailed(f"the base backup has an invalid entry: {entry.name[:100]!r}") from error
