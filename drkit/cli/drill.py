"""``drkit drill``: list, run, undo, report."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, reporter, show_json, table
from drkit.observe.text import printable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.drill.history import Past
    from drkit.drill.report.suite import Unrun
    from drkit.drill.runs import Done, Plan
    from drkit.drill.scenario.listing import Listed
    from drkit.drill.scenario.model import Scenario

VERDICTS = (20, 21, 22)


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(rich_markup_mode=None, epilog=exits(3, 10, 12, 16, *VERDICTS), no_args_is_help=True)
    group.callback()(drill)
    group.command("list", epilog=exits())(list_scenarios)
    group.command("run", epilog=exits(3, 10, 12, 16, *VERDICTS))(run)
    group.command("undo", epilog=exits(3, 16))(undo)
    group.command("report", epilog=exits(*VERDICTS))(report)
    app.add_typer(group, name="drill")


def drill() -> None:
    """Inject faults and measure the impact on users."""


@handled
def list_scenarios(
    config_file: ConfigOption = None,
    schema: Annotated[
        bool,
        typer.Option("--schema", help="Print only the JSON schema of scenario files, for editors."),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """List the scenarios and their last verdicts.

    Needs no configuration. Scenarios in chaos/ next to drkit.yaml are added to the built-in ones, and override those
    with the same name.
    """
    if schema:
        from drkit.drill.scenario import schema as schemas

        print(schemas.text(), end="")
        return

    from drkit.drill import history
    from drkit.drill.scenario.listing import listed, loaded

    scenarios = loaded(listed(_configuration(config_file)))
    last = history.newest()
    if as_json:
        show_json({"scenarios": [_as_json(entry, scenario, last.get(entry.name)) for entry, scenario in scenarios]})
        return
    rows = [[entry.name, printable(scenario.title), *_verdict(last.get(entry.name))] for entry, scenario in scenarios]
    table(["NAME", "TITLE", "LAST VERDICT", "WHEN"], rows)
    for entry, _ in scenarios:
        if entry.replaces:
            print(f"{entry.name}: {printable(str(entry.file))} overrides the built-in scenario")


def _configuration(explicit: Path | None) -> Path | None:
    from drkit.config.load import find
    from drkit.errors import ConfigurationError

    if explicit is not None and not explicit.is_file():
        raise ConfigurationError(f"{explicit}: no such file", "correct or omit --config")
    try:
        return find(explicit)
    except ConfigurationError:
        return None


def _as_json(each: Listed, scenario: Scenario, last: Past | None) -> dict[str, Any]:
    return {
        "name": each.name,
        "title": scenario.title,
        "file": str(each.file),
        "last_verdict": None if last is None else last.outcome,
        "last_run": None if last is None else {"run": last.run, "started": last.started, "cluster": last.cluster},
        "suite": list(scenario.suite),
        "lab_only": scenario.lab_only,
        "replaces_shipped": each.replaces,
    }


def _verdict(last: Past | None) -> list[str]:
    return ["never run", ""] if last is None else [printable(last.outcome), printable(last.started)]


@handled
def run(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", help="Scenarios to run; see drkit drill list.")
    ] = None,
    suite: Annotated[str, typer.Option("--suite", help="Run all scenarios of this suite in sequence.")] = "",
    repeat: Annotated[int, typer.Option("--repeat", min=1, help="Number of runs per scenario.")] = 1,
    plan: Annotated[bool, typer.Option("--plan", help="Show the plan without running it.")] = False,
    force: Annotated[
        list[str] | None,
        typer.Option("--force", metavar="NAME", help="Override this safety check, or all of them with 'all'."),
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run scenarios against the cluster and report verdicts.

    Faults are always reverted. Faults left by an earlier run are reverted first.
    """
    from drkit.config.load import find
    from drkit.drill.runs import Runs
    from drkit.drill.scenario.listing import loaded, named
    from drkit.drill.scenario.listing import suite as suite_of
    from drkit.errors import UsageError

    if bool(names) == bool(suite):
        raise UsageError("expected either NAME… or --suite NAME; see drkit drill list")
    path = find(config_file)
    scenarios = suite_of(suite, path) if suite else loaded(named(name, path) for name in names or ())
    with reporter() as progress:
        runs = Runs(path, progress, force or ())
        if plan:
            _show_plans(*runs.plan(scenarios), as_json=as_json)
            return
        result = runs.run(suite or "run", scenarios * repeat)
    _show_runs(result, as_json=as_json)
    raise typer.Exit(result.total.exit_code)


