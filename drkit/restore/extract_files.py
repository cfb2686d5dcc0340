"""Getting data out of the backups without a full restore: ``drkit extract`` and ``drkit restore-table``."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from drkit.common import state
from drkit.common.errors import LossNotAccepted, NoSuchPoint, TargetNotEmpty, UsageError
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.interfaces.extraction import ExtractCall, archive_file_name
from drkit.interfaces.restorer import RestoredTable, TableRestorer
from drkit.restore.assess_plan import assess_plan
from drkit.restore.open_backups import Backups, open_backups, other_vault_warnings, remove_unused_recoveries
from drkit.restore.planner import planned_sources, recovery_plan, source_selectors, with_avoidable_losses
from drkit.restore.request_checks import check_options, get_target
from drkit.restore.resolve_request import require_items, resolve_request
from drkit.restore.undo_run import UndoPreview
from drkit.sources.kinds import find_kind, kind_of
from drkit.sources.selectors import known_sources, resolve_selector
from drkit.steps.base import RestorePlan
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.request import RestoreRequest, TableRequest
from drkit.vault.base import Vault
from drkit.vault.points.archive_names import slug
from drkit.vault.points.model import SourceCopies
from drkit.vault.points.selection import require_configured_vaults
from drkit.vault.site import Site


class ExtractedFiles(Value):
    """The result of ``drkit extract``: one file or directory for each source."""

    files: tuple[Path, ...]
    warnings: tuple[str, ...]


def extract(site: Site, request: RestoreRequest, directory: Path, reporter: Reporter) -> ExtractedFiles:
    """Write the selected sources into a directory, for inspection or a manual restore."""
    warnings: list[str] = []

    def warn(warning: str) -> None:
        warnings.append(warning)
        reporter.warn(warning)

    backups = _open(site, request, reporter)
    request = resolve_request(backups, request)
    if not request.paths:  # the extraction notices a missing path, and a check would read all names a second time
        require_items(backups, request)
    with ExitStack() as stack:
        _recover(backups, request, stack)
        selection = backups.select(request, source_selectors(request))
        require_configured_vaults(selection.chosen, site.vaults)
        copies = backups.copies(selection.chosen)
        plan = with_avoidable_losses(RestorePlan(cluster="", request=request), backups, selection.chosen)
        for warning in dict.fromkeys(
            (
                *selection.warnings,
                *plan.warnings,
                *backups.warnings,
                *other_vault_warnings(site.config, request, selection.chosen),
            )
        ):
            warn(warning)
        try:
            files = extract_sources(
                directory, copies, backups.vaults, reporter, warn, paths=request.paths, only=request.only
            )
        except NoSuchPoint:
            require_items(backups, request)  # its hint names the newest point that has the path
            raise
    return ExtractedFiles(files=tuple(files), warnings=tuple(warnings))


def restore_table(site: Site, request: RestoreRequest, table: TableRequest, reporter: Reporter) -> RestoredTable:
    """Restore one table beside the live one: in the request's target or, without one, where it was backed up."""
    backups, request, table = _resolve_table(site, request, table, reporter)
    with ExitStack() as stack:
        _recover(backups, request, stack)
        plan, restorer = _plan_table(backups, request)
        context = backups.context(plan, stack)
        for warning in dict.fromkeys((*plan.warnings, *backups.warnings)):
            reporter.warn(warning)
        with reporter.task(f"restoring {table.table}") as task:
            return context.sources.with_fallback(
                lambda: restorer.restore_table(context, plan.sources[0].source, table, task), reporter.warn
            )


def preview_table(site: Site, request: RestoreRequest, table: TableRequest, reporter: Reporter) -> UndoPreview:
    """Return what ``restore_table`` would do, without contacting the database, or raise what it would raise."""
    backups, request, table = _resolve_table(site, request, table, reporter)
    changes = (PlannedChange(f"create the table {table.new_name} from {table.table}, which stays as it is"),)
    if (recovery := recovery_plan(site.config, request)).steps:  # only the recovery will show which tables it has
        assessment = assess_plan(backups, recovery)
        for refusal in assessment.refusals:
            raise refusal
        return UndoPreview(sources=(), changes=changes, warnings=tuple(assessment.recoveries))
    plan, restorer = _plan_table(backups, request)
    with ExitStack() as stack:
        restorer.require_table(backups.context(plan, stack).sources[plan.sources[0].source], table)
    return UndoPreview(sources=plan.sources, changes=changes, warnings=plan.warnings)


