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
    """A server, by the connection strings of its databases: the first that answers is used."""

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
        """Dump them; see ``drkit.postgres.roles``."""
        found = self._dump()
        details: dict[str, Any] = {"passwords": found.passwords, "digest": roles.digest(found.sql)}
        details["databases"] = list(self.databases)
        if not found.passwords:
            lacks = "who reads it may not read the roles' passwords; after a restore they have to be set again"
            details["warnings"] = [f"{self.name}: {lacks}"]
        with MemoryStream(found.sql, details) as stream:
            yield stream

    def _dump(self) -> roles.Globals:
        import psycopg  # noqa: PLC0415 - see Dsn.connect

        said = "no database of this server is configured"
        for dsn in self.dsns:
            try:
                with dsn.connect() as connection:
                    major = connection.info.server_version // 10000
                    role = catalog.current_role(connection)
                return roles.dump(dsn, major, self.bin_dirs, role=role)
            except psycopg.Error as error:
                said = f"{dsn.shown}: {tail(str(error))}"
            except SourceFailed as error:  # the owner of one database must not block the roles of all
                said = error.message
        raise SourceFailed(said, "check the dsn, then: drkit check")
