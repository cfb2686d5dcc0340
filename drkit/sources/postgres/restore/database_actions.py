"""The plan actions that restore databases, through a connection string or inside a CloudNativePG pod."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import gettempdir
from typing import Any

from drkit.cluster.sql.connection import Dsn
from drkit.common.config.model import Config
from drkit.common.errors import DrkitError, PreflightFailed, TargetNotEmpty
from drkit.common.redaction import mask
from drkit.restore.blocked_data import unless_cluster_omitted
from drkit.restore.context import RestoreContext, parse_cluster_name
from drkit.restore.plan.cluster_plan import CONCURRENCY_GROUPS, PARALLEL_LOADS, POD_PREFIX
from drkit.restore.restore_report import COMPARED, ROW_COUNTS, TABLE_CHECKSUMS
from drkit.sources.k3s.restore.cluster_api import AdminApi
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.load.load_dump import RefusedObject
from drkit.sources.postgres.restore import database_plan, load_and_verify, target_database
from drkit.sources.postgres.restore.cnpg_clone import unless_cloned
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.staging_database import application_name
from drkit.sources.postgres.restore.target_database import PrimaryDestination, TargetDatabase
from drkit.sources.postgres.stored_dump import read_globals
from drkit.steps import restore_journal as journal
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.step_graph import DatabaseDetails, RestorePlan, RolesDetails, Step
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.vault import Vault

StepFunction = Callable[[StepCall], Mapping[str, Any] | None]


class DatabaseRestore:
    """The ``RestoreWork`` that restores databases through connection strings.

    Args:
        restore_plan: the plan. Steps with other actions are ignored.
        sources: the sources with full details, by name.
        dsns: the connection strings of the target's databases, by name.
    """

    def __init__(
        self,
        config: Config,
        vaults: Mapping[str, Vault],
        restore_plan: RestorePlan,
        sources: Mapping[str, SourceEntry],
        dsns: Mapping[str, Dsn],
    ) -> None:
        self._config, self._vaults, self._plan = config, vaults, restore_plan
        self._sources, self._dsns = sources, dsns

    @contextmanager
    def prepare(self, restore_id: str, history: RestoreHistory) -> Iterator[Mapping[str, StepAction]]:
        missing = sorted(
            {step.details_as(DatabaseDetails).database for step in self._steps(database_plan.LOAD)} - self._dsns.keys()
        )
        if missing:
            raise PreflightFailed(
                f"target {self._plan.target} no longer has database {', '.join(missing)}, which the plan restores",
                f"add it to targets.{self._plan.target}.databases again, or start over without --resume",
            )
        session_name = application_name(restore_id)
        self._dsns = {name: replace(dsn, application=session_name) for name, dsn in self._dsns.items()}
        with ExitStack() as stack:
            self._prefetch(stack, history)
            self._preflight(history)
            yield _build_actions(
                self._create_roles, self._create, self._load, lambda call: self._target_database(call.step)
            )

    def _prefetch(self, stack: ExitStack, history: RestoreHistory) -> None:
        """Start reading the first dumps, so that Borg connects while the preflight checks run."""
        for step in self._steps(database_plan.LOAD)[:PARALLEL_LOADS]:
            source = self._source(step)
            if history.steps.get(step.id) != journal.DONE:
                self._vaults[source.vault].prefetch(source.archive, source.path)
                stack.callback(self._vaults[source.vault].drop_prepared)

    def _preflight(self, history: RestoreHistory) -> None:
        """Check all databases and raise one combined error. ``TargetNotEmpty`` takes precedence."""
        problems: list[DrkitError] = []
        for step in self._steps(database_plan.LOAD):
            try:
                target_database.check_database(
                    self._target_database(step),
                    must_be_empty=step.id not in history.steps,
                    accept_incomplete=self._plan.request.accept_incomplete,
                )
            except (TargetNotEmpty, PreflightFailed) as error:
                problems.append(error)
        if problems:
            not_empty = [error for error in problems if isinstance(error, TargetNotEmpty)]
            first = (not_empty or problems)[0]
            raise type(first)("\n".join(error.message for error in problems), first.hint)

    def _create_roles(self, call: StepCall) -> dict[str, Any]:
        needed = {role for load in self._steps(database_plan.LOAD) for role in self._source(load).details["roles"]}
        all_roles = call.step.details_as(RolesDetails).all
        servers = {dsn.server_address: self._destination(dsn) for dsn in self._dsns.values()}
        if not all_roles and not any(load_and_verify.missing_roles(server, needed) for server in servers.values()):
            return {}
        source = self._source(call.step)
        text = read_globals(self._vaults[source.vault], source)
        only, on_refusal = None if all_roles else needed, _on_refusal(call, self._plan)
        created = []
        for server in servers.values():
            created += load_and_verify.create_roles(server, text, only, on_refusal, call.warn)
        return {"roles_created": created}

    def _create(self, call: StepCall) -> None:
        for difference in load_and_verify.create_database(self._target_database(call.step)):
            call.warn(difference)

    def _load(self, call: StepCall) -> dict[str, Any]:
        database = self._target_database(call.step)
        staging = self._config.staging or Path(gettempdir())
        origin = DumpOrigin(self._vaults[database.source.vault], staging, call.task)
        # Two databases with one session each use as much CPU as one database with two sessions.
        sessions = max(1, PARALLEL_LOADS // len(self._steps(database_plan.LOAD)))
        return _load(call, database, origin, sessions=sessions, strict=self._plan.request.strict)

    def _steps(self, action: str) -> Sequence[Step]:
        return [step for step in self._plan.steps if step.action == action]

    def _source(self, step: Step) -> SourceEntry:
        return self._sources[step.details.source]

    def _target_database(self, step: Step) -> TargetDatabase:
        return TargetDatabase(
            self._destination(self._dsns[step.details_as(DatabaseDetails).database]), self._source(step)
        )

    def _destination(self, dsn: Dsn) -> NetworkDatabase:
        return NetworkDatabase(dsn, None, tuple(self._config.postgresql.bin_dirs))


def _on_refusal(call: StepCall, plan: RestorePlan) -> Callable[[RefusedObject], None] | None:
    if plan.request.strict:
        return None
    return lambda item: call.partial(item.what, reason=item.reason, retry=item.retry)


def _load(
    call: StepCall, database: TargetDatabase, origin: DumpOrigin, *, sessions: int, strict: bool
) -> dict[str, Any]:
    result = load_and_verify.load_dump(database, origin, sessions=sessions, resumed=call.is_retry, strict=strict)
    _warn(call, database, result.warnings)
    for item in result.refused:
        call.partial(f"{item.what} in {database.destination.database}", reason=item.reason, retry=item.retry)
    return {"missing_data": [list(item) for item in result.missing.items()]} if result.missing else {}


def _warn(call: StepCall, database: TargetDatabase, warnings: Sequence[str]) -> None:
    for warning in warnings:
        call.warn(f"{database.destination.database}: {warning}")


def _verify(call: StepCall, database: TargetDatabase) -> dict[str, Any]:
    fingerprint = database.source.details["fingerprint"]
    # The journal masks secrets, even inside names.
    results = (call.results.get(step, {}) for step in call.step.needs)
    reported = {mask(name): rows for result in results for name, rows in result.get("missing_data", ())}
    names = (*fingerprint["tables"], *fingerprint["sequences"])
    missing = {name: reported[mask(name)] for name in names if mask(name) in reported}
    _warn(call, database, load_and_verify.verify_database(database, missing))
    has_checksums = any("checksum" in table for table in fingerprint["tables"].values())
    by_content = has_checksums and not any(missing.values())
    compared = "row counts and checksums" if by_content else "row counts"
    call.note(f"{database.destination.database}: {compared} of the restored tables match the backup")
    return {COMPARED: [ROW_COUNTS, TABLE_CHECKSUMS] if by_content else [ROW_COUNTS]}


def _build_actions(
    create_roles: StepFunction,
    create: StepFunction,
    load: StepFunction,
    get_database: Callable[[StepCall], TargetDatabase],
) -> dict[str, StepAction]:
    """Return all database actions. Those that follow the load are the same for every kind of server."""

    def analyze(call: StepCall) -> None:
        database = get_database(call)
        _warn(call, database, load_and_verify.analyze_database(database))

    def apply_settings(call: StepCall) -> None:
        for difference in load_and_verify.restore_properties(get_database(call), resumed=call.is_retry):
            call.warn(difference)

    functions: dict[str, StepFunction] = {
        database_plan.ROLES: create_roles,
        database_plan.CREATE: create,
        database_plan.LOAD: load,
        database_plan.ANALYZE: analyze,
        database_plan.VERIFY: lambda call: _verify(call, get_database(call)),
        database_plan.RENAME_DATABASE: lambda call: load_and_verify.rename_database(get_database(call)),
        database_plan.SETTINGS: apply_settings,
    }
    return {name: StepAction(function, CONCURRENCY_GROUPS.get(name)) for name, function in functions.items()}


class PodDatabaseSteps:
    """The actions that restore databases inside the primary pod of a CloudNativePG cluster."""

    def __init__(self, context: RestoreContext, admin_api: AdminApi) -> None:
        self._context, self._admin_api = context, admin_api
        loads = sum(
            step.action in {database_plan.LOAD, f"{POD_PREFIX}{database_plan.LOAD}"} for step in context.plan.steps
        )
        # Two databases with one session each use as much CPU as one database with two sessions.
        self._sessions = max(1, PARALLEL_LOADS // max(1, loads))

    def actions(self) -> dict[str, StepAction]:
        """Return the actions by name."""
        by_name = _build_actions(self._create_roles, self._create, self._load, self._target_database)
        also_for_clones = (database_plan.ANALYZE, database_plan.VERIFY)
        return {
            f"{POD_PREFIX}{name}": unless_cluster_omitted(action if name in also_for_clones else unless_cloned(action))
            for name, action in by_name.items()
        }

    def _create_roles(self, call: StepCall) -> dict[str, Any]:
        source = self._context.sources[call.step.details.source]
        text = read_globals(self._context.vaults[source.vault], source)
        server = self._destination(call, call.step.details_as(RolesDetails).cluster, "postgres")
        on_refusal = _on_refusal(call, self._context.plan)
        return {"roles_created": load_and_verify.create_roles(server, text, None, on_refusal, call.warn)}

    def _create(self, call: StepCall) -> None:
        database = self._target_database(call)
        # This also holds on a retry: the restore puts nothing under the final name before the load step.
        accepted = self._context.plan.request.accept_incomplete
        target_database.check_database(database, must_be_empty=True, accept_incomplete=accepted)
        for difference in load_and_verify.create_database(database):
            call.warn(difference)

    def _load(self, call: StepCall) -> dict[str, Any]:
        database = self._target_database(call)
        staging = self._context.config.staging or Path(gettempdir())
        origin = DumpOrigin(self._context.vaults[database.source.vault], staging, call.task)
        return _load(call, database, origin, sessions=self._sessions, strict=self._context.plan.request.strict)

    def _target_database(self, call: StepCall) -> TargetDatabase:
        details = call.step.details_as(DatabaseDetails)
        return TargetDatabase(
            self._destination(call, details.cluster, details.database), self._context.sources[details.source]
        )

    def _destination(self, call: StepCall, cluster_name: str, database: str) -> PrimaryDestination:
        cluster = parse_cluster_name(cluster_name)
        return PrimaryDestination(self._admin_api.api(call), cluster, database, application_name(call.restore))
