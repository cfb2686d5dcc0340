"""The steps that restore roles and databases, through a connection string or inside the server's pod.

After the roles of its server, each database takes these steps: create, load, analyze and verify, rename, and restore
properties. The steps decide and report, and ``load_and_verify`` does the work. An *external* database is one that is
reached through a connection string.

The dump is loaded into a *staging* database with a temporary name, unless an empty database has the final name already.
``drkit undo`` *swaps* the staging database with the live one, which it keeps under another name.

A server without an operator is *new* if the restore has started its workload. Its image has then created databases,
perhaps with the tables of a script, and these are swapped out too.
"""

from __future__ import annotations

import logging
import shlex
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial

from drkit.cluster import cnpg
from drkit.cluster.kube.api import KubeClient
from drkit.cluster.sql.session import quote_identifier, quote_literal
from drkit.cluster.views.postgres import PostgresView
from drkit.common.clock import SystemClock
from drkit.common.errors import (
    ConfigurationError,
    DrkitError,
    PreflightFailed,
    SourceFailed,
    TargetNotEmpty,
    UsageError,
)
from drkit.common.redaction import mask
from drkit.common.values import Ref
from drkit.config.sections import LiveTarget, source_matches, source_names
from drkit.sources.commands.connected_clients import find_client_addresses
from drkit.sources.commands.workload_start import find_obstacle, starts_empty
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.objects.restore.cnpg_objects import recreated_clusters
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.database_access import NetworkDatabase, RestoreDestination
from drkit.sources.postgres.client.programs import client_major
from drkit.sources.postgres.details import DumpDetails, PodServer
from drkit.sources.postgres.dsn_databases import read_dsn, remote_hosts
from drkit.sources.postgres.leftover_databases import read_usage
from drkit.sources.postgres.leftover_marks import setup_ids
from drkit.sources.postgres.leftover_record import KEPT_UNUSED, LeftoverDatabase, leftover_record
from drkit.sources.postgres.load.result import RefusedObject
from drkit.sources.postgres.restore import live_clients, load_and_verify
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.pod_destination import PodDestination, login_settings, secret_passwords
from drkit.sources.postgres.restore.roles import create_roles, missing_roles
from drkit.sources.postgres.restore.staging_database import application_name
from drkit.sources.postgres.restore.swap_database import (
    MAX_NAME_BYTES,
    drop_if_empty,
    find_owner,
    kept_name,
    swap_database,
)
from drkit.sources.postgres.restore.target_database import (
    PrimaryDestination,
    TargetDatabase,
    check_database,
    current_server,
    loads_in_place,
    maintenance_session,
    retry_on_failover,
)
from drkit.sources.postgres.stored_dump import read_globals
from drkit.sources.volumes.direct_reads import DirectReads
from drkit.steps.base import PARALLEL_LOADS, ConcurrencyLimit, RestoreContext, RestorePlan, Step, StepCall, StepCategory
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.steps.request import LATEST, RestoreRequest
from drkit.steps.results import GivenUp, StepResult
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import AlsoDeleted, LiveObjects

_log = logging.getLogger(__name__)
_recording = threading.Lock()


class StartedServer(StepResult):
    """The result of the step that starts a server without an operator."""

    unmasked = ("workload",)

    workload: Ref
    is_new: bool


class _ServerStep(Step):
    """A step that works on a PostgreSQL server."""

    stakes = (LIVE_DATA,)

    cluster: Ref | None = None
    """The CloudNativePG cluster or the workload; None for a server that is reached through a connection string."""

    def is_skipped(self, context: RestoreContext) -> bool:
        # "postgres NAMESPACE/NAME" is the id of the steps RecreateCluster and StartServer.
        has_no_server = isinstance(context.results.get(f"postgres {self.cluster}"), GivenUp)
        return has_no_server or super().is_skipped(context)

    def reason_to_wait(self, call: StepCall) -> str:  # noqa: ARG002 - the server runs, so it has its volumes
        return ""

    def is_new_pod_server(self, context: RestoreContext) -> bool:
        return any(result.is_new and result.workload == self.cluster for result in context.results_of(StartedServer))

    def destination(self, call: StepCall, database: str) -> RestoreDestination:
        if self.cluster is None:
            return call.context.shared(_external_databases)[database]
        if recorded := recorded_pod_server(call.context, self.cluster):
            return pod_destination(call, self.cluster, recorded, database)

        session = application_name(call.context.restore_id)
        return PrimaryDestination(admin_api(call), self.cluster, database, session)


