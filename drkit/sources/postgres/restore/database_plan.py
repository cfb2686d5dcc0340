"""Planning the steps that restore PostgreSQL databases and their roles. Nothing here connects to a server.

A source ``database/NAMESPACE/CLUSTER/NAME`` goes into its CloudNativePG cluster, or into the pod of its workload.
Any other database is *external*: it goes to the connection string that the target lists under its name. In the mode
``DATABASES`` there is no Kubernetes cluster, so all databases are external. A source of the kind ``globals`` has the
roles of one PostgreSQL server.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress

from drkit.cluster.kube.resources import CLUSTERS
from drkit.common.errors import ConfigurationError, PreflightFailed, UsageError
from drkit.common.values import Ref
from drkit.config.sections import LiveTarget
from drkit.sources.commands.dump_plan import can_load_into_claims, choose_phase
from drkit.sources.dump_parts import is_recovered_from_wal
from drkit.sources.interfaces.restorer import Restorer, TableRestorer
from drkit.sources.objects.details import ExportDetails
from drkit.sources.postgres.details import DumpDetails, GlobalsDetails
from drkit.sources.postgres.dsn_databases import read_dsn
from drkit.sources.postgres.restore import single_table
from drkit.sources.postgres.restore.database_steps import (
    AnalyzeDatabase,
    CreateDatabase,
    CreateRoles,
    DatabaseStep,
    LoadDatabase,
    RenameDatabase,
    RestoreProperties,
    VerifyDatabase,
    other_name,
)
from drkit.sources.postgres.restore.pod_steps import DropAddedDatabases, StartServer
from drkit.sources.postgres.restore.survey import survey_databases
from drkit.sources.postgres.restore.table_step import RestoreTable
from drkit.sources.postgres.restore.target_database import match_database
from drkit.sources.volumes.dumped_files import options_to_use_files
from drkit.sources.volumes.survivors import USE_BACKUP_HINT, OldVolumes, wants_newest_data
from drkit.steps.base import RestoreContext
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.plan_findings import gap_finding
from drkit.steps.recovered_points import RECOVERED
from drkit.steps.refill import Refill
from drkit.steps.request import FROM_BACKUP, LATEST, RestoreMode, TableRequest
from drkit.vault.points import selection
from drkit.vault.points.descriptor import SourceEntry


class DatabaseRestorer(TableRestorer):
    """Plans each database together with the roles that own its objects."""

    needs_kinds = ("globals",)
    restores_beside = True

    def survey(self, context: RestoreContext, refill: Refill) -> Refill:
        return survey_databases(context, refill)

    def plan(self, draft: PlanDraft) -> None:
        databases = draft.selected_of_kind("database")
        _check_configured_wal(draft, databases)

        if draft.mode is not RestoreMode.DATABASES:
            _plan_cnpg_clusters(draft)
            _plan_pod_servers(draft)
            databases = [source for source in databases if _server_in_cluster(source) is None]

        if external := _match_databases(draft, databases):
            roles = _add_external_roles(draft, list(external.values()))
            for name, source in external.items():
                _add_database(draft, RestorePhase.EXTERNAL_DATA, source, name, None, roles)
            _warn_of_owner_code(draft, external)

        # Only an undo changes the password of an existing role, and only together with a Secret.
        has_secrets = "manifests" in draft.selected
        if draft.policies.swaps_live_data and has_secrets:
            _plan_passwords(draft)

    def check_table_names(self, table: TableRequest) -> None:
        single_table.table_names(table)

    def table_step(self, source: str, table: TableRequest) -> RestoreTable:
        return RestoreTable(source=source, request=table)


class RolesRestorer(Restorer):
    """Plans the roles that were requested without any database."""

    def plan(self, draft: PlanDraft) -> None:
        if draft.selected_of_kind("database") or not draft.request.only:
            return

        if draft.mode is RestoreMode.DATABASES and not isinstance(draft.target, LiveTarget):
            _add_external_roles(draft, draft.selected_of_kind("globals"))
        elif len(draft.selected_of_kind("globals")) == len(draft.selected):
            raise UsageError(
                "--only: roles cannot be restored into a cluster on their own", "also select its databases"
            )


def _check_configured_wal(draft: PlanDraft, databases: Iterable[SourceEntry]) -> None:
    """Require ``--allow-data-loss`` if a dump says that its WAL was archived, but ``drkit.yaml`` configures no WAL.

    Without ``continuous: true``, the vault of the WAL is unknown, and the restore would silently use the older dump.
    """
    if draft.config.wal_databases or draft.request.point != LATEST:
        return

    decided = {*dict(draft.request.take), *draft.request.give_up}
    archived = {source.name for source in databases if DumpDetails.of(source).continuous}

    if names := ", ".join(sorted(archived - decided)):
        refusal = PreflightFailed(
            f"the WAL of {names} was archived, but drkit.yaml does not say so: writes after the dump would be lost",
            "add continuous: true to its entry under databases; or restore the dump: --allow-data-loss",
        )
        draft.findings.append(gap_finding(refusal))


def _add_database(
    draft: PlanDraft, phase: RestorePhase, source: SourceEntry, name: str, cluster: Ref | None, after: Sequence[str]
) -> str:
    """Add the steps for one database, which is external without a ``cluster``, and return the id of the last."""

    def add(step_class: type[DatabaseStep], *needs: str) -> str:
        return draft.add(phase, step_class(source=source.name, database=name, cluster=cluster), *needs)

    created = add(CreateDatabase, *after)
    loaded = add(LoadDatabase, created)
    analyzed = add(AnalyzeDatabase, loaded)
    verified = add(VerifyDatabase, loaded)
    renamed = add(RenameDatabase, analyzed, verified)
    return add(RestoreProperties, renamed)


def _plan_cnpg_clusters(draft: PlanDraft) -> None:
    clusters: dict[Ref, list[SourceEntry]] = {}
    for source in draft.of_kind("database"):
        cluster = _cnpg_cluster(source)
        if cluster and source.name in draft.selected:
            clusters.setdefault(cluster, []).append(source)
        elif cluster and draft.mode.is_rebuild:
            draft.warn(f"{source.name} is skipped, and its cluster is not recreated for it")

    for cluster, databases in clusters.items():
        if cluster in draft.shared(OldVolumes).adopted:
            _plan_adoption(draft, cluster, databases)
        else:
            _plan_cnpg_cluster(draft, cluster, databases)
            _name_missing_databases(draft, cluster)
            _name_barman_archive(draft, cluster, databases)
    if draft.pending.clusters:
        _plan_handover(draft)

    if not draft.request.only and "manifests" in draft.sources:
        _warn_of_empty_clusters(draft, len(clusters))


def _plan_adoption(draft: PlanDraft, cluster: Ref, databases: Sequence[SourceEntry]) -> None:
    """Add the step that starts a cluster on its old volumes, which have its roles and all its databases."""
    from drkit.sources.postgres.restore.cnpg_adoption import AdoptVolumes, DumpedState  # noqa: PLC0415 - slow to import

    volumes = draft.shared(OldVolumes).adopted[cluster]
    handles = ", ".join(volume.handle for volume in volumes)
    draft.warn(f"the dumps of {cluster} are not loaded: its volume {handles} has newer data; {USE_BACKUP_HINT}")

    # A server that was recovered from the WAL has run transactions of its own, so its counter proves nothing.
    dumps = {}
    for source in databases:
        state = DumpedState.of(DumpDetails.of(source))
        name = source.name.removeprefix(f"database/{cluster}/")
        dumps[name] = state.replace(xmin=0) if source.vault == RECOVERED else state

    claims = {Ref.parse(volume.claim).name: volume.name for volume in volumes}
    draft.pending.clusters.append(cluster)
    draft.used_sources.append("manifests")
    draft.add(RestorePhase.OLD_STORAGE_DATA, AdoptVolumes(cluster=cluster, volumes=claims, dumps=dumps))


def _name_missing_databases(draft: PlanDraft, server: Ref) -> None:
    """Report a loss for each database without a dump, if a new cluster gets its server from the other dumps."""
    is_new_cluster = draft.mode.is_rebuild or draft.policies.fills_new_cluster
    if not is_new_cluster:
        return

    dump = f"database/{server}"
    if options := options_to_use_files(draft, dump):
        hint = f"to restore the whole server from its files instead: {options}"
    else:
        hint = "if the old server still runs, back it up first: drkit backup"

    for name in sorted(draft.unavailable):
        if name.startswith(f"{dump}/"):
            draft.warn_of_loss(f"{name} has no backup: its server is restored without it", hint)


def _name_barman_archive(draft: PlanDraft, cluster: Ref, databases: Sequence[SourceEntry]) -> None:
    """Report a loss if a rebuild loads dumps, although CloudNativePG has archived the WAL that followed them."""
    archive = draft.topology.get("barman_archives", {}).get(str(cluster))
    if not archive or not draft.policies.succeeds_old_cluster or is_recovered_from_wal(databases):
        return

    if wants_newest_data(draft.request.replace(at=None), databases):
        draft.warn_of_loss(
            f"{cluster} is restored from its dumps, although its Barman archive may have newer data ({archive})",
            "the archive is left alone: after the restore, recover from it with the Cluster's bootstrap.recovery;"
            " before a loss, let drkit archive the WAL too: set continuous: true in its entry under databases",
        )


def _plan_cnpg_cluster(draft: PlanDraft, original: Ref, databases: Sequence[SourceEntry]) -> None:
    from drkit.sources.objects.restore.backed_up_objects import selects_object  # noqa: PLC0415 - slow to import

    request = draft.request
    cluster = request.renamed(original)
    roles = f"globals/{original}" if f"globals/{original}" in draft.sources else ""

    after = []
    if draft.mode.is_rebuild or (cluster == original and selects_object(request, CLUSTERS, original)):
        from drkit.sources.postgres.restore.cnpg_step import RecreateCluster  # noqa: PLC0415 - slow to import

        draft.pending.clusters.append(cluster)
        broken = max(draft.survey.data_of(source.name).broken for source in databases)
        after = [draft.add(RestorePhase.DATA, RecreateCluster(cluster=cluster, source=roles, broken=broken))]

    if roles:
        # A role that was dropped on purpose must not come back with an unrelated database.
        step = CreateRoles(cluster=cluster, source=roles, all_roles=draft.policies.creates_unused_roles)
        after = [draft.add(RestorePhase.DATA, step, *after)]

    selected_prefixes = tuple(selector for selector in request.only if selector.endswith("/"))
    for source in databases:
        is_implied = not request.only or source.name.startswith(selected_prefixes)
        if is_implied and is_empty_maintenance(source):
            draft.note(f"{source.name} is left out: it is empty, and every new cluster has one")
            continue

        name = source.name.removeprefix(f"database/{original}/")
        _add_database(draft, RestorePhase.DATA, source, other_name(request, name), cluster, after)


def _plan_pod_servers(draft: PlanDraft) -> None:
    servers: dict[Ref, list[SourceEntry]] = {}
    for source in draft.of_kind("database"):
        recorded = DumpDetails.of(source).pod_server
        if recorded is None:
            continue

        claims = [Ref(recorded.workload.namespace, name) for name in recorded.claims]
        if source.name not in draft.selected:
            if draft.mode.is_rebuild:
                draft.warn(f"{source.name} is skipped: its dump is not loaded")
        elif can_load_into_claims(draft, source, claims):
            servers.setdefault(recorded.workload, []).append(source)

    for workload, databases in servers.items():
        _plan_pod_server(draft, workload, databases)
        _name_missing_databases(draft, workload)


def _plan_pod_server(draft: PlanDraft, original: Ref, databases: Sequence[SourceEntry]) -> None:
    """Add the steps that start a server without an operator, and load its roles and databases."""
    request = draft.request
    workload = request.renamed(original)
    prefix = f"database/{original}/"
    is_entire_server = not request.only or any(prefix.startswith(name) for name in request.only if name.endswith("/"))

    if is_entire_server:
        databases = [source for source in databases if not is_empty_maintenance(source)] or databases
    records = [server for source in databases if (server := DumpDetails.of(source).pod_server)]

    draft.pending.workloads.append(workload)
    draft.pending.claims += sorted({Ref(workload.namespace, name) for server in records for name in server.claims})
    if draft.policies.swaps_live_data:
        draft.pending.offline_sources += [source.name for source in databases]
    if draft.mode.is_rebuild and request.volumes == FROM_BACKUP:
        draft.overwrites += [source.name for source in databases]

    phase = choose_phase(draft, original, is_only_server=not any(server.shares_pod for server in records))
    after = [draft.add(phase, StartServer(workload=workload))]

    if (roles := f"globals/{original}") in draft.sources:
        step = CreateRoles(cluster=workload, source=roles, all_roles=draft.policies.creates_unused_roles)
        after = [draft.add(phase, step, *after)]

    restored = []
    for source in databases:
        name = other_name(request, source.name.removeprefix(prefix))
        restored.append(_add_database(draft, phase, source, name, workload, after))

    if is_entire_server and draft.policies.swaps_live_data and not (request.new_name or draft.policies.follows_git):
        draft.add(phase, DropAddedDatabases(source=databases[0].name, workload=workload), *restored)


def _plan_passwords(draft: PlanDraft) -> None:
    """Add a step for each server that gets roles. It follows the loads, which may log in with a current password."""
    from drkit.sources.postgres.restore.password_step import RestoreRolePasswords  # noqa: PLC0415 - slow to import

    phases = (RestorePhase.DATA, RestorePhase.SERVER_DATA, RestorePhase.EXTERNAL_DATA)
    steps = [step for phase in phases for step in draft.steps[phase]]
    loads = [step for step in steps if isinstance(step, LoadDatabase)]

    for roles in (step for step in steps if isinstance(step, CreateRoles)):
        sources = [load.source for load in loads if load.cluster == roles.cluster]
        if roles.cluster is None:
            sources = [source for source in sources if _is_server_of(draft.sources[roles.source], [source])]

        step = RestoreRolePasswords(source=roles.source, cluster=roles.cluster, databases=tuple(sources))
        draft.add(RestorePhase.OWNERS, step)


def _plan_handover(draft: PlanDraft) -> None:
    """Add the steps that follow the loads into recreated clusters."""
    from drkit.sources.objects.restore import steps  # noqa: PLC0415 - slow to import
    from drkit.sources.postgres.restore import cnpg_handover  # noqa: PLC0415 - slow to import

    owners_phase = draft.shared(OldVolumes).owners_phase
    if draft.mode is RestoreMode.ETCD:
        draft.add(owners_phase, steps.RestoreOwners())
    elif draft.mode is RestoreMode.PARTIAL:
        draft.add(RestorePhase.SERVER_DATA, steps.ApplyDatabaseObjects())

    draft.add(owners_phase, cnpg_handover.RestoreBootstrap())
    draft.add(RestorePhase.HANDOVER, cnpg_handover.AwaitDatabaseReplicas())


def _cnpg_cluster(source: SourceEntry) -> Ref | None:
    """Return the cluster of a source named ``database/NAMESPACE/CLUSTER/NAME``, or None for any other database."""
    if not DumpDetails.of(source).is_from_cnpg:
        return None

    _kind, namespace, cluster, *_ = source.name.split("/")
    return Ref(namespace, cluster)


def _server_in_cluster(source: SourceEntry) -> Ref | None:
    """Return the CloudNativePG cluster or the workload of a source, or None for an external database."""
    recorded = DumpDetails.of(source).pod_server
    return recorded.workload if recorded else _cnpg_cluster(source)


def _warn_of_empty_clusters(draft: PlanDraft, restored: int) -> None:
    kinds = ExportDetails.of(draft.sources["manifests"]).kinds.values()
    total = sum(kind.objects for kind in kinds if (kind.group, kind.plural) == (CLUSTERS.group, CLUSTERS.plural))

    if total > restored:
        summary = f"{total - restored} of {total} CloudNativePG clusters"
        draft.empty.append(summary)
        draft.warn(
            f"{summary}: the selection has no backup of their databases; check drkit backups show, or omit"
            " --point to use the newest backup of each part"
        )


def _match_databases(draft: PlanDraft, sources: Sequence[SourceEntry]) -> dict[str, SourceEntry]:
    """Return the source for each of the target's databases that gets one."""
    target = draft.request.target
    names = [database.name for database in draft.target.databases]

    destinations: dict[str, str | None] = {}
    for source in sources:
        database = match_database(source.name, names)
        if isinstance(draft.target, LiveTarget) and source.name != f"database/{database}":
            database = None  # a similar name is another live database
        destinations[source.name] = database

    skipped = _skippable_sources(draft, destinations)
    required = {name: database for name, database in destinations.items() if name not in skipped}
    _require_unique_destinations(target, names, required)

    is_rehearsal = draft.policies.isolates_workloads
    reason = "a rehearsal writes only to its own nodes" if is_rehearsal else f"target {target} has no database for it"

    for name in skipped:
        draft.warn(f"{name} is skipped: {reason}")
        if not is_empty_maintenance(draft.sources[name]):
            draft.skipped.append(name)

    return {database: draft.sources[name] for name, database in required.items() if database}


