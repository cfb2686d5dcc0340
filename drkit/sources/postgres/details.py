"""What a recovery point records about a database, and about the roles of its server."""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

from drkit.common.values import Value
from drkit.config.sections import DATABASES
from drkit.interfaces.source import Details
from drkit.vault.points.descriptor import SourceTraits

DATABASE_TRAITS = SourceTraits(group=DATABASES, snapshot_at_start=True, removable=True, listed_through=("manifests",))
# An unreachable server is recorded as one failed database, which also stands for its roles.
GLOBALS_TRAITS = SourceTraits(group=DATABASES, removable=True, listed_through=("manifests", "database"))
PUBLIC_PROPERTIES = ("owner", "provider", "collate", "ctype", "locale", "tablespace", "connection_limit", "privileges")
"""A database's settings and its comment may hold secrets."""


class DumpVersions(Value):
    """The versions of the server, of the program that dumped it, and of each extension."""

    postgresql: str = ""
    pg_dump: str = ""
    extensions: dict[str, str] = {}


class ExtensionUse(Value):
    """How a database depends on its extensions."""

    schema_of: dict[str, str] = {}
    """The schema of each extension."""
    needed_for_rows: list[str] = []
    tables: dict[str, str] = {}
    """The extension that each of these tables belongs to."""

    @property
    def schemas(self) -> list[str]:
        return sorted(set(self.schema_of.values()) - {"pg_catalog"})


class TableFingerprint(Value):
    """The rows of one table. The lists are those of ``system_catalog.CatalogTable``."""

    rows: int
    checksum: str | None = None
    generated: tuple[str, ...] = ()
    nullable: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    partition_of: tuple[str, ...] = ()


class SequenceState(NamedTuple):
    """The position of a sequence that does not cycle."""

    last_value: int
    is_called: bool
    increment: int

    @property
    def next_value(self) -> int:
        return self.last_value + (self.increment if self.is_called else 0)

    def is_behind(self, other: SequenceState) -> bool:
        return self.next_value < other.next_value if other.increment > 0 else self.next_value > other.next_value


class Fingerprint(Value):
    """What a restored database is compared with. The keys are qualified names, quoted as in SQL."""

    tables: dict[str, TableFingerprint] = {}
    sequences: dict[str, SequenceState] = {}
    large_objects: int = 0
    materialized_views: dict[str, str | None] = {}
    """A digest of each, or None if it could not be read safely."""
    generated_columns: dict[str, str | None] = {}
    """The same for each table whose generated columns may get other values in a restore."""

    @property
    def has_checksums(self) -> bool:
        return any(table.checksum is not None for table in self.tables.values())

    def root_of(self, name: str) -> str:
        """Return the topmost table that a partition belongs to, or else the name itself."""
        table = self.tables.get(name)
        return table.partition_of[-1] if table and table.partition_of else name


class DumpDetails(Details):
    """The details of one database's dump."""

    shown: ClassVar[tuple[str, ...]] = (
        *("fingerprint", "versions", "schemas", "roles", "owners", "encoding", "disk_bytes", "snapshot"),
        *("clock_offset_seconds", "server_identity", "dump_format", "instance"),
        *(f"properties.{name}" for name in PUBLIC_PROPERTIES),
    )

    fingerprint: Fingerprint = Fingerprint()
    versions: DumpVersions = DumpVersions()
    extensions: ExtensionUse = ExtensionUse()
    schemas: dict[str, dict[str, Any]] = {}
    roles: list[str] = []
    owners: list[str] = []
    encoding: str = ""
    disk_bytes: int = 0
    properties: dict[str, Any] = {}
    session: dict[str, str] = {}
    """The session settings that affect the dump's text."""
    settings: dict[str, dict[str, str]] = {}
    snapshot: dict[str, Any] = {}
    """The ``time`` just after it, and ``xmin``, the oldest transaction that it may not see. Empty on a standby."""
    clock_offset_seconds: int = 0
    server_identity: str = ""
    dump_format: str = ""
    continuous: bool = False
    """Whether the WAL was archived too. A restore may have another ``drkit.yaml``, which does not mention it."""
    instance: dict[str, str] = {}
    """The ``pod`` and ``role`` that were dumped. Only a database of CloudNativePG has them."""

    @property
    def tables(self) -> dict[str, TableFingerprint]:
        return self.fingerprint.tables

    @property
    def row_counts(self) -> dict[str, int]:
        return {name: table.rows for name, table in self.tables.items()}

    @property
    def sequence_values(self) -> dict[str, int]:
        return {name: state.last_value for name, state in self.fingerprint.sequences.items()}

    @property
    def large_objects(self) -> int:
        return self.fingerprint.large_objects


class GlobalsDetails(Details):
    """The details of the script with a server's roles."""

    shown = ("passwords", "digest", "databases")

    passwords: bool = False
    """Whether the roles include their password hashes."""
    digest: str = ""
    """The checksum of the statements."""
    databases: list[str] = []
    """The sources with a connection string that are on this server."""
    physical: dict[str, str] = {}
    """The ``file``, ``image`` and ``architecture`` of a server that a restore has recovered from its WAL."""
