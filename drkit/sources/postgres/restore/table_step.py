"""The only step of ``drkit undo database/NAME:TABLE``, which restores one table beside the live one."""

from __future__ import annotations

from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.sql.connection import APPLICATION_NAME
from drkit.common.errors import PreflightFailed
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.config.sections import DsnDatabase
from drkit.sources.interfaces.restorer import CreatedTable, RestoredTable
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.postgres.client.database_access import NetworkDatabase, RestoreDestination
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.dsn_databases import read_dsn
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.pod_destination import PodDestination, login_settings
from drkit.sources.postgres.restore.single_table import recorded_rows, restore_table, table_names
from drkit.sources.postgres.restore.target_database import PrimaryDestination, TargetDatabase
from drkit.steps.base import RESULT_IS_NEEDED, RestoreContext, Step, StepCall
from drkit.steps.request import TableRequest
from drkit.vault.points.descriptor import SourceEntry


class RestoreTable(Step):
    """Creates the table in the database that was backed up."""

    action = "table"
    instead_of_done = RESULT_IS_NEEDED
    title = "create a new table from the rows in the backup"
    stakes = (LIVE_DATA,)

    request: TableRequest

    @property
    def subject(self) -> str:
        return self.request.table

    @classmethod
    def check(cls, context: RestoreContext) -> None:
        for step in context.plan.steps_of(cls):
            original, _new = table_names(step.request)
            recorded_rows(context.sources[step.source], original)  # raises if the backup has no such table

    def run(self, call: StepCall) -> CreatedTable:
        context = call.context
        destination = _live_database(context.config, call.source)
        origin = DumpOrigin(call.vault, call.task)
        name, rows = restore_table(TargetDatabase(destination, call.source), origin, self.request)

        point = context.plan.point_of(self.source)
        table = RestoredTable(point=point, source=self.source, database=destination.display_name, table=name, rows=rows)
        return CreatedTable(table=table)


def _live_database(config: Config, backup: SourceEntry) -> RestoreDestination:
    """Return the database that ``database/NAMESPACE/CLUSTER/NAME`` or ``database/NAME`` was backed up from."""
    source = backup.name
    recorded = DumpDetails.of(backup).pod_server

    match source.split("/", 3):
        case [_kind, namespace, name, database] if api := connect_cluster(config.cluster):
            if recorded is None:
                return PrimaryDestination(api, Ref(namespace, name), database, APPLICATION_NAME)

            login = login_settings(config, recorded, Ref(namespace, name))
            return PodDestination(
                api=api, entry=login, recorded=recorded, database=database, application=APPLICATION_NAME
            )

    for entry in config.databases:
        if isinstance(entry, DsnDatabase) and source == f"database/{entry.name}":
            return NetworkDatabase(read_dsn(entry, config), tuple(config.postgresql.bin_dirs))

    raise PreflightFailed(f"databases has no database for {source}", "add it to drkit.yaml")