def _skippable_sources(draft: PlanDraft, destinations: Mapping[str, str | None]) -> list[str]:
    """Return the sources for which a missing destination is a warning, and not an error."""
    unmatched = [name for name, database in destinations.items() if database is None]
    if draft.mode is not RestoreMode.DATABASES:
        is_required = draft.request.only and not draft.policies.isolates_workloads
        return [] if is_required else unmatched

    # If only the maintenance database was requested, report it as unmatched instead of skipping it.
    maintenance = [name for name in unmatched if is_maintenance(name)]
    return maintenance if len(maintenance) < len(destinations) else []


def _require_unique_destinations(target: str, databases: Sequence[str], destinations: dict[str, str | None]) -> None:
    if unmatched := [name for name, database in destinations.items() if database is None]:
        raise PreflightFailed(
            f"target {target} has no database for {', '.join(unmatched)} (it has: {', '.join(databases) or 'none'})",
            f"add it to targets.{target}.databases, or choose what to restore with --only",
        )

    source_counts = Counter(destinations.values())
    if duplicates := sorted(str(database) for database, count in source_counts.items() if count > 1):
        raise PreflightFailed(
            f"more than one source would go to {', '.join(duplicates)} of target {target}",
            "choose one of them with --only",
        )


def is_maintenance(source: str) -> bool:
    """Return whether a source is the ``postgres`` maintenance database of a server in the cluster."""
    kind, *cluster, name = source.split("/")
    return kind == "database" and bool(cluster) and name == "postgres"


