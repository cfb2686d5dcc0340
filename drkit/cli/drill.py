"""``drkit drill``: list, run, undo, report."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    is_verbose,
    print_line,
    print_lines,
    print_table,
    reporter,
    show_json,
)
from drkit.cli.completion import complete_scenarios
from drkit.common.text_format import printable

if TYPE_CHECKING:
    from drkit.cluster.kube.api import KubeApi
    from drkit.cluster.nodes.node import Node
    from drkit.common.config.model import Config
    from drkit.drill.report.verdict_text import SkippedScenario
    from drkit.drill.resolved_scenario import Drill, DrillPrediction
    from drkit.drill.run_suite import DrillPreview, SuiteRun
    from drkit.drill.scenario_files import ScenarioFile
    from drkit.drill.scenario_model import Scenario
    from drkit.drill.verdict import Verdict


VERDICT_EXIT_CODES = (20, 21, 22)


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(
        rich_markup_mode=None, epilog=exit_codes_help(3, 10, 12, 16, *VERDICT_EXIT_CODES), no_args_is_help=True
    )
    group.callback()(drill)
    group.command("list", epilog=exit_codes_help())(list_scenarios)
    group.command("run", epilog=exit_codes_help(3, 10, 12, 16, *VERDICT_EXIT_CODES))(run)
    group.command("undo", epilog=exit_codes_help(3, 16))(undo)
    group.command("report", epilog=exit_codes_help(*VERDICT_EXIT_CODES))(report)
    app.add_typer(group, name="drill")


def drill() -> None:
    """Inject faults and measure the impact on users."""


@handle_errors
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
    from drkit.drill import history
    from drkit.drill.scenario_files import find_scenarios, load_scenarios, schema_text

    if schema:
        print(schema_text(), end="")
        return
    scenarios = load_scenarios(find_scenarios(_find_optional_config(config_file)))
    last = history.newest_verdicts()
    if as_json:
        show_json(
            {"scenarios": [_scenario_as_json(entry, scenario, last.get(entry.name)) for entry, scenario in scenarios]}
        )
        return
    rows = [
        [entry.name, _describe_last_run(last.get(entry.name)), printable(scenario.title)]
        for entry, scenario in scenarios
    ]
    print_table(["NAME", "LAST VERDICT", "TITLE"], rows)
    for entry, _ in scenarios:
        if entry.replaces:
            print_line(f"{entry.name}: {printable(str(entry.file))} overrides the built-in scenario")


def _find_optional_config(explicit: Path | None) -> Path | None:
    from drkit.common.config.loader import find_config
    from drkit.common.errors import ConfigurationError

    if explicit is not None and not explicit.is_file():
        raise ConfigurationError(f"{explicit}: no such file", "correct or omit --config")
    try:
        return find_config(explicit)
    except ConfigurationError:
        return None


def _scenario_as_json(entry: ScenarioFile, scenario: Scenario, last: Verdict | None) -> dict[str, Any]:
    return {
        "name": entry.name,
        "title": scenario.title,
        "file": str(entry.file),
        "last_verdict": None if last is None else last.outcome,
        "last_run": None if last is None else {"run": last.run, "started": last.started, "cluster": last.cluster},
        "suite": list(scenario.suite),
        "lab_only": scenario.lab_only,
        "replaces_shipped": entry.replaces,
    }


def _describe_last_run(last: Verdict | None) -> str:
    from drkit.drill.verdict import outcome_label

    if last is None:
        return "never run"
    return printable(f"{outcome_label(last.outcome)} {last.started.partition('T')[0]}")


@handle_errors
def run(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME", autocompletion=complete_scenarios, help="Scenarios to run; see drkit drill list."
        ),
    ] = None,
    suite: Annotated[str, typer.Option("--suite", help="Run all scenarios of this suite in sequence.")] = "",
    repeat: Annotated[int, typer.Option("--repeat", min=1, help="Number of runs per scenario.")] = 1,
    plan: Annotated[
        bool, typer.Option("--plan", help="Only show the plan. Exit with 16 if it would be refused.")
    ] = False,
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
    from drkit.common.config.loader import find_config
    from drkit.common.errors import UsageError
    from drkit.drill.refusals import check_forceable
    from drkit.drill.run_suite import SuiteRunner
    from drkit.drill.scenario_files import find_scenario, load_scenarios, load_suite
    from drkit.vault.site import read_own_config

    if bool(names) == bool(suite):
        raise UsageError("expected either NAME… or --suite NAME; see drkit drill list")
    path = find_config(config_file)
    scenarios = load_suite(suite, path) if suite else load_scenarios(find_scenario(name, path) for name in names or ())
    check_forceable(force or ())  # a usage error comes before an error in the configuration
    config, _ = read_own_config(path)  # verdicts are recorded under the name
    with reporter() as progress:
        runner = SuiteRunner(config, path, progress, predictor=_predict, forced=force or ())
        if plan:
            _show_plans(*runner.plan(scenarios), as_json=as_json)
            return
        result = runner.run(suite or "run", scenarios * repeat)
    _show_runs(result, as_json=as_json)
    raise typer.Exit(result.total.exit_code)


def _predict(api: KubeApi, hosts: Iterable[Node], config: Config, drill: Drill) -> DrillPrediction:
    from drkit.audit.drill_prediction import predict_drill
    from drkit_lab.balancer_checks import read_lab_health_checks

    return predict_drill(api, hosts, config, drill, read_lab_health_checks(config))


@handle_errors
def undo(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Revert the faults that earlier drills left behind.

    Covers the nodes, the provider and the Kubernetes API. Safe to run again.
    """
    from drkit.common.config.loader import find_config, load_config
    from drkit.drill.run_suite import SuiteRunner

    path = find_config(config_file)
    with reporter() as progress:
        result = SuiteRunner(load_config(path), path, progress, predictor=_predict).undo()
    if as_json:
        show_json({"reverted": result.done, "failed": result.failed})
    else:
        for line in result.done:
            print_line(printable(line))
        if not result.done and not result.failed:
            print_line("nothing to revert")
        for line in result.failed:
            print_line(f"NOT reverted: {printable(line)}")
    if result.failed:
        raise typer.Exit(3)


