"""Restore: what can be chosen, the plan for a choice, and the command that carries it out. Nothing is restored here.

The web console sends these requests to its *worker*, the process that has the keys and runs ``answer``.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import ClassVar

from drkit.backup.browse.read_backup import find_backup, read_backup
from drkit.common.clock import SystemClock, format_timestamp
from drkit.common.config_location import config_candidates
from drkit.common.errors import DrkitError, UsageError
from drkit.common.findings import Finding
from drkit.common.text_format import printable
from drkit.common.values import Timestamp, Value
from drkit.restore.run import preview_restore
from drkit.restore.undo.run import UndoPreview, preview_undo, selects_table
from drkit.service.console.pages.browse import has_tables, list_backups
from drkit.service.console.request import ConsoleCall, ConsoleRequest, Name
from drkit.sources.kinds import kind_of, list_items
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.request import LATEST, RestoreRequest

_MAX_TABLES = 1000
_MAX_STEM_LENGTH = 40


class RestoreChoices(Value):
    """The sources, the targets, and the summary of each table of the chosen source by its full name."""

    sources: tuple[str, ...]
    targets: tuple[str, ...]
    tables: dict[str, str] = {}


class ListChoices(ConsoleRequest[RestoreChoices]):
    """What the form of a restore offers. If the typed ``source`` names a database, that includes its tables."""

    activity: ClassVar = "Reading the vaults"

    source: Name = ""

    def answer(self, call: ConsoleCall) -> RestoreChoices:
        site = call.site()
        catalog = site.read_catalog()
        sources = {backup.source.name: backup.source for backup in list_backups(catalog, LATEST)}

        names = sorted(name for name, source in sources.items() if not kind_of(source).restorer.needs_rebuild)
        choices = RestoreChoices(sources=tuple(names), targets=tuple(site.config.targets))

        chosen_source = sources.get(self.source)
        if chosen_source is None or not has_tables(chosen_source):
            return choices

        backup = find_backup(catalog, LATEST, self.source)
        tables = read_backup(site, backup, list_items, call.reporter)
        listed_names = sorted(tables)[:_MAX_TABLES]
        return choices.replace(tables={name: tables[name].summary for name in listed_names})


class PlannedRestore(Value):
    """A command, and what it would do. With ``refusals`` it would stop before it changes anything."""

    command: str
    sources: tuple[PlannedSource, ...] = ()
    steps: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    refusals: tuple[Finding, ...] = ()


class PlanRestore(ConsoleRequest[PlannedRestore]):
    """``drkit restore --plan`` for a target, or without one ``drkit undo --plan``. An empty ``name`` is everything."""

    activity: ClassVar = "Reading the backups to make the plan"

    name: Name = ""
    at: Timestamp | None = None
    point: Name = LATEST
    target: Name = ""

    def answer(self, call: ConsoleCall) -> PlannedRestore:
        if not (self.name or self.target):
            raise UsageError("nothing was chosen", "name what to restore, or choose a target to restore everything")

        site = call.site()
        only = (self.name,) if self.name else ()
        request = RestoreRequest(target=self.target, only=only, at=self.at, point=self.point)
        if selects_table(site, request):  # a single table is restored beside the live one, so it needs a new name
            request = request.replace(new_name=new_table_name(self.name, self.at or SystemClock().now()))

        # Only drkit undo restores a single table, even to a target.
        uses_undo = bool(request.new_name) or not self.target
        arguments = self.arguments(request.new_name, uses_undo=uses_undo)
        planned = PlannedRestore(command=format_command(arguments, call.file))

        try:
            if uses_undo:
                return _with_changes(planned, preview_undo(site, request, call.reporter))
            plan = preview_restore(site, request, call.reporter)
        except DrkitError as error:
            # Still show the command: it may work on the user's machine, which has other permissions.
            return planned.replace(refusals=(Finding.from_error(error),))

        steps = tuple(f"{step.id}: {step.describe()}" for step in plan.steps)
        warnings = (*plan.warnings, *plan.notes)
        return planned.replace(sources=plan.sources, steps=steps, warnings=warnings, refusals=plan.refusals)

    def arguments(self, new_table: str, *, uses_undo: bool) -> list[str]:
        """Return the words of the command, or raise ``UsageError``."""
        # The texts come from the page's address, and the user will paste the command into a terminal.
        for text in (self.name, self.point, self.target):
            if text.startswith("-") or printable(text) != text:
                raise UsageError("a name starts with a dash or has control characters", "choose the item under Browse")

        arguments = ["undo", self.name] if uses_undo else ["restore"]
        if self.target:
            arguments += ["--to", self.target]
        if self.name and not uses_undo:
            arguments += ["--only", self.name]
        if new_table:
            arguments += ["--as", new_table]

        if self.at:
            arguments += ["--at", format_timestamp(self.at)]
        if self.point and self.point != LATEST:
            arguments += ["--point", self.point]

        return arguments


def new_table_name(selector: str, at: datetime) -> str:
    """Return a name for a restored table that needs no quotes in SQL. The time is in UTC.

    For example, ``database/shop:public.orders`` becomes ``orders_20260301_1429``.
    """
    _, _, qualified_table = selector.rpartition(":")
    _, _, table = qualified_table.rpartition(".")

    stem = re.sub(r"[^a-z0-9]+", "_", table.lower()).strip("_")
    starts_with_letter = stem[:1].isalpha()
    if not starts_with_letter:
        stem = "restored"

    return f"{stem[:_MAX_STEM_LENGTH]}_{at:%Y%m%d_%H%M}"


def format_command(arguments: Sequence[str], config_file: Path) -> str:
    """Return a command line for a POSIX shell that works in any directory."""
    words = ["drkit", *arguments]

    default_files = (path.resolve() for path in config_candidates() if path.is_absolute())
    if config_file not in default_files:
        words += ["--config", str(config_file)]

    return shlex.join(words)


def _with_changes(planned: PlannedRestore, preview: UndoPreview) -> PlannedRestore:
    steps = tuple(change.description for change in preview.changes)
    return planned.replace(sources=preview.sources, steps=steps, warnings=preview.warnings)
