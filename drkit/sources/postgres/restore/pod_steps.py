"""The steps that only a PostgreSQL server in a workload's pod needs. ``database_steps`` has all others.

Such a server initializes itself at its first start. The official image and Bitnami's run a *temporary server* for
that, which other pods cannot reach, and stop it when their scripts are done. A load must wait for the final one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.sql.session import quote_identifier, try_statement
from drkit.common.errors import SourceFailed
from drkit.common.text_format import printable
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, wait_for
from drkit.sources.commands.workload_start import (
    START_POLL_SECONDS,
    START_SECONDS,
    let_workload_start,
    name_loading_volume,
    require_own_storage,
)
from drkit.sources.interfaces.saved_state import LIVE_DATA, SavedState
from drkit.sources.postgres.client.database_access import DatabaseServer
from drkit.sources.postgres.client.pod_login import RunningServer
from drkit.sources.postgres.details import DumpDetails, PodServer
from drkit.sources.postgres.pod_databases import list_databases
from drkit.sources.postgres.restore.database_steps import (
    StartedServer,
    planned_loads,
    pod_destination,
    recorded_pod_server,
)
from drkit.sources.postgres.restore.pod_destination import PodDestination
from drkit.sources.postgres.restore.swap_database import drop_database
from drkit.sources.postgres.restore.target_database import current_server, maintenance_session
from drkit.sources.postgres.system_catalog import read_slot_limit
from drkit.steps.base import RestoreContext, RestorePlan, Step, StepCall
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.gate.keeper import is_server_held

_LOCAL_ADDRESSES = frozenset({"", "localhost", "127.0.0.1", "::1"})


class _WorkloadStep(Step):
    stakes = (LIVE_DATA,)

    workload: Ref

    @property
    def subject(self) -> str:
        return str(self.workload)

    def _recorded(self, context: RestoreContext) -> PodServer:
        recorded = recorded_pod_server(context, self.workload)
        assert recorded is not None  # noqa: S101 - the step is planned only with a load into such a server
        return recorded

    def _destination(self, call: StepCall) -> PodDestination:
        return pod_destination(call, self.workload, self._recorded(call.context), "postgres")


class StartServer(_WorkloadStep):
    """Lets the workload through the gate ahead of its clients, unless it runs already."""

    action = "postgres"
    title = "start PostgreSQL in a pod of {workload}, and wait until it is ready"

    @property
    def can_be_given_up(self) -> bool:
        return True

    def sources_at_stake(self, plan: RestorePlan) -> tuple[str, ...]:
        return tuple(load.source for load in planned_loads(plan, self.workload))

    def reason_to_wait(self, call: StepCall) -> str:
        return name_loading_volume(call, self.workload, self._recorded(call.context).claims)

    def run(self, call: StepCall) -> StartedServer:
        plan = call.context.plan
        destination = self._destination(call)

        is_held = any(is_server_held(admin_api(call), self.workload, name) for name in self.sources_at_stake(plan))
        must_start = plan.mode.is_rebuild or is_held or bool(plan.namespaces)
        if must_start:
            let_workload_start(call, self.workload, destination.recorded.claims)
            server = wait_for(
                f"PostgreSQL in a pod of {self.workload}",
                partial(_find_final_server, destination),
                seconds=START_SECONDS,
                interval=START_POLL_SECONDS,
                error=SourceFailed,
                hint=f"check: kubectl get pods -n {self.workload.namespace}",
            )
        else:
            server = destination.find_primary()

        require_own_storage(server.pod, server.volumes, plan)

        # An earlier try of this step may have let a new workload through.
        may_have_been_held = call.is_retry and bool(plan.namespaces) and not plan.policies.swaps_live_data
        is_new = plan.mode.is_rebuild or is_held or may_have_been_held
        if is_new and destination.recorded.slot_limit_mb >= 0:
            _restore_slot_limit(call, destination)

        return StartedServer(workload=self.workload, is_new=is_new)


def _restore_slot_limit(call: StepCall, destination: PodDestination) -> None:
    """Let WAL archiving continue. ``ALTER SYSTEM`` stores the limit in the data directory, and no dump has it."""
    with maintenance_session(current_server(destination)) as session:
        if read_slot_limit(session) >= 0:
            return

        statement = f"alter system set max_slot_wal_keep_size = {destination.recorded.slot_limit_mb}"
        if refusal := try_statement(session, statement) or try_statement(session, "select pg_reload_conf()"):
            call.warn(f"{destination.entry.workload} has no max_slot_wal_keep_size, which archiving needs: {refusal}")


def _find_final_server(destination: PodDestination) -> RunningServer:
    try:
        server = destination.find_primary()
    except SourceFailed as error:
        raise NotReady(error.message) from error

    if not _is_ready(server.pod, server.container["name"]):
        raise NotReady(f"pod {fields.qualified_name(server.pod)} is not ready")
    if is_temporary(server, destination.recorded):
        raise NotReady("the server does not accept network connections yet")
    return server


def _is_ready(pod: Object, container: str) -> bool:
    """Look only at the server's container if possible: an application beside it may need the data to become ready."""
    statuses = [
        *fields.items(pod, "status", "containerStatuses"),
        *fields.items(pod, "status", "initContainerStatuses"),
    ]
    is_container_ready = any(status.get("name") == container and status.get("ready") for status in statuses)
    return is_container_ready or fields.has_condition(pod, "Ready")


