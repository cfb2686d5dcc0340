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
"""The properties of a database that may be shown. Its settings and its comment may hold secrets."""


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
    """The extensions without which some table cannot be loaded."""
    tables: dict[str, str] = {}
    """The extension that each of these tables belongs to."""

    @property
    def schemas(self) -> list[str]:
        """The schemas that contain extensions, except ``pg_catalog``."""
        return sorted(set(self.schema_of.values()) - {"pg_catalog"})


class TableFingerprint(Value):
    """The number and the checksum of one table's rows, and the columns that need special care in a restore."""

    rows: int
    checksum: str | None = None
    """``md5-64-sum:NUMBER``, or None if the backup has only counted the rows."""
    generated: tuple[str, ...] = ()
    """The generated columns, whose values are not in the dump."""
    nullable: tuple[str, ...] = ()
    """The columns that allow nulls although a parent table's do not. pg_dump leaves that out."""
    unchecked: tuple[str, ...] = ()
    """The columns that the checksum leaves out, because a correct restore can change their text."""
    partition_of: tuple[str, ...] = ()
    """The partitioned tables above this one. The root is last."""


class SequenceState(NamedTuple):
    """The position of a sequence that does not cycle."""

    last_value: int
    is_called: bool
    """Whether ``last_value`` has been handed out."""
    increment: int
    """Negative for a descending sequence."""

    @property
    def next_value(self) -> int:
        if self.is_called:
            return self.last_value + self.increment
        return self.last_value

    def is_behind(self, other: SequenceState) -> bool:
        """Return whether this state would hand out values that ``other`` has passed already."""
        if other.increment > 0:
            return self.next_value < other.next_value
        return self.next_value > other.next_value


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
        if table is None or not table.partition_of:
            return name

        return table.partition_of[-1]


class DumpDetails(Details):
    """The details of one database's dump."""

    shown: ClassVar[tuple[str, ...]] = (
        "fingerprint",
        "versions",
        "schemas",
        "roles",
        "owners",
        "encoding",
        "disk_bytes",
        "snapshot",
        "clock_offset_seconds",
        "server_identity",
        "dump_format",
        "instance",
        *(f"properties.{name}" for name in PUBLIC_PROPERTIES),
    )

    fingerprint: Fingerprint = Fingerprint()
    versions: DumpVersions = DumpVersions()
    extensions: ExtensionUse = ExtensionUse()
    schemas: dict[str, dict[str, Any]] = {}
    """The privileges of each schema, such as ``{"app": {"owner": "shop", "grants": [["reader", "USAGE"]]}}``."""
    roles: list[str] = []
    """The roles that a restore of this database needs."""
    owners: list[str] = []
    """The roles that own objects in the database, except the bootstrap superuser."""
    encoding: str = ""
    disk_bytes: int = 0
    """The size of the database on its server's disk, not that of the dump."""
    properties: dict[str, Any] = {}
    """The database's owner, locale, privileges and more. ``system_catalog.read_properties`` lists the keys."""
    session: dict[str, str] = {}
    """The session settings that affect the dump's text."""
    settings: dict[str, dict[str, str]] = {}
    """The settings under which a restore computes values again. See ``source_settings.SourceSettings``."""
    snapshot: dict[str, Any] = {}
    """The ``time`` just after the dump's snapshot, and ``xmin``, the oldest transaction that it may not see.

    Empty for a dump of a standby.
    """
    clock_offset_seconds: int = 0
    """The PostgreSQL server's clock minus that of the machine which ran the backup."""
    server_identity: str = ""
    """The PostgreSQL server's system identifier, or its address if the backup could not read that."""
    dump_format: str = ""
    """``CUSTOM_FORMAT`` or ``DIRECTORY_FORMAT`` of ``client.database_access``."""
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
