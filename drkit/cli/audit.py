"""``drkit audit``, which finds weak points, and ``drkit harden``, which keeps their fixes applied."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    is_verbose,
    print_lines,
    print_table,
    reporter,
    show_json,
    write_report,
)

FINDINGS_EXIT_CODE = 23


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command("audit", epilog=exit_codes_help(3, 10, 11, 12, 13, 15, 16, FINDINGS_EXIT_CODE))(audit)
    meaning = "Exits with 23 if --plan finds patches to apply, and with 3 if a patch cannot be applied. "
    app.command("harden", epilog=meaning + exit_codes_help(3, 16, FINDINGS_EXIT_CODE))(harden)


@handle_errors
def audit(
    fail_on: Annotated[
        str,
        typer.Option(
            "--fail-on",
            metavar="RISK",
            help="Exit with 23 at this risk or above: critical, high, medium, low or never.",
        ),
    ] = "high",
    html_file: Annotated[
        Path | None, typer.Option("--html", metavar="FILE", help="Also write the report as an HTML page.")
    ] = None,
    rules: Annotated[bool, typer.Option("--rules", help="List the rules; needs no configuration.")] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Find single points of failure and slow failover settings."""
    from drkit.audit import audit_report, run_audit
    from drkit.audit.rules.rule import RISKS
    from drkit.common.errors import UsageError
    from drkit.vault.site import open_site

    if rules:
        _print_rules(as_json=as_json)
        return
    if fail_on not in {*RISKS, "never"}:
        raise UsageError(f"invalid --fail-on {fail_on!r}", f"use one of {', '.join(RISKS)}, or never")
    site = open_site(config_file)
    report = run_audit.audit(site)
    if html_file is not None:
        write_report(html_file, audit_report.render_html(report))
    if as_json:
        show_json(report)
    else:
        print_lines(audit_report.render_text(report) if is_verbose() else audit_report.render_summary(report))
    if fail_on != "never" and report.count_at_least(fail_on):
        raise typer.Exit(FINDINGS_EXIT_CODE)


def _print_rules(*, as_json: bool) -> None:
    from drkit.audit.rules import RULES
    from drkit.audit.rules.rule import AuditRule
    from drkit.common.values import to_document

    if as_json:
        show_json({"rules": to_document(RULES, tuple[AuditRule, ...])})
    else:
        print_table(
            ["RULE", "RISK", "DESCRIPTION"],
            [[rule.id, rule.risk, f"{rule.title} ({rule.runbook})"] for rule in RULES],
        )


@handle_errors
def harden(
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
    plan: Annotated[bool, typer.Option("--plan", help="Show what would change, and change nothing.")] = False,
) -> None:
    """Apply the patches in drkit.yaml that the cluster has lost."""
    from drkit.audit.harden import harden_cluster
    from drkit.cluster.declared_patches import format_patch_results
    from drkit.common.config.loader import find_config, load_config

    with reporter() as progress:
        report = harden_cluster(load_config(find_config(config_file)), progress, plan=plan)
    if as_json:
        show_json(report)
    else:
        print_lines(format_patch_results(report.patches))
    if report.drifted:
        raise typer.Exit(FINDINGS_EXIT_CODE if plan else 3)