def is_empty_maintenance(source: SourceEntry) -> bool:
    """Return whether the source is an unused ``postgres`` database, which every new cluster already has."""
    details = DumpDetails.of(source)
    has_data = bool(details.tables or details.sequence_values or details.large_objects)
    return is_maintenance(source.name) and not has_data


def _add_external_roles(draft: PlanDraft, sources: Sequence[SourceEntry]) -> list[str]:
    """Add the roles that belong to these sources, and return the ids of the steps."""
    roles = _select_external_roles(draft, sources)
    all_roles = any(entry.name in draft.selected for entry in roles)

    # The steps run in sequence: if two servers had a role with the same name, the first one wins.
    step_ids = []
    after: list[str] = []
    for entry in roles:
        step_id = draft.add(RestorePhase.EXTERNAL_DATA, CreateRoles(source=entry.name, all_roles=all_roles), *after)
        step_ids.append(step_id)
        after = [step_id]

    return step_ids


def _select_external_roles(draft: PlanDraft, sources: Sequence[SourceEntry]) -> Sequence[SourceEntry]:
    roles = draft.of_kind("globals")
    if draft.mode is RestoreMode.DATABASES:
        if len(roles) <= 1:
            return roles
        return [entry for entry in roles if entry.name in draft.selected or _is_server_of(entry, draft.selected)]

    # In the other modes, the roles of a server in the cluster go into that server.
    in_cluster = {f"globals/{_server_in_cluster(source)}" for source in draft.of_kind("database")}
    external = [entry for entry in roles if entry.name not in in_cluster]

    points = {draft.points[source.name] for source in sources}
    names = [source.name for source in sources]
    return [entry for entry in external if draft.points[entry.name] in points or _is_server_of(entry, names)]


