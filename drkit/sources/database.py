"""Sources for PostgreSQL servers that are reached by a connection string: ``database`` and ``globals``."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit.postgres import dump
from drkit.postgres.access import ByDsn

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from drkit.postgres.access import Access
    from drkit.postgres.connection import Dsn
    from drkit.sources.port import SourceStream


@dataclass(frozen=True)
class DatabaseSource:
    """One database, as one consistent dump."""

    name: str
    dsn: Dsn
    content_proofs: bool
    staging: Path | None
    bin_dirs: tuple[Path, ...]
    kind: str = "database"
    vaults: Sequence[str] = ("databases",)

    @property
    def file_name(self) -> str:
        """The file name. ``pg_restore`` reads a ``.dump`` directly, and a ``.tar`` after unpacking."""
        return "database.dump" if self.staging is None else "database.tar"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        with dumping(ByDsn(self.dsn, self.staging, self.bin_dirs), content=self.content_proofs) as stream:
            yield stream


@contextmanager
def dumping(access: Access, *, content: bool) -> Iterator[DumpStream]:
    """Start a dump and stop it on exit. See ``drkit.postgres.dump`` for the errors."""
    running = dump.start(access, content=content)
    try:
        yield DumpStream(running)
    finally:
        running.close()


@dataclass(frozen=True)
class DumpStream:
    """A running dump as a source's stream."""

    running: dump.DatabaseDump

    def fileno(self) -> int:
        return self.running.fileno()

    def finish(self) -> None:
        self.running.finish()

    def cut(self) -> None:
        """Make the dump fail immediately."""
        self.running.cut()

    def details(self) -> dict[str, Any]:
        facts = asdict(self.running.facts())
        # Signed JSON contains only integers, so that signatures do not depend on float formatting.
        facts["clock_offset_seconds"] = round(facts["clock_offset_seconds"])
        return {**facts, "dump_format": self.running.access.dump_format}