class CreateRoles(_ServerStep):
    """Creates all roles of its source, or only those that the databases need."""

    action = "roles"
    is_essential = False
    title = "create missing roles"

    all_roles: bool = True

    @property
    def subject(self) -> str:
        return str(self.cluster or self.source.removeprefix("globals/"))

    def run(self, call: StepCall) -> StepResult:
        context = call.context
        servers = self._servers(call)
        is_new_server = self.cluster in recreated_clusters(context) or self.is_new_pod_server(context)

        needed = None  # stands for all roles
        if not (self.all_roles or is_new_server):
            sources = (context.sources[load.source] for load in planned_loads(context.plan, self.cluster))
            needed = {role for source in sources for role in DumpDetails.of(source).roles}
            if not any(missing_roles(server, needed) for server in servers):
                _log.info("creating no roles from %s: all that the databases need exist", self.source)
                return StepResult()

        def report(item: RefusedObject) -> None:
            call.partial(item.what, reason=item.reason, retry=item.retry)

        script = read_globals(call.vault, call.source)

        created = []
        for server in servers:
            kept = server.roles_with_needed_password() if is_new_server and isinstance(server, PodDestination) else None
            created += create_roles(
                server, script, needed, report, call.warn, is_new_server=is_new_server, keep_passwords=kept
            )

        return StepResult(roles_created=tuple(created))

    def _servers(self, call: StepCall) -> Collection[RestoreDestination]:
        """Return one destination for each PostgreSQL server that gets the roles."""
        if self.cluster:
            return [self.destination(call, "postgres")]

        context = call.context
        loads = planned_loads(context.plan, None)
        omitted = {load.database for load in loads if load.source in context.request.give_up}

        databases = (database for name, database in context.shared(_external_databases).items() if name not in omitted)
        return {database.dsn.server_address: database for database in databases}.values()


class DatabaseStep(_ServerStep):
    """A step that works on one database."""

    limit = ConcurrencyLimit("databases", PARALLEL_LOADS)

    database: str
    """The database's name in its cluster, or in the target's configuration."""

    @property
    def subject(self) -> str:
        return f"{self.cluster}/{self.database}" if self.cluster else self.database

    def target(self, call: StepCall) -> TargetDatabase:
        request = call.context.request
        swaps = request.policies.swaps_live_data and self.cluster not in recreated_clusters(call.context)
        if self.is_new_pod_server(call.context):
            # pg_cron can only be loaded under the final name.
            swaps = "pg_cron" not in DumpDetails.of(call.source).versions.extensions
        destination = self.destination(call, self.database)

        return TargetDatabase(
            destination,
            call.source,
            swaps=swaps,
            keeps_properties=bool(request.new_name),
            setup_ids=setup_ids(call.context.config),
        )


class CreatedDatabase(StepResult):
    """Keeps ``EmptyDatabase.default_privileges`` in the journal, where the database's owner cannot change them."""

    unmasked = ("default_privileges",)

    default_privileges: tuple[str, ...]


class CreateDatabase(DatabaseStep):
    """Provides an empty database, after the checks that the preflight cannot make for a server inside the cluster."""

    action = "create"
    title = "create a staging database, unless the database exists"

    def run(self, call: StepCall) -> CreatedDatabase:
        database = self.target(call)

        if self.cluster:
            # Empty on a retry too: the restore puts nothing under the final name before the load step.
            _check_database(call.context, database, must_be_empty=True)

        created = load_and_verify.create_database(database)
        for difference in created.warnings:
            call.warn(difference)

        return CreatedDatabase(default_privileges=created.default_privileges)


class LoadedDatabase(StepResult):
    """The tables and sequences whose data PostgreSQL refused, each with its number of rows."""

    missing: tuple[tuple[str, int], ...]


