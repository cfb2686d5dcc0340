"""``drkit verify``."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    error_as_json,
    exit_codes_help,
    handle_errors,
    indent_lines,
    is_verbose,
    print_line,
    reporter,
    show_json,
)
from drkit.cli.completion import complete_vaults
from drkit.common.errors import DrkitError
from drkit.common.text_format import format_age, printable

if TYPE_CHECKING:
    from drkit.backup.verify_results import ReadCoverage, VerifyResults
    from drkit.cluster.kube.api import KubeApi
    from drkit.common.config.model import Config
    from drkit.vault.points.catalog import Catalog
    from drkit.vault.points.selection import RecoverySet


_MAX_LISTED = 18


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("verify", epilog=exit_codes_help(3, 10, 11, 12, 13, 15, 16))(verify)


@handle_errors
def verify(
    point: Annotated[
        str,
        typer.Argument(
            help="A recovery point. Default: all, or with --deep the newest backup of each source.",
        ),
    ] = "",
    deep: Annotated[
        bool, typer.Option("--deep", help="Restore into a scratch server and compare the contents.")
    ] = False,
    api: Annotated[
        Path | None,
        typer.Option(
            "--api", metavar="KUBECONFIG", help="With --deep: also apply every object to this cluster as a dry run."
        ),
    ] = None,
    from_vault: Annotated[
        str, typer.Option(metavar="NAME", autocompletion=complete_vaults, help="Verify only the copies in this vault.")
    ] = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Verify that backups are intact and can be restored.

    Compares the archives with their signed checksums. Only --deep tests a restore.

    Without POINT, reads the newest archives and some older ones, so that each is read once per vaults.NAME.read_every
    (30 days). With POINT, reads all archives of that point.
    """
    from drkit.backup import verify_results
    from drkit.backup.verify_run import VerifyRun
    from drkit.common.clock import SystemClock, format_timestamp
    from drkit.common.errors import NoSuchPoint, UsageError
    from drkit.vault.site import open_site

    if api is not None and not deep:
        raise UsageError("--api requires --deep")
    site = open_site(config_file, uses_records=True)
    with reporter() as progress:
        verification = VerifyRun(
            site.config, site.vaults, site.verifier, SystemClock(), progress, from_vault=from_vault
        )
        catalog = site.read_catalog(from_vault=from_vault)
        point = catalog.find(point).id if point else ""
        if point and from_vault and not catalog.find(point).copies_in(from_vault):
            raise NoSuchPoint(f"no archive of {point} found in vault {from_vault}", f"drkit points show {point}")
        if not point:
            verification.check_all_vaults(catalog)
        elif not deep:
            verification.verify_checksums(catalog.find(point))
        if deep:
            selected = _select_sources(catalog, point, site.config)
            for warning in selected.warnings:
                progress.warn(warning)
            verification.verify_by_restore(selected, _connect(api))
        if site.config.wal_databases and not (point or from_vault):
            verification.verify_wal(catalog, deep=deep)
        covered = {} if point else verification.read_due(catalog)
    now = format_timestamp(SystemClock().now())
    scope = f"{point} in vault {from_vault}:".lstrip() if from_vault else point  # other vaults' damage stays on record
    verify_results.update_known_problems(
        site.config.cluster.name, verification.findings.items, now, deep=deep, point=scope
    )
    _print_results(verification.findings, verification.access_errors, covered, deep=deep, as_json=as_json)
    _finish(verification.findings, verification.access_errors, deep=deep, as_json=as_json)


def _finish(findings: VerifyResults, access_errors: list[DrkitError], *, deep: bool, as_json: bool) -> None:
    """Print the next step, and exit with the code of the worst outcome."""
    if findings.problems:
        code, step = 13, "drkit runbook verification-failed"
    elif access_errors:
        raise typer.Exit(access_errors[0].exit_code) if as_json else access_errors[0]  # --json prints one document
    elif findings.refused:
        code, step = 3, "fix these objects in the source, then: drkit backup"
    else:
        code, step = 0, "see what is left to do: drkit status" if deep else "test a restore: drkit verify --deep"
    if not as_json:
        print_line(f"next: {step}")
    if code:
        raise typer.Exit(code)


def _select_sources(catalog: Catalog, point: str, config: Config) -> RecoverySet:
    from drkit.vault.points.selection import expected_sources_if_any, select_newest, select_point

    if point:
        return select_point(catalog.find(point), accept_incomplete=True)
    return select_newest(catalog.points, expected=expected_sources_if_any(config))


def _print_results(
    findings: VerifyResults,
    unreachable: list[DrkitError],
    covered: dict[str, ReadCoverage],
    *,
    deep: bool,
    as_json: bool,
) -> None:
    failures = findings.problems
    if as_json:
        checked = [{"subject": item.subject, "problems": list(item.problems)} for item in findings.items]
        verified = not (failures or unreachable or findings.refused)
        show_json(
            {
                "verified": verified,
                "deep": deep,
                "checked": checked,
                "refused": {subject: list(objects) for subject, objects in findings.refused.items()},
                "unreachable": [error.message for error in unreachable],
                **(error_as_json(unreachable[0]) if unreachable and not failures else {}),
                "coverage": {vault: asdict(coverage) for vault, coverage in covered.items()},
            }
        )
        return
    shown = findings.items
    if len(shown) > _MAX_LISTED and not is_verbose():
        shown = [item for item in shown if item.problems or item.subject in findings.refused]
        print_line(f"ok    {len(findings.items) - len(shown)} checks; --verbose lists them")
    for item in shown:
        refused = [f"a restore will leave out {text}" for text in findings.refused.get(item.subject, ())]
        status = "WARN" if refused else "ok"
        print_line(f"{'FAIL' if item.problems else status:<6}{printable(item.subject)}")
        for text in (*item.problems, *refused):
            print_line(indent_lines(text, 6))
    for vault, coverage in covered.items():
        print_line(
            f"vault {vault}: {coverage.read} of {coverage.archives} archives read within {format_age(coverage.period)}"
        )
    unread = sum(coverage.archives - coverage.read for coverage in covered.values())
    summary = "all reachable archives are intact" if unreachable else "everything is intact"
    if unread:
        summary = f"no damage found; {unread} archives were not read yet, later runs read them"
    if findings.refused:
        summary = "no damage found, but a restore would be partial"
    print_line(summary if not failures else f"FAILED checks: {len(failures)}")


def _connect(kubeconfig: Path | None) -> KubeApi | None:
    if kubeconfig is None:
        return None
    from drkit.cluster.kube.client import connect
    from drkit.cluster.kube.kubeconfig import load_kubeconfig

    return connect(load_kubeconfig(kubeconfig))
