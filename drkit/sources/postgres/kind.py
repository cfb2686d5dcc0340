"""The kinds ``database`` and ``globals``: PostgreSQL's databases, and the roles of their servers.

Backup, verification and restore reach PostgreSQL through these two classes, whose base classes document the methods.
Every command imports this module, so the working code is imported inside the methods.

A database with a connection string is the source ``database/NAME``. One that CloudNativePG runs is
``database/NAMESPACE/CLUSTER/NAME``, and one in any other pod is ``database/NAMESPACE/WORKLOAD/NAME``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.config.sections import CnpgDatabase, DsnDatabase, PodDatabase, may_be_deleted, source_prefix
from drkit.sources.interfaces.browsable_source import BrowsableKind, ItemState
from drkit.sources.interfaces.continuous_archive import ContinuousArchive, ContinuousKind
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.interfaces.source_kind import (
    Counts,
    PointDifference,
    SourceKind,
    VerifyCall,
    diff_mappings,
    diff_value,
)
from drkit.sources.postgres.details import DATABASE_TRAITS, GLOBALS_TRAITS, DumpDetails, GlobalsDetails
from drkit.vault.base import Vault
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.site import Site

if TYPE_CHECKING:
    from drkit.sources.interfaces.restorer import Restorer
    from drkit.steps.base import RecoveryStep
    from drkit.steps.request import RestoreRequest

_CLOCK_TOLERANCE_SECONDS = 120


class Databases(SourceKind[DumpDetails], ContinuousKind, BrowsableKind):
    """One consistent dump of each database, whether it runs in a pod or a connection string reaches it."""

    name = "database"
    content = "rows"
    details = DumpDetails
    traits = DATABASE_TRAITS
    restores_to_verify = True
    needs_cluster = False
    verified_last = True
    reads_to_list = False

    def discover(self, call: DiscoveryCall) -> Sequence[Source]:
        """Return the external databases, and the ``globals`` of their servers. The inventory finds the others."""
        from drkit.sources.postgres.dsn_databases import dsn_sources

        external = dsn_sources(call.config)

        for entry in call.config.databases:
            if isinstance(entry, CnpgDatabase):
                call.require_api(f"databases: {{cnpg: {entry.cnpg}}}")
            elif isinstance(entry, PodDatabase):
                call.require_api(f"databases: {{workload: {entry.workload}}}")

        return external

    def configured_names(self, config: Config) -> Iterable[str]:
        return [f"{self.name}/{entry.name}" for entry in config.databases if isinstance(entry, DsnDatabase)]

    def configured_servers(self, config: Config) -> Iterator[str]:
        """Yield the prefix that the sources of each configured PostgreSQL server share."""
        for entry in config.databases:
            if not may_be_deleted(entry):
                yield source_prefix(entry)

    def continuous_archive(self, site: Site, reporter: Reporter) -> ContinuousArchive | None:
        if not site.config.wal_databases:
            return None

        from drkit.sources.postgres.wal.archive import WalArchive
        from drkit.sources.postgres.wal.maintenance import ContinuousWal

        return ContinuousWal(WalArchive(site.config, site.vaults, reporter))

    def release(self, config: Config, reporter: Reporter, *, everything: bool) -> None:
        """Drop drkit's replication slots: all of them, or those on servers whose WAL is no longer archived."""
        from drkit.sources.postgres.wal.drop_slots import drop_slots

        drop_slots(config, reporter, everything=everything)

    def read_only(self, sources: Sequence[Source]) -> AbstractContextManager[None]:
        """Stop the writes to the databases among the sources. They stay stopped if the block succeeds."""
        from drkit.sources.postgres import final_backup

        return final_backup.read_only([source for source in sources if source.kind == self.name])

    def reopen(self, sources: Sequence[Source]) -> list[str]:
        """Revert ``read_only``, and return the names of the databases that were read-only."""
        from drkit.sources.postgres import final_backup

        return final_backup.reopen([source for source in sources if source.kind == self.name])

    def measure(self, entry: SourceEntry) -> Counts:
        dump = self.details.of(entry)
        # The item "" stands for the source as a whole.
        return {"rows": dump.row_counts, "large objects": {"": dump.large_objects}, "bytes": {"": entry.size}}

    def list_items(self, entry: SourceEntry, vault: Vault) -> Mapping[str, ItemState]:  # noqa: ARG002 - the details have them
        # A partitioned table has the rows of its partitions.
        parts_by_table = defaultdict(list)
        for name, table in self.details.of(entry).tables.items():
            for owner in (name, *table.partition_of):
                parts_by_table[owner].append(table)

        items = {}
        for name, parts in parts_by_table.items():
            rows = sum(part.rows for part in parts)
            checksums = tuple(part.checksum for part in parts)
            items[f"{entry.name}:{name}"] = ItemState(f"{rows} rows", None if None in checksums else checksums)

        return items

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        from drkit.sources.postgres.verify_dump import verify_database

        return verify_database(call)

    def warnings(self, entry: SourceEntry) -> Iterator[str]:
        dump = self.details.of(entry)
        yield from dump.warnings

        offset = abs(dump.clock_offset_seconds)
        if offset > _CLOCK_TOLERANCE_SECONDS:
            yield f"the clock of {entry.name}'s server and this machine's differ by {offset} s"

    def summarize(self, entry: SourceEntry) -> str:
        rows = self.details.of(entry).row_counts
        return f"{sum(rows.values())} rows in {len(rows)} tables" if rows else ""

    def describe(self, entry: SourceEntry) -> Iterator[str]:
        dump = self.details.of(entry)
        if dump.versions.postgresql:
            yield f"PostgreSQL {dump.versions.postgresql}"

        for table, rows in dump.row_counts.items():
            yield f"{rows:>12}  {table}"

    def diff(self, old: SourceEntry, new: SourceEntry) -> Iterator[PointDifference]:
        name = new.name
        before = self.details.of(old)
        after = self.details.of(new)

        yield from diff_mappings(name, "table", before.row_counts, after.row_counts)
        for table, old_table in before.tables.items():
            new_table = after.tables.get(table)
            if new_table is None or new_table.checksum is None or old_table.checksum is None:
                continue
            if new_table.checksum != old_table.checksum:
                yield PointDifference(source=name, item=f"contents of table {table}")

        yield from diff_mappings(name, "sequence", before.sequence_values, after.sequence_values)
        yield from diff_mappings(name, "extension", before.versions.extensions, after.versions.extensions)
        yield from diff_value(name, "PostgreSQL", before.versions.postgresql, after.versions.postgresql)
        yield from diff_value(name, "bytes", old.size, new.size)
        yield from diff_value(name, "large objects", before.large_objects, after.large_objects)

    @property
    def restorer(self) -> Restorer:
        from drkit.sources.postgres.restore.database_plan import DatabaseRestorer

        return DatabaseRestorer()

    def is_namespaced(self, source: str) -> bool:
        return source.count("/") > 2  # noqa: PLR2004 - database/NAMESPACE/CLUSTER/NAME

    def recovery_steps(self, config: Config, request: RestoreRequest) -> Sequence[RecoveryStep]:
        """Return the step that replays the archived WAL, unless the user names a point or selects no database."""
        from drkit.steps.request import LATEST

        is_selected = not request.only or any(selector.startswith(self.name) for selector in request.only)
        wants_earlier_rows = bool(request.table) and request.at is None  # the newest state is that of the live table
        if wants_earlier_rows or not (config.wal_databases and request.point == LATEST and is_selected):
            return ()

        from drkit.sources.postgres.restore.point_in_time import RecoverFromWal

        return [RecoverFromWal()]