def _resolve_table(
    site: Site, request: RestoreRequest, table: TableRequest, reporter: Reporter
) -> tuple[Backups, RestoreRequest, TableRequest]:
    if request.target:
        get_target(site.config, request.target)
    if table.table:
        _check_table_names(request, table)
    backups = _open(site, request, reporter)
    resolved = [resolve_selector(text, known_sources(backups.catalog.points)) for text in request.only]
    tables = {table.table, *(selector.item for selector in resolved)} - {""}
    if len(tables) != 1:
        raise UsageError("expected one table", "name it with --table, or as --only database/NAME:TABLE")
    table = replace(table, table=tables.pop())
    request = resolve_request(backups, request.replace(only=tuple(selector.name for selector in resolved)))
    _check_table_names(request, table)
    return backups, request, table


def _plan_table(backups: Backups, request: RestoreRequest) -> tuple[RestorePlan, TableRestorer]:
    """Return a plan with the one database that has the table, and the restorer of its kind."""
    selection = backups.select(request, request.only, with_removed=True)
    restorers = ((choice, kind_of(choice.source).restorer) for choice in selection.chosen)
    databases = [(choice, restorer) for choice, restorer in restorers if isinstance(restorer, TableRestorer)]
    if len(databases) != 1:
        raise UsageError(
            f"--only {' '.join(request.only)} selects {len(databases)} databases", "name one: --only database/NAME"
        )
    ((choice, restorer),) = databases
    plan = RestorePlan(cluster=backups.config.cluster.name, request=request, sources=planned_sources([choice]))
    plan = with_avoidable_losses(plan, backups, [choice])
    if plan.losses and not request.accept_data_loss:
        raise LossNotAccepted(plan.losses, plan.choices)
    return plan.replace(warnings=(*plan.warnings, *selection.warnings, *backups.warnings)), restorer


def _check_table_names(request: RestoreRequest, table: TableRequest) -> None:
    for kind in map(find_kind, request.only):
        if isinstance(kind.restorer, TableRestorer):
            kind.restorer.check_table_names(table)


def _open(site: Site, request: RestoreRequest, reporter: Reporter) -> Backups:
    check_options(request)
    backups = open_backups(site, request, reporter)
    return backups.in_configured_vaults() if request.accept_data_loss else backups


def _recover(backups: Backups, request: RestoreRequest, stack: ExitStack) -> None:
    """Add the points of the recovery steps to the backups, until the stack is closed."""
    stack.callback(remove_unused_recoveries)
    backups.recover(backups.context(recovery_plan(backups.config, request), stack))


def extract_sources(
    directory: Path,
    copies: SourceCopies,
    vaults: Mapping[str, Vault],
    reporter: Reporter,
    warn: Callable[[str], None] | None = None,
    *,
    paths: Sequence[str] = (),
    only: Sequence[str] = (),
) -> list[Path]:
    """Extract the first readable copy of each source, or only ``paths`` inside it, to its own file or directory.

    Raises:
        TargetNotEmpty: an output path exists, or another drkit process is writing to the directory.
        VerificationFailed: an archive does not match its checksum.
    """
    warn = warn or reporter.warn
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    outputs = {
        name: directory / (slug(name) if paths or kind_of(source).restorer.unpacks else archive_file_name(source))
        for name, source in copies.items()
    }

    def write(name: str) -> None:
        items = [] if name in only else [text for text in only if text.startswith(f"{name}/")]
        with reporter.task(name) as task:
            extraction = ExtractCall(
                source=copies[name], vaults=vaults, output=outputs[name], paths=paths, items=items, task=task, warn=warn
            )
            kind_of(copies[name]).restorer.extract(extraction)

    with _lock_directory(directory):
        if existing := ", ".join(str(path) for path in outputs.values() if os.path.lexists(path)):
            raise TargetNotEmpty(f"{existing} already exists; nothing was written", "choose an empty directory")
        for name in copies:
            copies.with_fallback(partial(write, name), warn)
        state.sync_directory(directory)
    return list(outputs.values())


def _lock_directory(directory: Path) -> AbstractContextManager[None]:
    """Without the lock, a concurrent run would delete this run's partial files as leftovers."""
    return state.exclusive_lock(
        f"into-{slug(str(directory.resolve()))}",
        "drkit extract",
        0,
        lambda holder: TargetNotEmpty(f"{directory} is being written to by {holder}", "choose another directory"),
        lambda _: None,
    )