class LoadDatabase(DatabaseStep):
    """Names each object that PostgreSQL refuses, and loads the rest."""

    action = "load"
    title = "load the dump into the staging database, or into the empty one"
    loads_source = True
    previews_preflight = True

    @property
    def loads_from_here(self) -> bool:
        return self.cluster is None

    def data_location(self, context: RestoreContext) -> DataLocation:
        if self.cluster:
            others = self._other_databases_of_cluster(context)
            location = DataLocation(database=self.database, other_databases=others)
            if recorded := DumpDetails.of(context.sources[self.source]).pod_server:
                namespace = self.cluster.namespace
                claims = tuple(Ref(namespace, name) for name in recorded.claims)
                services = tuple(f"{namespace}/{name}" for name in recorded.services)
                return replace(location, server=self.cluster, claims=claims, hosts=services)
            return replace(location, cluster=self.cluster)

        databases = context.shared(_external_databases)
        external = databases.get(self.database)
        if external is None:
            return DataLocation()

        hosts = remote_hosts(external.dsn)
        on_same_server = {other.database for other in databases.values() if remote_hosts(other.dsn) == hosts}
        others = tuple(sorted(on_same_server - {external.database}))
        return DataLocation(hosts=hosts, database=external.database, other_databases=others)

    def _other_databases_of_cluster(self, context: RestoreContext) -> tuple[str, ...]:
        """Return the other databases that the cluster's backups have. Clients name ``postgres`` for other reasons."""
        prefix = self.source.removesuffix(self.database)
        sources = {source.name for point in context.catalog.points for source in point.summary.sources}

        names = {source.removeprefix(prefix) for source in (*sources, *context.sources) if source.startswith(prefix)}
        return tuple(sorted(names - {"", self.database, "postgres"}))

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        """Describe whether an undo creates, fills or replaces the database, or raise why it cannot."""
        request = context.request
        name = request.new_name or self.subject

        database = self.find_live(context)
        live_owner = None
        if database:
            # The preflight follows, and decides about the losses.
            on_loss = partial(suppress, PreflightFailed) if request.allow_data_loss else nullcontext
            check_database(database, must_be_empty=False, on_loss=on_loss)
            live_owner = find_owner(current_server(database.destination))

        if database is None or live_owner is None:
            yield PlannedChange(f"create database {name}")
            return

        if not (request.new_name or context.policies.fills_new_cluster):
            _require_time(context, self.source)

        if _fills_empty_database(database):
            yield PlannedChange(f"load the empty database {name}")
            return

        original_owner = database.details.properties.owner
        if not request.new_name:
            _refuse_cron(database)
        elif original_owner != live_owner:
            yield PlannedChange(f"keep {live_owner} as the owner of {name}, in place of {original_owner}")

        yield PlannedChange(
            f"replace database {name}, disconnect its clients, and keep the current one under another name",
            overwrites=self._source_of_new_name(context) if request.new_name else self.source,
        )
        for warning in live_clients.forecast_left_behind(current_server(database.destination)):
            yield PlannedChange(warning, is_warning=True)

    def reason_not_to_dump(self, context: RestoreContext) -> str:
        destination = self._find_live_destination(context)

        return find_obstacle(destination.find_primary) if isinstance(destination, PodDestination) else ""

    def databases_not_loaded(self, context: RestoreContext) -> set[str]:
        if recorded := DumpDetails.of(context.sources[self.source]).pod_server:
            databases = set(recorded.databases)
        else:
            prefix = self.source.removesuffix(self.database)
            backed_up = context.catalog.find(context.plan.point_of(self.source)).sources
            databases = {source.name.removeprefix(prefix) for source in backed_up if source.name.startswith(prefix)}

        loaded = {load.database for load in planned_loads(context.plan, self.cluster)}
        return databases - loaded - {"postgres"}

    def _source_of_new_name(self, context: RestoreContext) -> str:
        """Return the source of the database that ``--as`` names, if backups include it."""
        backed_up = {source.name for point in context.catalog.points for source in point.sources}
        name = f"database/{self.subject}"
        return name if self.cluster and name in backed_up else ""

    def connected_addresses(self, context: RestoreContext) -> set[str]:
        """Return none if the database or its CloudNativePG cluster is missing.

        A client behind a pooler has the pooler's address. Sessions of drkit, on a Unix socket or on a replica are
        left out.

        Raises:
            PreflightFailed: the server cannot be reached, or its Cluster is missing and is not restored.
        """
        database = self.find_live(context)
        if database and isinstance(database.destination, PodDestination):
            return self._addresses_in_namespace(context, database.destination)

        clients = live_clients.list_clients(current_server(database.destination)) if database else []
        return {client.address for client in clients if client.address}

    def _addresses_in_namespace(self, context: RestoreContext, destination: PodDestination) -> set[str]:
        """Return the pods that are or have just been connected. One that uses only other databases is left out."""
        try:
            primary = destination.find_primary()
            addresses = find_client_addresses(destination.api, primary.pod, primary.container["name"])
        except SourceFailed as error:  # a server that does not run has no clients
            _log.info("finding the clients of %s only by their settings: %s", self.source, error.message)
            return set()

        server = current_server(destination)
        unaffected: set[str] = set()
        for name in self._other_databases_of_cluster(context):
            unaffected.update(client.address for client in live_clients.list_clients(server.with_database(name)))
        if unaffected:
            unaffected.difference_update(client.address for client in live_clients.list_clients(server))

        return addresses - unaffected

    def find_live(self, context: RestoreContext) -> TargetDatabase | None:
        """Return the database before any step has run, or None if the restore has yet to create its server."""
        destination = self._find_live_destination(context)
        if destination is None:
            return None

        request = context.request
        source = context.sources[self.source]
        return TargetDatabase(
            destination, source, swaps=request.policies.swaps_live_data, keeps_properties=bool(request.new_name)
        )

    def _find_live_destination(self, context: RestoreContext) -> RestoreDestination | None:
        if self.cluster is None:
            return context.shared(_external_databases)[self.database]

        live = context.shared(LiveObjects)
        if recorded := DumpDetails.of(context.sources[self.source]).pod_server:
            if starts_empty(context, self.cluster, self.source):
                return None
            return _pod_destination(context, live.api, self.cluster, recorded, self.database)

        namespace = self.cluster.namespace
        if live.get(namespace, PostgresView.resource.object_path(*self.cluster)):
            # In a new cluster, it may wait for a missing Secret. Without a primary, the result is the reason.
            is_new = context.policies.fills_new_cluster
            is_waiting = is_new and isinstance(cnpg.current_primary(live.api, self.cluster), str)
            if is_waiting or context.survey.data_of(self.source).broken:
                return None
            return PrimaryDestination(live.api, self.cluster, self.database, application_name(context.restore_id))

        if namespace not in context.plan.namespaces:
            selector = f"manifests/{namespace}/clusters.postgresql.cnpg.io/{self.cluster.name}"
            raise AlsoDeleted(f"the Cluster {self.cluster}", selector)
        return None

    @classmethod
    def check(cls, context: RestoreContext) -> None:
        """Require a pg_restore on this machine for each external database."""
        for load in planned_loads(context.plan, None):
            details = DumpDetails.of(context.sources[load.source])
            if details.versions.postgresql and load.source not in context.request.give_up:
                programs.find_client("pg_restore", client_major(details), tuple(context.config.postgresql.bin_dirs))

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        """Check the external and the live databases, and raise one error. ``TargetNotEmpty`` takes precedence."""
        expendable = _expendable_sources(context)
        loads = [load for load in planned_loads(context.plan, None) if load.source not in expendable]
        _require_destinations(context, loads)
        _prefetch_dumps(context, loads[:PARALLEL_LOADS])

        # The servers inside a live cluster can be checked too, unless the restore may have to recreate them first.
        if isinstance(context.target, LiveTarget) and not (context.started or context.plan.namespaces):
            loads += [load for load in context.plan.steps_of(cls) if load.cluster and load.source not in expendable]

        if problems := _check_targets(context, loads):
            first = next((error for error in problems if isinstance(error, TargetNotEmpty)), problems[0])
            refusal = type(first)("\n".join(error.message for error in problems), first.hint)
            refusal.loss_ids = tuple(loss_id for error in problems for loss_id in error.loss_ids)
            raise refusal

    def run(self, call: StepCall) -> LoadedDatabase:
        context = call.context
        database = self.target(call)
        origin = DumpOrigin(call.vault, call.task, call)

        # Two databases with one session each use as much CPU as one database with two sessions.
        sessions = max(1, PARALLEL_LOADS // len(context.plan.steps_of(LoadDatabase)))

        # A partial result replaces a live database only if the user has accepted that.
        replaces = not self.is_new_pod_server(context) and replaces_live_database(database)
        strict = replaces and not context.consent.accepts(self.id, load_and_verify.PARTIAL_LOAD)
        created = next((result for result in call.inputs if isinstance(result, CreatedDatabase)), None)

        result = load_and_verify.load_dump(
            database,
            origin,
            sessions=sessions,
            resumed=call.is_retry,
            strict=strict,
            default_privileges=created.default_privileges if created else (),
        )

        _warn(call, database, result.warnings)
        for item in result.refused:
            call.partial(f"{item.what} in {database.destination.database}", reason=item.reason, retry=item.retry)

        return LoadedDatabase(missing=tuple(result.missing.items()))


class AnalyzeDatabase(DatabaseStep):
    """Collects statistics. It has a concurrency limit of its own, so that it runs while rows are counted."""

    action = "analyze"
    is_essential = False
    title = "collect planner statistics"
    limit = ConcurrencyLimit("statistics", PARALLEL_LOADS)

    def run(self, call: StepCall) -> None:
        database = self.target(call)
        _warn(call, database, load_and_verify.analyze_database(database))


class VerifyDatabase(DatabaseStep):
    """Compares a database with its fingerprint, allowing for the rows that the load has reported as refused."""

    action = "verify"
    title = "compare row counts, and any checksums, with the backup"
    category = StepCategory.VERIFICATION

    def run(self, call: StepCall) -> StepResult:
        database = self.target(call)
        details = DumpDetails.of(call.source)
        loads = [result for result in call.inputs if isinstance(result, LoadedDatabase)]

        # After --resume, the names come from the journal, which masks any secret inside them. So compare masked names.
        reported = {mask(name): rows for load in loads for name, rows in load.missing}
        names = (*details.tables, *details.sequence_values)
        missing = {name: reported[mask(name)] for name in names if mask(name) in reported}
        _warn(call, database, load_and_verify.verify_database(database, missing))

        has_checksums = details.fingerprint.has_checksums
        by_content = has_checksums and not any(missing.values())
        compared = "row counts and checksums" if by_content else "row counts"
        call.note(f"{database.destination.database}: {compared} of the restored tables match the backup")

        if by_content:
            return StepResult(compared=("row counts", "table checksums"))
        return StepResult(compared=("row counts",), not_compared=("table checksums",))


class RenamedDatabase(StepResult):
    """A database that ``--as`` puts in the place of another one has that one's properties, and keeps them."""

    has_own_properties: bool


class RenameDatabase(DatabaseStep):
    """Publishes a verified database."""

    action = "rename-database"
    title = "give the staging database its final name"

    def run(self, call: StepCall) -> RenamedDatabase:
        database = self.target(call)
        name = database.destination.database
        kept = kept_name(name, call.context.restore_id)

        destination = database.destination
        clients = []
        if database.swaps:
            clients = retry_on_failover(destination, lambda server, _: live_clients.list_clients(server))

        replaced = database.swaps and swap_database(database, kept)
        if replaced and clients:
            call.warn(live_clients.describe_disconnected(name, clients))

        may_be_unused = replaced and self.is_new_pod_server(call.context)
        is_dropped = may_be_unused and drop_if_empty(current_server(destination), kept)
        if replaced and not is_dropped:
            previous = f"the {name} that the new server had created" if may_be_unused else f"the previous {name}"
            call.note(f"{previous} is kept as database {kept}, until it is unused for {KEPT_UNUSED.days} days")
            _record_previous(call, destination, kept)
            left_behind = retry_on_failover(
                destination, lambda server, _: live_clients.describe_replication_left_behind(server, kept)
            )
            for warning in left_behind:
                call.warn(warning)

        load_and_verify.rename_database(database)
        return RenamedDatabase(has_own_properties=replaced and database.keeps_properties)


def _record_previous(call: StepCall, destination: RestoreDestination, name: str) -> None:
    """Let the status list the database before the next prune has found it. The undo does not depend on that."""
    config = call.context.config
    if config.is_remote_control:  # the chart has its own record, and no prune would update this one
        return

    record = leftover_record(config.cluster.name)
    with suppress(DrkitError, OSError), maintenance_session(current_server(destination)) as session:
        if usage := read_usage(session).get(name):
            new = LeftoverDatabase(name=name, size=usage.size, unused_since=SystemClock().now())
            with _recording:
                record.write([*record.read(), new])


class RestoreProperties(DatabaseStep):
    """Restores what belongs to the database itself. Missing privileges cause only a warning."""

    action = "settings"
    is_essential = False
    title = "restore the database's owner, privileges, settings and comment"

    def run(self, call: StepCall) -> None:
        if any(isinstance(result, RenamedDatabase) and result.has_own_properties for result in call.inputs):
            return

        database = self.target(call)
        for difference in load_and_verify.restore_properties(database, resumed=call.is_retry or database.swaps):
            call.warn(difference)


def other_name(request: RestoreRequest, database: str) -> str:
    """Return the name that ``--as`` gives a database, or else its own. Raise ``UsageError`` if it cannot be used."""
    name = request.new_name
    if name in {database, "postgres", "template0", "template1"} or len(name.encode()) > MAX_NAME_BYTES:
        raise UsageError(f"--as {name}: expected a database name of at most {MAX_NAME_BYTES} bytes")
    return name or database


def _check_database(context: RestoreContext, database: TargetDatabase, *, must_be_empty: bool) -> None:
    on_loss = partial(context.consent.checking, context.reporter.warn)
    check_database(database, must_be_empty=must_be_empty, on_loss=on_loss)


def _expendable_sources(context: RestoreContext) -> set[str]:
    """Return the sources whose problems must not fail the preflight."""
    expendable = {*context.request.give_up, *context.given_up}

    # One server that stays down must not block the others: its steps fail again, and are given up.
    failed = (step for step in context.plan.steps if step.id in context.consent.accepted)
    expendable |= {step.source for step in failed if step.id not in context.results}

    return expendable


def _require_destinations(context: RestoreContext, loads: Sequence[LoadDatabase]) -> None:
    destinations = context.shared(_external_databases)
    if missing := sorted({load.database for load in loads} - destinations.keys()):
        raise PreflightFailed(
            f"target {context.plan.target} no longer has database {', '.join(missing)}, which the plan restores",
            f"add it to targets.{context.plan.target}.databases again, or start over without --resume",
            explains_resume=True,
        )


def _prefetch_dumps(context: RestoreContext, loads: Sequence[LoadDatabase]) -> None:
    """Let Borg connect while the checks run."""
    for load in loads:
        if load.id in context.results:
            continue

        source = context.sources[load.source]
        is_read_by_node = context.shared(DirectReads).vault_for(source) is not None
        if not is_read_by_node:
            vault = context.vaults[source.vault]
            vault.prefetch(source.archive, source.path)
            context.stack.callback(vault.drop_prepared)


def _check_targets(context: RestoreContext, loads: Sequence[LoadDatabase]) -> list[DrkitError]:
    """Return an error for each database that cannot take its dump."""
    problems: list[DrkitError] = []
    for load in loads:
        database = load.find_live(context)
        if database is None:
            continue

        must_be_empty = load.id not in context.started
        try:
            _check_database(context, database, must_be_empty=must_be_empty)
        except (TargetNotEmpty, PreflightFailed) as error:
            has_others = len(loads) > 1 or context.plan.mode.is_rebuild
            if has_others and not context.policies.swaps_live_data:  # drkit undo has no such option
                error.hint += f"\nto restore the rest without it, add: --give-up {shlex.quote(load.source)}"
            problems.append(error)

    return problems


def replaces_live_database(database: TargetDatabase) -> bool:
    """Return whether an undo swaps a live database out, instead of creating it or filling an empty one."""
    if not database.swaps:
        return False

    exists = find_owner(current_server(database.destination)) is not None
    return exists and not _fills_empty_database(database)


def _fills_empty_database(database: TargetDatabase) -> bool:
    server = current_server(database.destination)
    with maintenance_session(server) as session:
        return loads_in_place(session, server, database)


def _refuse_cron(database: TargetDatabase) -> None:
    if "pg_cron" in database.details.versions.extensions:
        name = database.destination.database
        raise TargetNotEmpty(
            f"{name} has pg_cron, which cannot be loaded beside the live database",
            "stop the applications, run this as one line in another database, and repeat the command:\n"
            f"select pg_terminate_backend(pid) from pg_stat_activity where datname = {quote_literal(name)};"
            f" alter database {quote_identifier(name)} rename to {quote_identifier(kept_name(name, 'undo'))};",
        )


def _require_time(context: RestoreContext, source: str) -> None:
    """Refuse to undo a mistake with the end of the archived WAL, which includes that mistake."""
    request = context.request
    archived = (name for entry in context.config.wal_databases for name in source_names(entry))
    is_newest = not request.at and request.point == LATEST and source not in dict(request.take)

    if is_newest and any(source_matches(source, name) for name in archived):
        raise UsageError(
            f"{source} is archived continuously, so its newest state includes the mistake",
            "add a time just before it, such as --at '10 minutes ago'",
        )


def recorded_pod_server(context: RestoreContext, workload: Ref) -> PodServer | None:
    """Return what the backup knows about the server that gets these loads, unless CloudNativePG runs it."""
    for load in planned_loads(context.plan, workload):
        return DumpDetails.of(context.sources[load.source]).pod_server
    return None


def pod_destination(call: StepCall, workload: Ref, recorded: PodServer, database: str) -> PodDestination:
    """Return a database in a workload. In an undo, its login works with either state of a reverted Secret."""
    destination = _pod_destination(call.context, admin_api(call), workload, recorded, database)
    return replace(destination, other_passwords=partial(secret_passwords, call, destination.entry))


def _pod_destination(
    context: RestoreContext, api: KubeClient, workload: Ref, recorded: PodServer, database: str
) -> PodDestination:
    entry = login_settings(context.config, recorded, workload)
    application = application_name(context.restore_id)
    return PodDestination(api=api, entry=entry, recorded=recorded, database=database, application=application)


def planned_loads(plan: RestorePlan, cluster: Ref | None) -> list[LoadDatabase]:
    """Return the loads into a server in the cluster or, with None, into external servers."""
    return [load for load in plan.steps_of(LoadDatabase) if load.cluster == cluster]


def planned_databases(context: RestoreContext, cluster: Ref | None) -> dict[str, DumpDetails]:
    """Return the details of the databases that ``planned_loads`` restore, by name."""
    return {
        load.database: DumpDetails.of(context.sources[load.source]) for load in planned_loads(context.plan, cluster)
    }


def _external_databases(context: RestoreContext) -> dict[str, NetworkDatabase]:
    """Return the target's databases that have a connection string, by their names in ``drkit.yaml``."""
    plan = context.plan
    needed = {load.database for load in planned_loads(plan, None) if load.source not in plan.request.give_up}

    section = f"targets.{plan.target}.databases"
    entries = context.target.databases
    if isinstance(context.target, LiveTarget):  # its other servers must not get this one's roles
        section = "databases"
        entries = [entry for entry in entries if entry.name in needed]

    databases = {}
    for entry in entries:
        try:
            dsn = read_dsn(entry, context.config, section)
        except ConfigurationError:
            # A rebuild needs every host to find its clients, and roles without databases go to every server.
            if entry.name in needed or plan.mode.is_rebuild or not plan.steps_of(LoadDatabase):
                raise
            _log.info("ignoring database %s: its connection string is unreadable, and is not needed", entry.name)
            continue

        if plan.request.new_name:
            dsn = dsn.with_database(other_name(plan.request, dsn.database))
        dsn = replace(dsn, application=application_name(context.restore_id))
        databases[entry.name] = NetworkDatabase(dsn, tuple(context.config.postgresql.bin_dirs))

    return databases


def _warn(call: StepCall, database: TargetDatabase, warnings: Sequence[str]) -> None:
    for warning in warnings:
        call.warn(f"{database.destination.database}: {warning}")