class Globals(SourceKind[GlobalsDetails]):
    """The roles of a server. ``Databases`` discovers them."""

    name = "globals"
    plain_name = "roles of {}"
    details = GlobalsDetails
    traits = GLOBALS_TRAITS
    restores_to_verify = True
    needs_cluster = False

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        from drkit.sources.postgres.verify_dump import roles_major, verify_roles

        return verify_roles(call, roles_major(call))

    def diff(self, old: SourceEntry, new: SourceEntry) -> Iterable[PointDifference]:
        return [PointDifference(source=new.name, item="roles")] if self._differ(old, new) else []

    def diff_archives(
        self, old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]
    ) -> Iterable[PointDifference]:
        from drkit.sources.postgres.role_diff import diff_roles
        from drkit.sources.postgres.stored_dump import read_globals

        if not self._differ(old, new):
            return ()
        return diff_roles(new.name, read_globals(vaults[old.vault], old), read_globals(vaults[new.vault], new))

    def _differ(self, old: SourceEntry, new: SourceEntry) -> bool:
        # The archives' checksums always differ, because each script has a random token.
        return self.details.of(old).digest != self.details.of(new).digest

    @property
    def restorer(self) -> Restorer:
        from drkit.sources.postgres.restore.database_plan import RolesRestorer

        return RolesRestorer()


def parse_cnpg_source(source: str) -> tuple[Ref, str] | None:
    """Return the CloudNativePG cluster and the database in ``database/NAMESPACE/CLUSTER/NAME``, or else None."""
    match source.split("/"):
        case [Databases.name, namespace, cluster, database]:
            return Ref(namespace, cluster), database
    return None
