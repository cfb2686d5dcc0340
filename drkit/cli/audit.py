"""``drkit audit``, which finds weak points, and ``drkit harden``, which keeps their fixes applied."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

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

if TYPE_CHECKING:
    from drkit.audit.evaluate import AuditResult
    from drkit.cluster.declared_patches import PatchResult
    from drkit.common.config.model import Config


FINDINGS_EXIT_CODE = 23


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command("audit", epilog=exit_codes_help(3, 10, 11, 12, 13, 15, 16, FINDINGS_EXIT_CODE))(audit)
    meaning = "Exits with 23 if --plan finds patches to apply, and with 3 if a patch cannot be applied. "
    app.command("harden", epilog=meaning + exit_codes_help(3, 16, FINDINGS_EXIT_CODE))(harden)


@handle_errors
def audit(
    point: Annotated[
        str,
        typer.Option(
            "--point",
            metavar="ID",
            help="Audit a recovery point (id or latest) instead of the live cluster.",
        ),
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
        typer.Option(
            "--fail-on",
            metavar="SEVERITY",
            help="Exit with 23 at this severity or above: critical, high, medium, low or never.",
        ),
    ] = "high",
    html_file: Annotated[
        Path | None, typer.Option("--html", metavar="FILE", help="Also write the report as an HTML page.")
    ] = None,
    rules: Annotated[bool, typer.Option("--rules", help="List the rules; needs no configuration.")] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Find single points of failure and predict outage windows."""
    from drkit.audit.audit_report import render_summary, render_text
    from drkit.audit.rules.rule import SEVERITIES
    from drkit.audit.settings.timing_model import parse_overrides
    from drkit.common.errors import UsageError

    if rules:
        _print_rules(as_json=as_json)
        return
    if fail_on not in {*SEVERITIES, "never"}:
        raise UsageError(f"invalid --fail-on {fail_on!r}", f"use one of {', '.join(SEVERITIES)}, or never")
    parse_overrides(what_if)
    result = _run_audit(config_file, point, what_if)
    if html_file is not None:
        _write_page(result, html_file)
    if as_json:
        show_json(result.as_json())
    else:
        print_lines(render_text(result) if is_verbose() else render_summary(result))
    if fail_on != "never" and result.count_at_least(fail_on):
        raise typer.Exit(FINDINGS_EXIT_CODE)


def _print_rules(*, as_json: bool) -> None:
    from drkit.audit.rules import RULES

    if as_json:
        show_json({"rules": [rule.as_json() for rule in RULES]})
    else:
        print_table(
            ["RULE", "SEVERITY", "DESCRIPTION"],
            [[rule.id, rule.severity, f"{rule.title} ({rule.runbook})"] for rule in RULES],
        )


def _run_audit(config_file: Path | None, point: str, what_if: str) -> AuditResult:
    from drkit.audit.evaluate import run_audit
    from drkit.audit.from_live_cluster import collect_snapshot, with_backups
    from drkit.audit.from_recovery_point import select_audit_point, snapshot_from_point
    from drkit.common.clock import SystemClock
    from drkit.vault.points.catalog import read_catalog
    from drkit.vault.site import open_site
    from drkit_lab.balancer_checks import read_lab_health_checks

    site = open_site(config_file)
    config = site.config
    if point:
        catalog = read_catalog(config.cluster.name, site.vaults, site.verifier)
        recovery_point = select_audit_point(catalog, point)
        with reporter() as progress:
            archived = snapshot_from_point(recovery_point, site.vaults, site.verifier, progress.warn)
        return run_audit(archived, config.cluster.name, recovery_point.id, what_if)
    snapshot = collect_snapshot(config, SystemClock().now())
    snapshot = with_backups(snapshot, config, site.vaults, site.verifier)
    return run_audit(snapshot, config.cluster.name, "live", what_if, read_lab_health_checks(config))


def _write_page(result: AuditResult, html_file: Path) -> None:
    from drkit.audit.audit_report import render_html
    from drkit.audit.runbook_pages import load_pages_by_path, runbook_directory

    write_report(html_file, render_html(result, load_pages_by_path(runbook_directory())))


@handle_errors
def harden(
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
    plan: Annotated[bool, typer.Option("--plan", help="Show what would change, and change nothing.")] = False,
) -> None:
    """Apply the patches in drkit.yaml that the cluster has lost."""
    from drkit.cluster.declared_patches import select_drifted
    from drkit.common.config.loader import find_config, load_config

    config = load_config(find_config(config_file))
    results = _reconcile_patches(config, plan=plan)
    pending = select_drifted(results)
    if as_json:
        patches = [result.as_json() for result in results]
        show_json({"cluster": config.cluster.name, "plan": plan, "drifted": len(pending), "patches": patches})
    else:
        _print_patch_results(results)
    if pending:
        raise typer.Exit(FINDINGS_EXIT_CODE if plan else 3)


def _reconcile_patches(config: Config, *, plan: bool) -> Sequence[PatchResult]:
    from drkit.cluster import addons, lease
    from drkit.cluster.declared_patches import apply_declared_patches, check_patches
    from drkit.cluster.kube import connect
    from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
    from drkit.common.errors import ConfigurationError

    if not config.patches:
        return ()
    api = connect.connect_cluster(config.cluster)
    if api is None:
        raise ConfigurationError(
            "cluster.kubeconfig is not set, and patches are applied through the cluster's API",
            "set cluster.kubeconfig in drkit.yaml",
        )
    if plan:
        return (*check_patches(api, config.patches), *addons.check_addons(config, api))
    lease_api = connect.connect_cluster(config.cluster, FAIL_FAST_LIMITS)
    assert lease_api is not None  # noqa: S101 - same configuration as api
    with lease.acquire_lease(lease_api, "harden", on_wait=lambda message: print(message, file=sys.stderr)):
        # Make k3s skip its AddOns first, or it could revert the patches.
        skipped = addons.skip_packaged_addons(config, api)
        return (*apply_declared_patches(api, config.patches), *skipped, *addons.install_owned_addons(config, api))


def _print_patch_results(results: Sequence[PatchResult]) -> None:
    from drkit.cluster.declared_patches import format_patch_results

    print_lines(format_patch_results(results))