@handled
def undo(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Revert the faults that earlier drills left behind.

    Covers the nodes, the provider and the Kubernetes API. Safe to run again.
    """
    from drkit.config.load import find
    from drkit.drill.runs import Runs

    with reporter() as progress:
        result = Runs(find(config_file), progress).undo()
    if as_json:
        show_json({"undone": result.done, "failed": result.failed})
    else:
        for line in result.done:
            print(printable(line))
        if not result.done and not result.failed:
            print("nothing to revert")
        for line in result.failed:
            print(f"NOT reverted: {printable(line)}")
    if result.failed:
        raise typer.Exit(3)


@handled
def report(
    record: Annotated[
        Path | None, typer.Argument(metavar="[RECORD]", help="A drill's record file. Default: the newest.")
    ] = None,
    trend: Annotated[str, typer.Option("--trend", help="Report on all past runs of this scenario.")] = "",
    as_json: JsonOption = False,
) -> None:
    """Recompute the verdict and reports of a recorded drill.

    The reports are written next to the record. The same record always gives the same verdict.
    """
    from drkit.drill import history, rejudge
    from drkit.drill.report import files, text
    from drkit.drill.report import trend as trends
    from drkit.errors import UsageError

    if record is not None and trend:
        raise UsageError("expected either RECORD or --trend SCENARIO")
    if trend:
        verdicts, unreadable = files.past(history.directory())
        past_runs = trends.of(trend, verdicts)
        if not past_runs.runs:
            available = ", ".join(sorted({past.scenario for past in verdicts})) or "none"
            raise UsageError(f"no run of {trend} has a verdict on this machine", f"scenarios with verdicts: {available}")
        page = files.write_trend(history.directory(), past_runs)
        if as_json:
            show_json({**past_runs.as_json(), "page": str(page), "unreadable": unreadable})
            return
        for line in [*trends.text(past_runs), *(f"skipped: {problem}" for problem in unreadable), f"page: {page}"]:
            print(line)
        return
    path = record or history.newest_record()
    if path is None:
        raise UsageError("no drill was run on this machine", "specify a record, or run a drill: drkit drill run NAME")
    verdict = rejudge.read(path)
    try:
        reports = files.write(path, verdict)
    except OSError as error:
        raise UsageError(
            f"{path}: cannot write the reports: {error.strerror}", "copy the record to a writable directory"
        ) from error
    if as_json:
        show_json(files.document(verdict, reports))
    else:
        for line in [*text.of_verdict(verdict), f"page: {reports.page}"]:
            print(line)
    raise typer.Exit(verdict.exit_code)


def _show_plans(planned: Sequence[Plan], unrun: Sequence[Unrun], *, as_json: bool) -> None:
    if as_json:
        show_json({"plans": [plan.as_json() for plan in planned], "unrun": [asdict(entry) for entry in unrun]})
        return
    for plan in planned:
        for line in plan.text():
            print(printable(line))
    for entry in unrun:
        print(printable(f"{entry.scenario}: cannot be run: {entry.why}"))


def _show_runs(done: Done, *, as_json: bool) -> None:
    from drkit.drill.report import files, suite, text

    if as_json:
        verdicts = [files.document(verdict, reports) for verdict, reports in done.verdicts]
        show_json({**done.total.as_json(), "verdicts": verdicts, "reports": [str(path) for path in done.reports]})
        return
    for verdict, reports in done.verdicts:
        for line in [*text.of_verdict(verdict), f"page: {reports.page}", ""]:
            print(line)
    if len(done.verdicts) != 1 or done.total.unrun:
        for line in [*suite.text(done.total), *(f"report: {path}" for path in done.reports)]:
            print(line)
