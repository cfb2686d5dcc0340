"""``drkit restore --table``: find the live database, and restore one table into it."""

from __future__ import annotations

from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING

from drkit.backup.sources.from_config import read_dsn
from drkit.cli.common import reporter, show_json
from drkit.cli.restore_command import get_target
from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.kube.connect import connect_cluster
from drkit.common.config.sections import DsnDatabase
from drkit.common.errors import PreflightFailed, UsageError
from drkit.common.text_format import printable
from drkit.postgres.connection import APPLICATION
from drkit.postgres.database_access import NetworkDatabase
from drkit.restore.databases.failover_retry import PrimaryDestination
from drkit.restore.databases.load_and_verify import DumpOrigin
from drkit.restore.databases.single_table import restore_table
from drkit.restore.databases.target_database import TargetDatabase
from drkit.restore.plan.database_plan import match_database
from drkit.restore.plan.planner import select_sources
from drkit.restore.request import LATEST

if TYPE_CHECKING:
    from drkit.common.config.model import Config
    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.database_access import RestoreDestination
    from drkit.restore.databases.single_table import TableRequest
    from drkit.restore.plan.planner import RestorePlanner
    from drkit.restore.request import RestoreRequest


def check_table_options(request: RestoreRequest, table: TableRequest, *, has_other_action: bool) -> None:
    """Raise ``UsageError`` unless the options describe the restore of one table."""
    table.names()
    if has_other_action or request.has_cluster_options:
        raise UsageError("--table cannot be combined with --into, --plan, --resume, --destroy or cluster options")
    if request.at and request.point != LATEST:
        raise UsageError("--point and --at cannot be combined")
    if len(request.only) != 1:
        raise UsageError("--table needs exactly one database", "name it: --only database/NAME")


def run_table_restore(
    planner: RestorePlanner, request: RestoreRequest, table: TableRequest, *, to: str, as_json: bool
) -> None:
    """Restore the table into the database of target ``to`` or, without one, into the database that was backed up."""
    selected = select_sources(request, planner.catalog, request.only, None)
    databases = [choice for choice in selected.chosen if choice.source.kind == "database"]
    if len(databases) != 1:
        raise UsageError(f"--only {request.only[0]} selects {len(databases)} databases", "name one: --only database/NAME")
    config, copies, name = planner.config, planner.load_details(databases), databases[0].source.name
    with reporter() as progress, progress.task(f"restoring {table.table}") as task:
        for warning in (*selected.warnings, *planner.fallbacks):
            progress.warn(warning)
        destination = _find_destination(config, copies[name], to)

        def restore() -> tuple[str, int]:
            origin = DumpOrigin(planner.vaults[copies[name].vault], None, config.staging or Path(gettempdir()), task)
            return restore_table(TargetDatabase(destination, copies[name]), origin, table)

        created, rows = copies.with_fallback(restore, progress.warn)
    point = databases[0].point.id
    if as_json:
        show_json(
            {"point": point, "source": name, "database": destination.display_name, "table": created, "rows": rows}
        )
    else:
        print(printable(f"restored {rows} rows from {point} as {created} in {destination.display_name}"))


def _find_destination(config: Config, source: SourceEntry, to: str) -> RestoreDestination:
    is_cnpg = source.name.count("/") > 2  # noqa: PLR2004 - database/NAMESPACE/CLUSTER/NAME
    if not to and is_cnpg and (api := connect_cluster(config.cluster)):
        _, namespace, cluster, database = source.name.split("/", 3)
        return PrimaryDestination(api, PostgresCluster(namespace, cluster), database, APPLICATION)
    entries = get_target(config, to).databases if to else config.databases
    by_name = {entry.name: entry for entry in entries if isinstance(entry, DsnDatabase)}
    name = match_database(source.name, list(by_name)) if to else source.name.partition("/")[2]
    section = f"clusters.{to}.databases" if to else "databases"
    if name is None or name not in by_name:
        raise PreflightFailed(
            f"{section} has no database for {source.name}",
            "add it, or omit --to to restore into the database that was backed up" if to else "name a target with --to",
        )
    return NetworkDatabase(read_dsn(by_name[name], section), None, tuple(config.postgresql.bin_dirs))
