"""Sources for PostgreSQL servers that are reached by a connection string: ``database`` and ``globals``."""

from __future__ import annotations

from contextlib import closing, contextmanager
from dataclasses import KW_ONLY, asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit.common.errors import SourceFailed
from drkit.common.process import tail
from drkit.common.streams import MemoryStream
from drkit.postgres import dump, roles, system_catalog
from drkit.postgres.database_access import NetworkDatabase

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.backup.sources.source import SourceStream
    from drkit.postgres.connection import Dsn
    from drkit.postgres.database_access import DumpSource


@dataclass(frozen=True)
class DatabaseSource:
    """One database, as one consistent dump."""

    name: str
    dsn: Dsn
    _: KW_ONLY
    content_checksums: bool
    staging: Path | None
    bin_dirs: tuple[Path, ...]
    kind: str = "database"
    vaults: Sequence[str] = ("databases",)

    @property
    def file_name(self) -> str:
        """The file name. ``pg_restore`` reads a ``.dump`` directly, and a ``.tar`` after unpacking."""
        return "database.dump" if self.staging is None else "database.tar"

    def open(self) -> AbstractContextManager[SourceStream]:
        return open_dump(NetworkDatabase(self.dsn, self.staging, self.bin_dirs), content=self.content_checksums)


@contextmanager
def open_dump(access: DumpSource, *, content: bool) -> Iterator[DumpStream]:
    """Start a dump and stop it on exit. See ``drkit.postgres.dump`` for the errors."""
    with closing(dump.start_dump(access, content=content)) as running:
        yield DumpStream(running)


@dataclass(frozen=True)
class DumpStream:
    """A running dump as a source's stream."""

    running: dump.DatabaseDump

    def fileno(self) -> int:
        return self.running.fileno()

    def finish(self) -> None:
        self.running.finish()

    def abort(self) -> None:
        """Make the dump fail immediately."""
        self.running.abort()

    def details(self) -> dict[str, Any]:
        facts = asdict(self.running.facts())
        # Signed JSON contains only integers, so that signatures do not depend on float formatting.
        facts["clock_offset_seconds"] = round(facts["clock_offset_seconds"])
        return {**facts, "dump_format": self.running.access.dump_format}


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
        details: dict[str, Any] = {"passwords": result.passwords, "digest": roles.script_digest(result.sql)}
        details["databases"] = list(self.databases)
        if not result.passwords:
            warning = "only a superuser can back up the passwords of roles; set them again after a restore"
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
                    role = system_catalog.current_role(connection)
                return roles.dump_globals(dsn, major, self.bin_dirs, role=role)
            except psycopg.Error as error:
                message = f"{dsn.display_name}: {tail(str(error))}"
            except SourceFailed as error:  # the owner of one database must not block the roles of all
                message = error.message
        raise SourceFailed(message, "check the dsn, then: drkit check")
