"""The settings, commands, address and initial content that local and container scratch servers share."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from drkit.cluster.sql.connection import Dsn
from drkit.cluster.sql.redaction import public_messages
from drkit.cluster.sql.stored_settings import startup_options
from drkit.common import process
from drkit.common.errors import PreflightFailed, VerificationFailed
from drkit.common.tar import EntryType, TarInput, read_tar
from drkit.common.waiting import poll
from drkit.sources.postgres.scratch.locales import prepare_substitutes

_USER = "drkit"
SOCKET = ".s.PGSQL.5432"
_RECOVERED_OPTIONS = "-c role=none -c session_preload_libraries= -c default_transaction_read_only=off"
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


FULL = "full"
INCREMENTAL = "incremental"
SEGMENTS = "segments"
_IGNORED_FILES = frozenset(
    {"postgresql.auto.conf", "standby.signal", "recovery.signal", "recovery.conf", "postmaster.pid", "tablespace_map"}
)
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
_LOG_BYTES = 16 * 1024
_BLOCK = 1024 * 1024


@dataclass(frozen=True)
class ScratchServer:
    """A running scratch server."""

    major: int
    directory: Path
    """The socket directory, accessible only to drkit's user, the server's user and root."""
    dumps: Path
    """The directory for unpacked dumps. Clients can read it, and the server cannot write to it."""
    client: Callable[[str], Sequence[str]]
    """Returns the command for a client such as ``pg_restore``, or raises ``PreflightFailed``."""
    user: str = ""
    """The superuser of a recovered server, whose databases and roles may have any settings."""

    def dsn(self, database: str) -> Dsn:
        parameters = {"host": str(self.directory), "user": _USER, "dbname": database, "port": "5432"}
        if self.user:
            parameters |= {"user": self.user, "options": f"{startup_options(self.major)} {_RECOVERED_OPTIONS}"}
        # Otherwise libpq would answer a subverted server's request with PGPASSWORD or a password from ~/.pgpass.
        return Dsn({**parameters, "require_auth": "none"}, None, trust_settings=not self.user)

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
    """Return the command that starts the server with its socket in ``directory``."""
    settings = {**_SETTINGS, **(extra or {})}
    options = [argument for name, value in settings.items() for argument in ("-c", f"{name}={value}")]
    return [program, "-D", data, "-k", str(directory), *options]


@dataclass(frozen=True, kw_only=True)
class EmptySeed:
    """The start of a scratch server that initdb creates, with ``settings`` in addition to the usual ones."""

    settings: Mapping[str, str]


EMPTY = EmptySeed(settings={})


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

    def prepare(self, directory: Path, sockets: Path, *, copy_to: str = "") -> str:
        """Fetch the files into a new directory, and return the script that starts the server on them or a copy."""
        directory.mkdir()
        self.fetch(directory)
        locales = prepare_substitutes(self.locales, directory / "locales")
        (directory / "hba").write_text("local all all trust\nlocal replication all trust\n", encoding="ascii")
        for path in (directory, *directory.rglob("*")):
            path.chmod(0o755 if copy_to else 0o700)  # a container's user is unknown, and the parent is private
        full = str(directory / FULL)
        data = copy_to or full
        commands = [["cp", "-R", full, copy_to]] if copy_to else []
        if (directory / INCREMENTAL).exists():
            data = copy_to or str(directory / "combined")
            commands = [["pg_combinebackup", "--no-sync", "-o", data, full, str(directory / INCREMENTAL)]]
        settings = {**self.settings, **_RECOVERY_SETTINGS, "hba_file": str(directory / "hba"), "data_directory": data}
        settings["restore_command"] = f"cat {shlex.quote(str(directory / SEGMENTS)).replace('%', '%%')}/%f >%p"
        options = [f"--{name}={value}" for name, value in settings.items()]
        commands += [["chmod", "700", data], ["cp", "/dev/null", f"{data}/recovery.signal"]]
        server = shlex.join([*postgres_command("postgres", data, sockets), *options])
        return "\n".join(["set -e", *map(shlex.join, commands), *locales, f'exec {server} "$@"'])

    def wait(self, scratch: ScratchServer, sockets: Path, running: subprocess.Popen[bytes], log: Path) -> ScratchServer:
        """Move the socket out of the server's reach before the first connection, and wait for the end of the recovery.

        Raises:
            VerificationFailed: the recovery failed. The message ends with the server's log.
            PreflightFailed: the recovery did not end in time.
        """
        from psycopg import conninfo, pq  # noqa: PLC0415 - slow to import

        address = conninfo.make_conninfo(host=str(sockets), port=5432, connect_timeout=10, require_auth="none")

        def is_ready() -> bool | None:
            """Return None while the server may still become ready."""
            nonlocal scratch
            if running.poll() is not None:
                return False
            if scratch.directory != sockets:
                # The server needs the path until it has set the socket's mode.
                if "listening on Unix socket" in _read_log(log, 0):
                    with suppress(FileNotFoundError):  # a server that has failed removes it just before it exits
                        scratch = scratch.move_socket(sockets)
                return None
            if (sockets / SOCKET).is_symlink():
                return False
            return True if pq.PGconn.ping(address.encode()) == pq.Ping.OK else None

        ready = poll(is_ready, until=lambda ready: ready is not None, seconds=self.seconds, interval=0.05)
        if ready is None:
            raise PreflightFailed(
                f"the recovery did not end within {self.seconds:.0f} s", "raise stall_timeout in drkit.yaml"
            )
        if ready:
            return replace(scratch, user=self.superuser)
        lines = _read_log(log, max(0, log.stat().st_size - _LOG_BYTES)).splitlines()
        reason = "\n".join(line for line in lines if "the database system is" not in line and "DETAIL" not in line)
        raise VerificationFailed(
            f"PostgreSQL could not recover the base backup\n{process.tail(public_messages(reason))}"
        )


def _read_log(log: Path, offset: int) -> str:
    with log.open("rb") as file:
        file.seek(offset)
        return file.read(_LOG_BYTES).decode(errors="replace")


def unpack_base_backup(source: TarInput, directory: Path) -> None:
    """Unpack directories and regular files, except those that would configure the server."""
    for entry, content in read_tar(source):
        path = directory / entry.name
        try:
            if entry.kind is EntryType.DIRECTORY:
                path.mkdir(parents=True, exist_ok=True)
            elif entry.kind is EntryType.FILE and entry.name not in _IGNORED_FILES:
                path.parent.mkdir(parents=True, exist_ok=True)
                with path.open("xb") as file:
                    while block := content.read(_BLOCK):
                        file.write(block)
        except (FileExistsError, NotADirectoryError, RecursionError) as error:
            raise VerificationFailed(f"the base backup has an invalid entry: {entry.name[:100]!r}") from error
