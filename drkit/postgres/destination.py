"""Protocols for restoring a database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.errors import DrkitError
    from drkit.postgres.session import OwnSession


class Load(Protocol):
    """Loads a custom-format dump from a stream. Both methods raise ``RestoreFailed``."""

    def write(self, block: bytes) -> None:
        ...

    def finish(self) -> None:
        """Complete the load and check that it succeeded."""
        ...


class Server(Protocol):
    """A running server and a database to restore into, which need not exist yet.

    In all methods, ``major`` is the higher of the server's and the dump's major version, and ``size`` is the dump's
    size in bytes.
    """

    @property
    def shown(self) -> str:
        ...

    @property
    def database(self) -> str:
        ...

    @property
    def application(self) -> str:
        """The ``application_name`` by which a restore recognizes its own sessions."""
        ...

    @property
    def doors(self) -> tuple[str, ...]:
        """The databases to try, in order, for server-wide queries."""
        ...

    def of(self, database: str) -> Server:
        ...

    def connect(self) -> OwnSession:
        """Open a session. Raises ``SourceFailed``."""
        ...

    def check(self, major: int, dump_format: str, disk_bytes: int | None) -> None:
        """Check for the required programs and disk space, without changing anything.

        Args:
            disk_bytes: the size of the original database, if known.

        Raises:
            PreflightFailed: a requirement is not met.
        """
        ...

    def whole(self, major: int, size: int) -> AbstractContextManager[Load]:
        """Start a load that leaves nothing behind if it is interrupted."""
        ...

    def sections(self, major: int, size: int, jobs: int) -> AbstractContextManager[Load]:
        """Start a faster, non-atomic load into a database that is not in use."""
        ...

    def unpacked(self, major: int, dump: Path, how: str) -> None:
        """Load a local directory dump. Raises ``RestoreFailed``.

        Args:
            mode_option: ``--single-transaction`` or ``--jobs=…``.
        """
        ...

    def left(self, error: DrkitError) -> bool:
        """Return whether the server was lost or replaced, so that the work can restart on its successor."""
        ...


class Destination(Protocol):
    """A target database, whose server may change during a restore."""

    @property
    def shown(self) -> str:
        ...

    @property
    def database(self) -> str:
        ...

    def server(self) -> Server:
        """Return the current server. Raises ``SourceFailed`` if there is none."""
        ...
