"""The databases of a cluster that is to be refilled, whose data is not new.

An application creates its tables and some rows when it first starts, so a database need not be empty.
"""

from __future__ import annotations

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.postgres import PostgresView
from drkit.common.clock import format_timestamp
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.restore.database_steps import LoadDatabase
from drkit.sources.postgres.restore.swap_database import find_owner
from drkit.sources.postgres.restore.target_database import current_server, database_session
from drkit.steps.base import RestoreContext
from drkit.steps.refill import Refill
from drkit.target.live_objects import LiveObjects

FIRST_START_ROWS = 5000
"""Up to this number, rows may come from a first start, however few the backup has."""

# The statistics are used because counting would run code of the tables' owner. An extension may bring many rows.
_ROWS = """
    select coalesce(sum(greatest(class.reltuples, statistics.n_live_tup)), 0)::bigint
    from pg_catalog.pg_stat_user_tables as statistics
    join pg_catalog.pg_class as class on class.oid = statistics.relid and class.relkind = 'r'
    where not exists (select from pg_catalog.pg_depend where objid = class.oid and deptype = 'e')"""


def survey_databases(context: RestoreContext, refill: Refill) -> Refill:
    """Return the refill with the used databases. Nothing is changed."""
    used_data = dict(refill.used_data)
    for load in context.plan.steps_of(LoadDatabase):
        if reason := _describe_cluster(_find_cluster(context, load), refill) or _describe_rows(context, load):
            used_data[load.source] = reason

    return refill.replace(used_data=used_data)


def _find_cluster(context: RestoreContext, load: LoadDatabase) -> Object | None:
    if load.cluster is None or not DumpDetails.of(context.sources[load.source]).is_from_cnpg:
        return None
    return context.shared(LiveObjects).get(load.cluster.namespace, PostgresView.resource.object_path(*load.cluster))


def _describe_cluster(cluster: Object | None, refill: Refill) -> str:
    if cluster is None:
        return ""

    for method in ("recovery", "pg_basebackup", "initdb.import"):
        if fields.at(cluster, "spec", "bootstrap", *method.split(".")):
            return f"its Cluster gets data of its own, through bootstrap.{method}"

    created = fields.creation_time(cluster)
    return f"its Cluster was created at {format_timestamp(created)}" if created < refill.new_since else ""


def _describe_rows(context: RestoreContext, load: LoadDatabase) -> str:
    database = load.find_live(context)
    if database is None:
        return ""

    server = current_server(database.destination)
    if find_owner(server) is None:  # the database is missing
        return ""

    with database_session(server) as session:
        ((estimate,),) = session.execute(_ROWS).fetchall()

    rows = int(str(estimate))
    backed_up = sum(database.details.row_counts.values())
    is_used = rows > max(FIRST_START_ROWS, backed_up / 2)
    return f"it has about {rows} rows already, and the backup has {backed_up}" if is_used else ""
