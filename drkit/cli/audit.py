"""``drkit audit``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, reporter, set_up, show_json, table

if TYPE_CHECKING:
    from drkit.posture.audit import Audit

FINDINGS = 23


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("audit", epilog=exits(3, 10, 11, 12, 13, 15, 16, FINDINGS))(audit)


@handled
def audit(
    point: Annotated[
        str,
        typer.Option("--point", metavar="ID", help="Audit a recovery point (id or latest) instead of the live cluster."),
    ] = "",
    what_if: Annotated[
        str,
        typer.Option(
            "--what-if",
            metavar="KEY=VALUE,…",
            help="Assume other settings, such as lb.interval=3s,node.grace=20s. An unknown key lists the valid keys.",
        ),
    ] = "",
    fail_on: Annotated[
        str,
        typer.Option("--fail-on", metavar="SEVERITY", help="Exit with 23 at this severity or above: critical, high, medium, low or never."),
    ] = "high",
    sarif_file: Annotated[
        Path | None, typer.Option("--sarif", metavar="FILE", help="Also write the findings as SARIF 2.1.0.")
    ] = None,
    html_file: Annotated[
        Path | None, typer.Option("--html", metavar="FILE", help="Also write the report as an HTML page.")
    ] = None,
    rules: Annotated[bool, typer.Option("--rules", help="List the rules; needs no configuration.")] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Find single points of failure and predict outage windows."""
    from drkit.errors import UsageError
    from drkit.posture.rules.rule import SEVERITIES
    from drkit.posture.whatif import asked

    if rules:
        _rules(as_json=as_json)
        return
    if fail_on not in {*SEVERITIES, "never"}:
        raise UsageError(f"invalid --fail-on {fail_on!r}", f"use one of {', '.join(SEVERITIES)}, or never")
    asked(what_if)
    result = _audited(config_file, point, what_if)
    _write(result, sarif_file, html_file)
    if as_json:
        show_json(result.as_json())
    else:
        _print(result)
    if fail_on != "never" and result.at_least(fail_on):
        raise typer.Exit(FINDINGS)


def _rules(*, as_json: bool) -> None:
    from drkit.posture.rules import RULES

    if as_json:
        show_json({"rules": [rule.as_json() for rule in RULES]})
    else:
        table(["RULE", "SEVERITY", "DESCRIPTION", "RUNBOOK"], [[r.id, r.severity, r.title, r.runbook] for r in RULES])


def _audited(config_file: Path | None, point: str, what_if: str) -> Audit:
    from drkit.clock import SystemClock
    from drkit.points.catalogue import read
    from drkit.posture.archived import chosen, from_point
    from drkit.posture.audit import audit as evaluate
    from drkit.posture.collect import live, with_backups
    from drkit.posture.lab import checks

    setup = set_up(config_file)
    config = setup.config
    if point:
        catalog = read(config.cluster.name, setup.vaults, setup.verifier)
        recovery_point = chosen(catalog, point)
        with reporter() as progress:
            archived = from_point(recovery_point, setup.vaults, setup.verifier, progress.warn)
        return evaluate(archived, config.cluster.name, recovery_point.id, what_if)
    snapshot = live(config, SystemClock().now())
    snapshot = with_backups(snapshot, config, setup.vaults, setup.verifier)
    return evaluate(snapshot, config.cluster.name, "live", what_if, checks(config))


def _write(found: Audit, sarif_file: Path | None, html_file: Path | None) -> None:
    import json

    from drkit.errors import UsageError
    from drkit.masking import mask
    from drkit.posture.report.page import html
    from drkit.posture.report.sarif import sarif
    from drkit.runbook.pages import guides, shipped

    try:
        if sarif_file is not None:
            text = json.dumps(sarif(found), indent=2, ensure_ascii=False)
            sarif_file.write_text(f"{mask(text)}\n", encoding="utf-8")
        if html_file is not None:
            html_file.write_text(mask(html(found, guides(shipped()))), encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {error.filename}: {error.strerror}", "choose another path") from error


def _print(found: Audit) -> None:
    from drkit.masking import mask
    from drkit.posture.report.text import lines

    for line in lines(found):
        print(mask(line))
