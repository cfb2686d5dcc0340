"""The actions of ``drkit restore``: plan, execute, extract, destroy, reap, and the restore of a single table."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import gettempdir

import typer

from drkit.cli.common import is_verbose, print_line, print_lines, reporter, require_cluster_name, show_json
from drkit.cli.restore_options import confirm_destroy, confirm_overwrite, list_backups
from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.sql.connection import APPLICATION_NAME
from drkit.common.clock import SystemClock
from drkit.common.config.model import Config
from drkit.common.config.sections import DsnDatabase, Target
from drkit.common.config_option import add_config_option
from drkit.common.errors import ConfigurationError, DrkitError, NoSuchPoint, PreflightFailed, SourceFailed, UsageError
from drkit.common.progress import Reporter
from drkit.common.redaction import mask
from drkit.common.text_format import printable
from drkit.providers.resource_planner import EXAMPLE_SERVER
from drkit.restore import attempt, report_output, restore_report, teardown
from drkit.restore.attempt import VaultFallback, execute_plan, running_restores
from drkit.restore.cluster_restore import ClusterRestore
from drkit.restore.context import RestoreContext
from drkit.restore.extract_files import extract_sources
from drkit.restore.fencing import FENCE, check_takeover, require_replaceable
from drkit.restore.plan.cluster_plan import CONCURRENCY_GROUPS, RESUME_WORKLOADS
from drkit.restore.plan.planner import RestorePlanner, select_sources
from drkit.restore.provision import resources_for_plan
from drkit.restore.report_output import report_path, save_report
from drkit.restore.request import LATEST, RestoreRequest
from drkit.restore.restore_report import RestoreReport
from drkit.restore.teardown import ReapResult, reap_all, reap_target
from drkit.sources.k3s.restore.server_access import TargetMachines, planned_nodes
from drkit.sources.kinds import expected_sources_if_any
from drkit.sources.postgres.client.database_access import NetworkDatabase, RestoreDestination
from drkit.sources.postgres.dsn_databases import read_dsn
from drkit.sources.postgres.restore.database_actions import DatabaseRestore
from drkit.sources.postgres.restore.database_plan import match_database, owner_code_warnings
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.point_in_time import RECOVERED, RECOVERED_FILES, PointInTimeRecovery
from drkit.sources.postgres.restore.single_table import TableRequest, restore_table
from drkit.sources.postgres.restore.target_database import PrimaryDestination, TargetDatabase
from drkit.sources.postgres.wal.wal_archive import WalArchive
from drkit.steps import restore_journal as journal
from drkit.steps.executor import RestoreWork
from drkit.steps.restore_journal import Journal, RestoreHistory
from drkit.steps.step_graph import RestorePlan, ResumeDetails, parse_plan
from drkit.vault.points.archive_names import slug
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.missing_archives import require_point
from drkit.vault.points.point import SourceCopies
from drkit.vault.points.selection import SelectedSource, require_configured_vaults
from drkit.vault.site import Site
from drkit.vault.vault import ConfiguredVaults


class RestoreCommand:
    """One invocation of ``drkit restore``."""

    def __init__(
        self,
        site: Site,
        to: str,
        *,
        as_json: bool,
        confirm: str,
        listing: Future[tuple[Catalog, bool]] | None = None,
    ) -> None:
        self._site, self._to, self._as_json = site, to, as_json
        self._confirm, self._listing = confirm, listing
        self._vaults = ConfiguredVaults({**site.vaults, RECOVERED: RECOVERED_FILES})

    def extract(self, request: RestoreRequest, into: Path) -> None:
        """Write the archives to a directory (``--into``)."""
        with self.open_backups(request) as planner:
            self._extract(request, planner, into)

    @contextmanager
    def open_backups(self, request: RestoreRequest) -> Iterator[RestorePlanner]:
        """Yield a planner that knows the dumps, and the databases that were recovered from their WAL."""
        planner = self.create_planner(request)
        with self._with_wal_recovery(request, planner):
            planner.vaults = self._vaults
            yield planner

    def _extract(self, request: RestoreRequest, planner: RestorePlanner, into: Path) -> None:
        selected = select_sources(request, planner.catalog, request.only, expected_sources_if_any(self._site.config))
        require_configured_vaults(selected.chosen, self._site.vaults)
        sources = planner.usable_copies(selected.chosen)
        warnings: list[str] = []
        with reporter() as progress:

            def warn(warning: str) -> None:
                warnings.append(warning)
                progress.warn(warning)

            for warning in (*selected.warnings, *planner.fallbacks, *_other_vault_warnings(request, selected.chosen)):
                warn(warning)
            paths = extract_sources(into, sources, self._vaults, progress, warn, volume_paths=request.paths)
        if self._as_json:
            show_json({"files": [str(path) for path in paths], "warnings": warnings})
        else:
            print("\n".join(map(str, paths)))

    def destroy(self) -> None:
        """Delete the resources that the last restore to the target created (``--destroy``)."""
        self._target()
        previous = attempt.find_destroyable(self._previous_runs())
        if previous is None:
            raise PreflightFailed(f"no restore to {self._to} was started on this machine, so its resources are unknown")
        run, history = previous
        if self._has_own_hosts():
            raise PreflightFailed(
                f"the hosts of {self._to} are your own: drkit does not delete hosts that it did not create",
                "reinstall them (or: k3s-uninstall.sh; rm /etc/rancher/node/password /etc/drkit/restore*), then"
                " restore; or continue with --resume",
            )
        confirm_destroy(self._site, self._to, run.restore, history, confirmation=self._confirm)
        with reporter() as progress:
            resources = teardown.destroy_restore(self._site.config, run, self._to, progress)
        if self._as_json:
            entries = [
                {"kind": resource.kind, "name": resource.name, "outcome": resource.outcome} for resource in resources
            ]
            show_json({"restore": run.restore, "resources": entries})
            return
        for resource in resources:
            print_line(f"{resource.kind} {resource.name}: {resource.outcome}")
        print_line(f"restore {run.restore} to {self._to}: {'destroyed' if resources else 'nothing to remove'}")

    def show_plan(self, request: RestoreRequest, *, resume: bool) -> None:
        """Print the steps, their estimated duration and any reasons to refuse the restore (``--plan``)."""
        self._check_options(request)
        planner = self.create_planner(request)
        if resume:
            plan = self._interrupted_run(request)[1]
        else:
            plan, selected = self._create_plan(request, planner)
            notes = self._point_in_time(request, reporter()).describe(planner.catalog)
            plan = replace(plan, warnings=(*_advance_warnings(plan, planner, selected), *notes))
        forecast = restore_report.estimate_plan(plan.steps, restore_report.load_recent_samples(), CONCURRENCY_GROUPS)
        refusals = self._refusals(plan, planner, resume=resume)
        if self._as_json:
            reasons = [{"message": error.message, "hint": error.hint} for error in refusals]
            show_json({"plan": {**plan.as_json(), "estimate": forecast.as_json(), "refusals": reasons}})
        else:
            print_lines(report_output.format_plan(plan, forecast, refusals, brief=not is_verbose()))
        if refusals:
            raise typer.Exit(PreflightFailed.exit_code)

    def _refusals(self, plan: RestorePlan, planner: RestorePlanner, *, resume: bool) -> list[DrkitError]:
        """Return the reasons to refuse the restore that are known without contacting the target."""
        checks = () if resume else (self._require_no_unfinished_restore, _require_volume_backups)
        refusals: list[DrkitError] = []
        for check in (*checks, partial(self._require_server_settings, planner=planner)):
            try:
                check(plan)
            except (ConfigurationError, PreflightFailed) as error:
                refusals.append(error)
        return refusals

    def _require_server_settings(self, plan: RestorePlan, planner: RestorePlanner) -> None:
        if planned_nodes(plan):
            topology = planner.load_topology(planner.load_details(planner.resolve_sources(plan)))
            with TargetMachines(plan, self._site.config) as machines:
                resources_for_plan(plan, self._target(), topology, "plan", machines.public_keys())

    def execute(self, request: RestoreRequest, *, resume: bool) -> None:
        """Start a restore, or resume an interrupted one."""
        self._check_options(request)
        run, interrupted = self._interrupted_run(request) if resume else (None, None)
        planner = self.create_planner(request)
        if self._site.config.wal_databases and not resume:
            # Refuse or prompt before the recovery, which takes long. A database may be newer than the last dump.
            with suppress(NoSuchPoint):
                self._confirmed_plan(request, planner, None)
        physical = not (request.only or request.is_rehearsal or self._target().databases_only)
        with self._with_wal_recovery(request, planner, resume=resume, physical=physical):
            self._run(*self._confirmed_plan(request, planner, interrupted), planner, run)

    def _point_in_time(self, request: RestoreRequest, progress: Reporter) -> PointInTimeRecovery:
        return PointInTimeRecovery(WalArchive(self._site.config, self._site.vaults, progress), request)

    @contextmanager
    def _with_wal_recovery(
        self, request: RestoreRequest, planner: RestorePlanner, *, resume: bool = False, physical: bool = False
    ) -> Iterator[None]:
        """Add the databases that were recovered from their WAL to the planner's catalog."""
        progress = reporter()
        with closing(self._point_in_time(request, progress)) as recovery:
            with progress:
                points = recovery.earlier_points() if resume else recovery.recover(planner.catalog, physical=physical)
            planner.catalog = replace(planner.catalog, points=(*points, *planner.catalog.points))
            planner.fallbacks += recovery.warnings
            planner.now = SystemClock().now()
            yield

    def _confirmed_plan(
        self, request: RestoreRequest, planner: RestorePlanner, interrupted: RestorePlan | None
    ) -> tuple[RestorePlan, list[SelectedSource]]:
        if interrupted is not None:
            plan, selected = interrupted, planner.resolve_sources(interrupted)
        else:
            plan, selected = self._create_plan(request, planner)
            self._require_no_unfinished_restore(plan)
            _require_volume_backups(plan)
        confirm_overwrite(self._site.config, plan, confirmation=self._confirm)
        if any(step.action == FENCE for step in plan.steps):
            config = self._site.config
            if consequence := check_takeover(request, [health.url for health in config.health]):
                require_cluster_name(config.cluster.name, confirmation=self._confirm, consequence=consequence)
            self._confirm = config.cluster.name
        return plan, selected

    def _run(
        self, plan: RestorePlan, selected: list[SelectedSource], planner: RestorePlanner, run: Journal | None
    ) -> None:
        with reporter() as progress:
            for warning in _advance_warnings(plan, planner, selected):
                progress.warn(warning)
            copies = planner.load_details(selected)
            work = VaultFallback(
                self._create_restore(plan, copies, progress), copies, planner.all_copies(selected), progress
            )
            report = execute_plan(plan, work, run, SystemClock(), progress, save_report)
        self._print_report(report)
        if report.unrestored:
            raise typer.Exit(SourceFailed.exit_code)

    def _target(self) -> Target:
        return get_target(self._site.config, self._to)

    def _check_options(self, request: RestoreRequest) -> None:
        if self._target().databases_only and request.has_cluster_options:
            raise UsageError(
                "--mode, --namespace, --replace, --old-is-dead, --switch-off, --volumes, --rehearsal:"
                f" {self._to} has only databases, so these options do not apply"
            )
        require_replaceable(request, self._to, self._target())

    def create_planner(self, request: RestoreRequest) -> RestorePlanner:
        site = self._site
        catalog, has_records = self._listing.result() if self._listing else list_backups(site, request)
        for expected in request.expect_points:
            require_point(catalog, expected)
        can_detect_rollback = request.expect_points or has_records
        if catalog.points and request.point == LATEST and not can_detect_rollback:
            with reporter() as progress:
                progress.note(
                    f"the newest recovery point is {catalog.points[0].id}; this machine has no records that would"
                    " reveal a hidden newer one: pass the id in your last backup message as --expect-point"
                )
        if request.accept_incomplete:
            catalog = catalog.restrict_to_vaults(site.vaults)
        return RestorePlanner(site.config, site.vaults, site.verifier, catalog, SystemClock().now())

    def _create_plan(
        self, request: RestoreRequest, planner: RestorePlanner
    ) -> tuple[RestorePlan, list[SelectedSource]]:
        plan_for = planner.plan_cluster if planner.needs_cluster(request, self._to) else planner.plan_databases
        plan, selected = plan_for(request, self._to)
        planner.load_details(selected)  # opens the descriptors, so that the plan reports a damaged one
        warnings = (*plan.warnings, *planner.fallbacks, *_other_vault_warnings(request, selected))
        return replace(plan, warnings=warnings, cluster=self._site.config.cluster.name), selected

    def _previous_runs(self) -> list[tuple[Journal, RestoreHistory]]:
        """Return this cluster's restores to this target that were started on this machine, newest first."""
        runs = ((run, journal.read_journal(run)) for run in reversed(journal.list_journals(slug(self._to))))
        cluster = self._site.config.cluster.name
        return [(run, history) for run, history in runs if history is not None and history.belongs_to(cluster)]

    def _interrupted_run(self, request: RestoreRequest) -> tuple[Journal, RestorePlan]:
        previous = attempt.find_resumable(self._previous_runs())
        if previous is None:
            raise PreflightFailed(
                f"no restore to {self._to} was interrupted on this machine", "start one without --resume"
            )
        run, history = previous
        plan = parse_plan(history.plan)
        return run, replace(plan, request=plan.request.resumed_with(request))

    def _has_own_hosts(self) -> bool:
        target = self._target()
        return bool(target.servers) and not target.creates_servers

    def _require_no_unfinished_restore(self, plan: RestorePlan) -> None:
        """Refuse to create a second cluster next to an unfinished one.

        If a restore is still running, the target's lock reports that later.
        """
        if not planned_nodes(plan) or self._has_own_hosts() or running_restores([self._to]):
            return
        previous = attempt.find_conflicting(self._previous_runs())
        if previous is None:
            return
        run, history = previous
        if history.destroyed:
            raise PreflightFailed(
                f"the removal of restore {run.restore} to {self._to} was interrupted", "finish it with --destroy"
            )
        raise PreflightFailed(
            f"the restore {run.restore} to {self._to} was interrupted, and its resources still exist",
            "continue it with --resume; or, if its servers are not in use, delete them with --destroy",
        )

    def _create_restore(self, plan: RestorePlan, sources: SourceCopies, progress: Reporter) -> RestoreWork:
        config, vaults = self._site.config, self._vaults
        target = self._target()
        dsns = {database.name: read_dsn(database, f"targets.{self._to}.databases") for database in target.databases}
        if plan.mode == "databases":
            return DatabaseRestore(config, vaults, plan, sources, dsns)
        return ClusterRestore(RestoreContext(plan, config, vaults, sources, dsns, SystemClock(), progress))

    def _print_report(self, report: RestoreReport) -> None:
        if self._as_json:
            show_json({**report.as_json(), "report": str(report_path(report))})
            return
        lines = report_output.format_report(report, brief=not is_verbose())
        if report.unrestored:
            print(add_config_option(mask("\n".join(lines))))  # its SQL statements must stay on one line
        else:
            print_lines(lines)


