"""Source ``globals``: the roles, memberships and settings of one PostgreSQL server."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.errors import SourceFailed
from drkit.postgres import catalog, roles
from drkit.process import tail
from drkit.sources.port import MemoryStream

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from drkit.postgres.connection import Dsn
    from drkit.sources.port import SourceStream


@dataclass(frozen=True)
class GlobalsSource:
    """The roles, memberships and settings of a server, read through the first DSN that works."""

    name: str
    dsns: tuple[Dsn, ...]
    bin_dirs: tuple[Path, ...]
    databases: tuple[str, ...] = ()
    """The sources that are on this server."""
    kind: str = "globals"
    vaults: Sequence[str] = ("databases",)
    file_name: str = "globals.sql"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        result = self._dump()
        details: dict[str, Any] = {"passwords": result.passwords, "digest": roles.digest(result.sql)}
        details["databases"] = list(self.databases)
        if not result.passwords:
            warning = "the backup role may not read the roles' passwords; set them again after a restore"
            details["warnings"] = [f"{self.name}: {warning}"]
        with MemoryStream(result.sql, details) as stream:
            yield stream

    def _dump(self) -> roles.Globals:
        import psycopg  # noqa: PLC0415 - see Dsn.connect

        message = "no database of this server is configured"
        for dsn in self.dsns:
            try:
                with dsn.connect() as connection:
                    major = connection.info.server_version // 10000
                    role = catalog.current_role(connection)
                return roles.dump(dsn, major, self.bin_dirs, role=role)
            except psycopg.Error as error:
                message = f"{dsn.shown}: {tail(str(error))}"
            except SourceFailed as error:  # the owner of one database must not block the roles of all
                message = error.message
        raise SourceFailed(message, "check the dsn, then: drkit check")
