"""The settings, commands, address and initial content that local and container scratch servers share."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from drkit.postgres.connection import Dsn

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path


_USER = "drkit"
SOCKET = ".s.PGSQL.5432"
_RECOVERED_OPTIONS = "-c role=none -c session_preload_libraries= -c local_preload_libraries= -c statement_timeout=0"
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
            parameters |= {"user": self.user, "options": _RECOVERED_OPTIONS}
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


def postgres_command(program: str, data: str, directory: Path) -> list[str]:
    """Return the command that starts the server with its socket in ``directory``."""
    settings = [argument for name, value in _SETTINGS.items() for argument in ("-c", f"{name}={value}")]
    return [program, "-D", data, "-k", str(directory), *settings]