def _other_vault_warnings(request: RestoreRequest, selected: Iterable[SelectedSource]) -> list[str]:
    others = sorted({choice.source.name for choice in selected if choice.source.vault != request.from_vault})
    if not (request.from_vault and others):
        return []
    return [f"not backed up to vault {request.from_vault}, so read from other vaults: {', '.join(others)}"]


def _advance_warnings(plan: RestorePlan, planner: RestorePlanner, selected: list[SelectedSource]) -> tuple[str, ...]:
    """Return the plan's warnings, and the risks that matter only before the restore and stay out of its report."""
    target, users = planner.config.targets.get(plan.target), {}
    for database in target.databases if target else ():
        with suppress(ConfigurationError):  # a plan needs no secrets
            users[database.name] = read_dsn(database, "databases").parameters.get("user", "")
    return (*plan.warnings, *owner_code_warnings(plan, planner.load_details(selected).values(), users))


def _require_volume_backups(plan: RestorePlan) -> None:
    empty = [volume for details in plan.details_of(RESUME_WORKLOADS, ResumeDetails) for volume in details.empty_volumes]
    if empty and not plan.request.accept_data_loss:
        raise PreflightFailed(
            f"no backup of {', '.join(empty)}: workloads would start with empty volumes; nothing was changed",
            "to continue with empty volumes, add --accept-data-loss",
        )