def _is_server_of(roles: SourceEntry, names: Collection[str]) -> bool:
    """Return whether one of the named databases was on the server that these roles come from.

    If the descriptor lists no databases, a CloudNativePG cluster is matched by name and any other server matches.
    """
    if hosted := GlobalsDetails.of(roles).databases:
        return any(name in hosted for name in names)

    is_cluster = roles.name.count("/") > 1
    return not is_cluster or any(selection.belongs_to(name, roles.name) for name in names)


def _warn_of_owner_code(draft: PlanDraft, databases: Mapping[str, SourceEntry]) -> None:
    """Warn about dumps that may contain code of other roles than the user in the connection string.

    A superuser has a temporary role run such code. A plan does not connect, so it cannot know whether that will work.
    """
    users = {}
    for entry in draft.target.databases:
        with suppress(ConfigurationError):  # a plan needs no secrets
            users[entry.name] = read_dsn(entry, draft.config).parameters.get("user", "")

    names = []
    for database, source in databases.items():
        other_owners = set(DumpDetails.of(source).owners) - {users.get(database)}
        if other_owners:
            names.append(source.name)

    if names:
        draft.warn_of_risk(
            f"loading {', '.join(names)} runs code of the database's owners with the privileges of the restoring user, "
            "unless that user is a superuser and pg_hba.conf lets a new role log in with a password"
        )
