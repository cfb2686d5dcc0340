"""The kinds ``database`` and ``globals``: PostgreSQL's databases, and the roles of their servers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from drkit.cluster.kube.api import KubeClient
from drkit.common.check_runner import CheckSpec
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.config.sections import CnpgDatabase, DsnDatabase
from drkit.interfaces.continuous_archive import ContinuousArchive
from drkit.interfaces.source import Source
from drkit.interfaces.source_discovery import DiscoveryCall
from drkit.interfaces.source_kind import (
    Counts,
    ItemState,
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
    from drkit.interfaces.restorer import Restorer
    from drkit.steps.base import RecoveryStep
    from drkit.steps.request import RestoreRequest

_CLOCK_TOLERANCE_SECONDS = 120


class Databases(SourceKind[DumpDetails]):
    """One consistent dump of each database, whether CloudNativePG runs it or a connection string reaches it."""

    name = "database"
    details = DumpDetails
    traits = DATABASE_TRAITS
    restores_to_verify = True
    follows_postgres = True
    needs_cluster = False
    verified_last = True

    def discover(self, call: DiscoveryCall) -> Sequence[Source]:
        """Return the databases, each server's followed by its roles."""
        from drkit.sources.postgres.dsn_databases import dsn_sources

        external = dsn_sources(call.config)
        for entry in call.config.databases:
            if isinstance(entry, CnpgDatabase):
                call.require_api(f"databases: {{cnpg: {entry.cnpg}}}")
        if call.api is None:
            return external
        from drkit.sources.postgres.cnpg_databases import cnpg_sources

        return [*cnpg_sources(call.config, call.api), *external]

    def configured_names(self, config: Config) -> Iterable[str]:
        return [f"{self.name}/{entry.name}" for entry in config.databases if isinstance(entry, DsnDatabase)]

    def configured_servers(self, config: Config) -> Iterator[str]:
        for entry in config.databases:
            yield f"{self.name}/{entry.cnpg if isinstance(entry, CnpgDatabase) else entry.name}"

    def continuous_archive(self, site: Site, reporter: Reporter) -> ContinuousArchive | None:
        if not site.config.wal_databases:
            return None
        from drkit.sources.postgres.wal.archive import WalArchive
        from drkit.sources.postgres.wal.maintenance import ContinuousWal

        return ContinuousWal(WalArchive(site.config, site.vaults, reporter))

    def release(self, config: Config, reporter: Reporter, *, everything: bool) -> None:
        from drkit.sources.postgres.wal.drop_slots import drop_slots

        drop_slots(config, reporter, everything=everything)

    def read_only(self, sources: Sequence[Source]) -> AbstractContextManager[None]:
        from drkit.sources.postgres import final_backup

        return final_backup.read_only(sources)

    def reopen(self, sources: Sequence[Source]) -> list[str]:
        from drkit.sources.postgres import final_backup

        return final_backup.reopen(sources)

    def measure(self, entry: SourceEntry) -> Counts:
        dump = self.details.of(entry)
        return {"rows": dump.row_counts, "large objects": {"": dump.large_objects}, "bytes": {"": entry.size}}

    def list_items(self, entry: SourceEntry, vault: Vault) -> Mapping[str, ItemState]:  # noqa: ARG002 - the details have them
        tables = self.details.of(entry).tables
        parts = defaultdict(list)
        for name, table in tables.items():
            for owner in (name, *table.partition_of):  # a partitioned table has the rows of its partitions
                parts[owner].append(table)
        return {
            f"{entry.name}:{name}": ItemState(
                f"{sum(part.rows for part in own)} rows", tuple(part.checksum for part in own)
            )
            for name, own in parts.items()
        }

    def checks(self, config: Config) -> Sequence[CheckSpec]:
        from drkit.sources.postgres.checks import database_checks, replication_checks, scratch_checks

        return [*database_checks(config), *replication_checks(config), *scratch_checks(config)]

    def cluster_checks(self, config: Config, api: KubeClient) -> Sequence[CheckSpec]:
        from drkit.sources.postgres.checks import cnpg_checks

        return cnpg_checks(config, api)

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        from drkit.sources.postgres.verify_dump import verify_database

        return verify_database(call)

    def verify_upgrade(self, call: VerifyCall, major: int) -> Iterable[Finding]:
        from drkit.sources.postgres.major_upgrade import check_database

        return check_database(call, major)

    def warnings(self, entry: SourceEntry) -> Iterator[str]:
        dump = self.details.of(entry)
        yield from dump.warnings
        if (offset := abs(dump.clock_offset_seconds)) > _CLOCK_TOLERANCE_SECONDS:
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
        for table, fingerprint in before.tables.items():
            checksums = {fingerprint.checksum, after.tables.get(table, fingerprint).checksum}
            if len(checksums - {None}) > 1:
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
        from drkit.steps.request import LATEST

        is_selected = not request.only or any(selector.startswith(self.name) for selector in request.only)
        if not (config.wal_databases and request.point == LATEST and is_selected):
            return ()
        from drkit.sources.postgres.restore.point_in_time import RecoverFromWal

        target = config.targets.get(request.target)
        rebuilds = target is not None and not (target.databases_only or request.only or request.is_rehearsal)
        # A clone would have all databases from the same time.
        rebuilds = rebuilds and not any(source.startswith(self.name) for source, _ in request.take)
        return [RecoverFromWal(keep_files=rebuilds)]

    def list_databases(self, api: KubeClient, cluster: Ref) -> Iterable[str]:
        from drkit.cluster.cnpg import current_primary
        from drkit.sources.postgres.cnpg_databases import list_databases

        return () if isinstance(current_primary(api, cluster), str) else list_databases(api, cluster)

    def locate_database(self, source: str) -> tuple[Ref, str] | None:
        match source.split("/"):
            case [_, namespace, cluster, database]:
                return Ref(namespace, cluster), database
        return None


class Globals(SourceKind[GlobalsDetails]):
    """The roles of a server. ``Databases`` discovers them."""

    name = "globals"
    details = GlobalsDetails
    traits = GLOBALS_TRAITS
    restores_to_verify = True
    follows_postgres = True
    needs_cluster = False

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        from drkit.sources.postgres.verify_dump import roles_major, verify_roles

        return verify_roles(call, roles_major(call))

    def verify_upgrade(self, call: VerifyCall, major: int) -> Iterable[Finding]:
        from drkit.sources.postgres.major_upgrade import check_roles

        return check_roles(call, major)

    def diff(self, old: SourceEntry, new: SourceEntry) -> Iterable[PointDifference]:
        return diff_value(new.name, "statements", self.details.of(old).digest, self.details.of(new).digest)

    @property
    def restorer(self) -> Restorer:
        from drkit.sources.postgres.restore.database_plan import RolesRestorer

        return RolesRestorer()