def run_reap(config: Config, to: str, *, as_json: bool) -> None:
    """Remove the expired rehearsals of target ``to``, or of all targets if it is empty. Needs no vault."""
    now = SystemClock().now()
    with reporter() as progress:
        if to:
            get_target(config, to)
            result = ReapResult({to: reap_target(config, to, now, progress)}, {}, {})
        else:
            result = reap_all(config, now, progress)
        for target, error in result.skipped.items():
            progress.note(f"cannot check {target} (no rehearsal was started from this machine): {error.message}")
        for target, error in result.failed.items():
            progress.warn(f"{target}: an expired rehearsal may still exist: {error.message}")
    _print_reap_result(result, as_json=as_json)
    if result.failed:
        raise typer.Exit(next(iter(result.failed.values())).exit_code)


def _print_reap_result(result: ReapResult, *, as_json: bool) -> None:
    if as_json:
        removed = {
            target: [
                {"kind": resource.kind, "name": resource.name, "outcome": resource.outcome} for resource in resources
            ]
            for target, resources in result.removed.items()
        }
        errors = {target: error.message for target, error in result.failed.items()}
        show_json({"reaped": removed, "failed": errors, "skipped": sorted(result.skipped)})
        return
    for target, resources in result.removed.items():
        for resource in resources:
            print_line(f"{target}: {resource.kind} {resource.name}: {resource.outcome}")
    if not any(result.removed.values()) and not result.failed:
        print_line("no expired rehearsals")