@handle_errors
def report(
    record: Annotated[
        Path | None, typer.Argument(metavar="RECORD", help="A drill's record file. Default: the newest.")
    ] = None,
    trend: Annotated[
        str,
        typer.Option(
            "--trend",
            metavar="NAME",
            autocompletion=complete_scenarios,
            help="Report on all past runs of this scenario.",
        ),
    ] = "",
    as_json: JsonOption = False,
) -> None:
    """Recompute the verdict and reports of a recorded drill.

    The reports are written next to the record. The same record always gives the same verdict.
    """
    from drkit.common.errors import UsageError
    from drkit.drill import history
    from drkit.drill.judge import judge

    if record is not None and trend:
        raise UsageError("expected either RECORD or --trend SCENARIO")
    if trend:
        _report_trend(trend, as_json=as_json)
        return
    path = record or history.newest_record()
    if path is None:
        raise UsageError("no drill was run on this machine", "specify a record, or run a drill: drkit drill run NAME")
    verdict = judge.judge_file(path)
    try:
        reports = history.write_reports(path, verdict)
    except OSError as error:
        raise UsageError(
            f"{path}: cannot write the reports: {error.strerror}", "copy the record to a writable directory"
        ) from error
    if as_json:
        show_json(history.verdict_json(verdict, reports))
    else:
        _print_verdict(verdict, reports.page)
    raise typer.Exit(verdict.exit_code)


def _report_trend(scenario: str, *, as_json: bool) -> None:
    from drkit.common.errors import UsageError
    from drkit.drill import history
    from drkit.drill.report.trend import build_trend, render_trend

    verdicts, unreadable = history.read_verdicts(history.drills_dir())
    trend = build_trend(scenario, verdicts)
    if not trend.runs:
        available = ", ".join(sorted({verdict.scenario for verdict in verdicts})) or "none"
        raise UsageError(f"no run of {scenario} has a verdict on this machine", f"scenarios with verdicts: {available}")
    if as_json:
        show_json({**trend.as_json(), "unreadable": unreadable})
        return
    print_lines([*render_trend(trend), *(f"skipped: {problem}" for problem in unreadable)])


def _print_verdict(verdict: Verdict, page: Path) -> None:
    from drkit.drill.report import verdict_text

    render = verdict_text.render_verdict if is_verbose() else verdict_text.render_verdict_summary
    print_lines([*render(verdict), f"page: {page}"])


def _show_plans(plans: Sequence[DrillPreview], skipped: Sequence[SkippedScenario], *, as_json: bool) -> None:
    """Print the plans. Exit with 16 if a drill would be refused, or if none applies to the cluster."""
    from drkit.common.errors import PreflightFailed

    refused = ", ".join(preview.plan.drill.scenario for preview in plans if preview.is_refused)
    problem = f"{refused} would be refused" if refused else ""
    if not plans:
        problem = "no scenario can be run"
    if as_json:
        show_json({"plans": [plan.as_json() for plan in plans], "not_run": [asdict(entry) for entry in skipped]})
    else:
        verdict = [f"NOT READY: {problem}"] if problem else []
        reasons = [f"{entry.scenario}: cannot be run: {entry.reason}" for entry in skipped]
        sections = filter(None, (verdict, *(plan.text() for plan in plans), reasons, verdict))
        print_line("\n\n".join("\n".join(map(printable, section)) for section in sections))
    if problem:
        raise typer.Exit(PreflightFailed.exit_code)


def _show_runs(result: SuiteRun, *, as_json: bool) -> None:
    from drkit.drill import history
    from drkit.drill.report import verdict_text

    if as_json:
        verdicts = [history.verdict_json(verdict, reports) for verdict, reports in result.verdicts]
        show_json({**result.total.as_json(), "verdicts": verdicts, "reports": [str(path) for path in result.reports]})
        return
    for verdict, reports in result.verdicts:
        _print_verdict(verdict, reports.page)
        print()
    if len(result.verdicts) != 1 or result.total.not_run:
        print_lines([*verdict_text.render_suite(result.total), *(f"report: {path}" for path in result.reports)])