def is_temporary(server: RunningServer, recorded: PodServer) -> bool:
    """Return whether a server is the one that an image runs while it initializes the data directory.

    The final server may also serve only its own pod. It then looks as it did at the time of the backup.
    """
    addresses = {address.strip() for address in server.listen_addresses.split(",")}
    if not addresses <= _LOCAL_ADDRESSES:
        return False

    listens_as_before = server.listen_addresses == recorded.listen_addresses
    return not listens_as_before or (recorded.is_main_process and not server.is_main_process)


class DropAddedDatabases(_WorkloadStep):
    """In the undo of an entire server, drops the databases that were added since, if the saved point has them.

    Each added database that stays is named, and the undo then does not count as verified.
    """

    action = "drop-added"
    is_essential = False
    title = "drop the databases that were added to {workload} since the backup"

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        load, *_ = planned_loads(context.plan, self.workload)
        database = load.find_live(context)
        if database is None:
            return

        for name, reason in self._find_added(context, current_server(database.destination)).items():
            if reason:
                yield PlannedChange(self._describe_kept(name, reason), is_warning=True)
            else:
                description = f"delete database {printable(name)} in {self.workload}, which was added since"
                yield PlannedChange(description, overwrites=self._source_of(name))

    def run(self, call: StepCall) -> StepResult:
        context = call.context
        server = current_server(self._destination(call))
        saved = context.shared(SavedState).entries

        stays = False
        for name, reason in self._find_added(context, server).items():
            if reason or self._source_of(name) not in saved:
                call.warn(self._describe_kept(name, reason or "the saved backup does not have it"))
                stays = True
            elif refusal := self._drop(server, name):
                what = f"the deletion of database {printable(name)} in {self.workload}"
                call.partial(what, reason=refusal, retry="drop it with psql")

        return StepResult(unverified=stays)

    def _drop(self, server: DatabaseServer, name: str) -> str:
        with maintenance_session(server) as session:
            try_statement(session, f"alter database {quote_identifier(name)} is_template false")
            return drop_database(session, name)

    def _find_added(self, context: RestoreContext, server: DatabaseServer) -> Mapping[str, str]:
        """Return the added databases, each with the reason why it stays, or an empty string."""
        known = {"postgres"}
        for load in planned_loads(context.plan, self.workload):
            recorded = DumpDetails.of(context.sources[load.source]).pod_server
            known.update((load.database, *(recorded.databases if recorded else ())))

        with maintenance_session(server) as session:
            added = {name: problem for name, problem in list_databases(session).items() if name not in known}

        if not context.plan.deletes_added:
            return dict.fromkeys(added, "--keep-added was given")
        if self._recorded(context).settings.databases is not None:
            return dict.fromkeys(added, "only the databases that drkit.yaml names can be saved")
        return {name: f"it {problem}" if problem else "" for name, problem in added.items()}

    def _source_of(self, database: str) -> str:
        return f"database/{self.workload}/{database}"

    def _describe_kept(self, name: str, reason: str) -> str:
        return f"database {printable(name)} in {self.workload} is not in the backup, and stays: {reason}"
