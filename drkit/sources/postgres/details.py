"""What a recovery point records about a database, and about the roles of its server.

A backup stores ``DumpDetails`` and ``GlobalsDetails`` as JSON in the point's descriptor, so the field names are a
stored format. Verification and restore read them. The entry of a failed source has no details, and gives the defaults.
``shown`` lists the fields that may be shown outside the encrypted vault.
"""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

from drkit.common.values import Ref, Value, to_document
from drkit.config.sections import DATABASES, PodDatabase
from drkit.sources.dump_parts import ContinuousDetails
from drkit.sources.interfaces.source import Details
from drkit.vault.points.descriptor import SourceTraits

# A database that a recovery point does not have counts as dropped (``removable``), unless a kind in ``listed_through``
# has failed in that point: then the backup could not look for it.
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


class SchemaGrant(NamedTuple):
    """A privilege that the owner of a schema has granted to another role."""

    role: str
    """Empty for PUBLIC."""
    privilege: str


class SchemaAccess(Value):
    """The roles that may use a schema."""

    owner: str
    grants: list[SchemaGrant]


class DatabaseGrant(NamedTuple):
    """A privilege on a database, such as ``CONNECT``."""

    role: str | None
    """None for PUBLIC."""
    privilege: str
    is_grantable: bool


class RoleSettings(NamedTuple):
    """The settings that a role has in one database."""

    role: str | None
    """None for all roles."""
    assignments: list[str]
    """Such as ``work_mem=64MB``."""


class DatabaseProperties(Value):
    """What belongs to a database itself, and is not in its dump."""

    owner: str = ""
    provider: str = "libc"
    """The locale provider: ``libc``, ``icu`` or ``builtin``."""
    collate: str = ""
    ctype: str = ""
    locale: str = ""
    """The locale of a provider other than ``libc``."""
    icu_rules: str = ""
    tablespace: str = ""
    is_template: bool = False
    connection_limit: int = -1
    """-1 means no limit."""
    comment: str | None = None
    privileges: list[DatabaseGrant] | None = None
    """None for PostgreSQL's defaults, and empty if all privileges were revoked."""
    settings: list[RoleSettings] = []
    """As they were before a move has made the database read-only."""

    def by_name(self) -> dict[str, Any]:
        """Return the properties that were recorded, as JSON data, to compare them one by one."""
        return dict(to_document(self.model_dump(exclude_unset=True)))


class DumpSnapshot(Value):
    """The moment that a dump shows."""

    time: str = ""
    """The time just after the snapshot, as the PostgreSQL server printed it."""
    xmin: int = 0
    """The oldest transaction that the snapshot may not see."""


class DumpedInstance(Value):
    """The instance of a CloudNativePG cluster that a dump was taken from."""

    pod: str = ""
    role: str = ""
    """``primary`` or ``replica``."""


class PodServer(Value):
    """The server that a dump was taken from, if it runs in a workload's pod without an operator."""

    entry: dict[str, Any]
    """How the server is found and logged in to, like an entry of ``databases``. It has no secret."""
    image: str = ""
    preloaded_libraries: list[str] = []
    """The server's ``shared_preload_libraries``. Empty if the login may not read that."""
    directories: list[str] = []
    """The data directory in the container, followed by those of the WAL and of tablespaces if they are elsewhere."""
    claims: list[str] = []
    """The names of the claims that have these directories, in the workload's namespace."""
    services: list[str] = []
    """The names of the Services that select the pod."""
    databases: list[str] = []
    """All databases of the server, including those that were not dumped."""
    listen_addresses: str = ""
    slot_limit_mb: int = -1
    """The server's ``max_slot_wal_keep_size``, without which its WAL cannot be archived. -1 means no limit."""
    is_main_process: bool = False
    """Whether the server was its container's process 1."""
    shares_pod: bool = False
    """Whether the pod has further containers, which may be an application."""

    @property
    def settings(self) -> PodDatabase:
        """The validated ``entry``."""
        return PodDatabase.model_validate(self.entry)

    @property
    def workload(self) -> Ref:
        return Ref.parse(self.entry["workload"])


class DumpDetails(ContinuousDetails):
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
        "pod_server",
        *(f"properties.{name}" for name in PUBLIC_PROPERTIES),
    )

    fingerprint: Fingerprint = Fingerprint()
    versions: DumpVersions = DumpVersions()
    extensions: ExtensionUse = ExtensionUse()
    schemas: dict[str, SchemaAccess] = {}
    roles: list[str] = []
    """The roles that a restore of this database needs."""
    owners: list[str] = []
    """The roles that own objects in the database, except the bootstrap superuser."""
    encoding: str = ""
    disk_bytes: int = 0
    """The size of the database on its server's disk, not that of the dump."""
    properties: DatabaseProperties = DatabaseProperties()
    session: dict[str, str] = {}
    """The session settings that affect the dump's text."""
    settings: dict[str, dict[str, str]] = {}
    """The settings under which a restore computes values again. See ``source_settings.SourceSettings``."""
    snapshot: DumpSnapshot = DumpSnapshot()
    """Its fields are empty for a dump of a standby."""
    clock_offset_seconds: int = 0
    """The PostgreSQL server's clock minus that of the machine which ran the backup."""
    server_identity: str = ""
    """The PostgreSQL server's system identifier, or its address if the backup could not read that."""
    dump_format: str = ""
    """``CUSTOM_FORMAT`` of ``client.database_access``."""
    instance: DumpedInstance = DumpedInstance()
    """Its fields are empty unless CloudNativePG runs the server."""
    pod_server: PodServer | None = None

    @property
    def is_from_cnpg(self) -> bool:
        return bool(self.instance.pod or self.instance.role)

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