def get_target(config: Config, to: str) -> Target:
    """Return the target named ``to``.

    Raises:
        ConfigurationError: the target is not configured.
    """
    target = config.targets.get(to)
    if target is None:
        if similar := difflib.get_close_matches(to, list(config.targets), n=1, cutoff=0.8):
            raise ConfigurationError(f"targets: there is no target {to}", f"did you mean --to {similar[0]}?")
        configured = ", ".join(config.targets) or "none"
        # Backups record these settings only with cluster.token.
        example = ", ".join(f"{key}: {value}" for key, value in EXAMPLE_SERVER.items())
        servers = "" if config.cluster.token else f",\n    {example}"
        raise ConfigurationError(
            f"targets: there is no target {to} (configured: {configured})",
            "add it under clusters, as a database or as a cluster:\n"
            f"  {to}: {{databases: [{{name: NAME, dsn: {{env: SPARE_DSN}}}}]}}\n"
            f"  {to}: {{provider: hetzner, token: {{env: HCLOUD_TOKEN}}, ssh: {{key: FILE}}{servers}}}",
        )
    return target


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
        raise UsageError(
            f"--only {request.only[0]} selects {len(databases)} databases", "name one: --only database/NAME"
        )
    config, copies, name = planner.config, planner.load_details(databases), databases[0].source.name
    with reporter() as progress, progress.task(f"restoring {table.table}") as task:
        for warning in (*selected.warnings, *planner.fallbacks):
            progress.warn(warning)
        destination = _find_table_destination(config, copies[name], to)

        def restore() -> tuple[str, int]:
            origin = DumpOrigin(planner.vaults[copies[name].vault], config.staging or Path(gettempdir()), task)
            return restore_table(TargetDatabase(destination, copies[name]), origin, table)

        created, rows = copies.with_fallback(restore, progress.warn)
    point = databases[0].point.id
    if as_json:
        show_json(
            {"point": point, "source": name, "database": destination.display_name, "table": created, "rows": rows}
        )
    else:
        print_line(printable(f"restored {rows} rows from {point} as {created} in {destination.display_name}"))


def _find_table_destination(config: Config, source: SourceEntry, to: str) -> RestoreDestination:
    is_cnpg = source.name.count("/") > 2  # noqa: PLR2004 - database/NAMESPACE/CLUSTER/NAME
    if not to and is_cnpg and (api := connect_cluster(config.cluster)):
        _, namespace, cluster, database = source.name.split("/", 3)
        return PrimaryDestination(api, PostgresCluster(namespace, cluster), database, APPLICATION_NAME)
    entries = get_target(config, to).databases if to else config.databases
    by_name = {entry.name: entry for entry in entries if isinstance(entry, DsnDatabase)}
    name = match_database(source.name, list(by_name)) if to else source.name.partition("/")[2]
    section = f"targets.{to}.databases" if to else "databases"
    if name is None or name not in by_name:
        raise PreflightFailed(
            f"{section} has no database for {source.name}",
            "add it, or omit --to to restore into the database that was backed up" if to else "name a target with --to",
        )
    return NetworkDatabase(read_dsn(by_name[name], section), None, tuple(config.postgresql.bin_dirs))
