"""``drkit verify``."""

from __future__ import annotations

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
from drkit.cli.completion import complete_vaults_and_copies
from drkit.common.errors import UsageError
from drkit.common.text_format import format_age, printable

if TYPE_CHECKING:
    from drkit.cluster.kube.api import KubeApi
    from drkit.vault.site import Site
    from drkit.verify.run import VerifyReport, VerifyRequest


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
    postgres: Annotated[
        int | None,
        typer.Option(metavar="VERSION", min=10, max=99, help="With --deep: test an upgrade to this major version."),
    ] = None,
    from_vault: Annotated[
        str,
        typer.Option(
            metavar="NAME", autocompletion=complete_vaults_and_copies, help="Verify only this vault or locked copy."
        ),
    ] = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Verify that backups are intact and can be restored.

    Compares the archives with their signed checksums. Only --deep tests a restore.

    Without POINT, reads the newest archives and some older ones, so that each is read once per vaults.NAME.read_every
    (30 days). With POINT, reads all archives of that point.
    """
    from drkit.common.values import to_document
    from drkit.vault.site import open_site
    from drkit.verify import run as verify_run

    if api is not None and not deep:
        raise UsageError("--api requires --deep")
    if postgres and (api or not deep):
        raise UsageError("--postgres requires --deep, and cannot be combined with --api")
    site = open_site(config_file, uses_records=True)
    request = verify_run.VerifyRequest(point=point, deep=deep, from_vault=from_vault, api=_connect(api))
    if postgres:
        raise typer.Exit(_verify_upgrade(site, request, postgres, as_json=as_json))
    with reporter() as progress:
        report = verify_run.verify(site, request, progress)
    error = report.error
    code, next_step = _conclude(report)
    if as_json:
        show_json(to_document(report) | (error_as_json(error) if error else {}))
        raise typer.Exit(error.exit_code if error else code)
    _print_report(report)
    if error:
        raise error
    print_line(f"next: {next_step}")
    raise typer.Exit(code)


def _verify_upgrade(site: Site, request: VerifyRequest, major: int, *, as_json: bool) -> int:
    from drkit.verify.upgrade import verify_upgrade

    with reporter() as progress:
        result = verify_upgrade(site, request, major, progress)
    if as_json:
        show_json(result)
        return result.exit_code
    for item in result.findings:
        text = indent_lines(f"{item.subject}: {item.message}\n{item.hint}".strip(), 9).lstrip()
        print_line(f"{'FAIL' if item.is_failure else item.severity:<9}{text}")
    summaries = {0: "what loads today survives", 3: "fix the above before you upgrade", 16: "not everything was tested"}
    print_line(f"PostgreSQL {major}: {summaries[result.exit_code]}")
    return result.exit_code


def _conclude(report: VerifyReport) -> tuple[int, str]:
    """Return the exit code and the next step."""
    if report.failures:
        return 13, "drkit runbook verification-failed"
    if report.refused:
        return 3, "fix these objects in the source, then: drkit backup"
    return 0, "see what is left to do: drkit status" if report.deep else "test a restore: drkit verify --deep"


def _print_report(report: VerifyReport) -> None:
    shown = report.checked
    failures = report.failures
    left_out = report.refused
    only_read = report.read_not_restored
    if len(shown) > _MAX_LISTED and not is_verbose():
        shown = [item for item in shown if item.problems or item.subject in left_out or item.subject in only_read]
        print_line(f"ok    {len(report.checked) - len(shown)} checks; --verbose lists them")
    for item in shown:
        warnings = [f"a restore will leave out {text}" for text in left_out.get(item.subject, ())]
        if item.subject in only_read:
            warnings.append(f"read, not restored: {only_read[item.subject]}")
        status = "WARN" if warnings else "ok"
        print_line(f"{'FAIL' if item.problems else status:<6}{printable(item.subject)}")
        for text in (*item.problems, *warnings):
            print_line(indent_lines(text, 6))
    for vault, coverage in report.coverage.items():
        print_line(
            f"vault {vault}: {coverage.read} of {coverage.archives} archives read within {format_age(coverage.period)}"
        )
    unread = sum(coverage.archives - coverage.read for coverage in report.coverage.values())
    summary = "all reachable archives are intact" if report.unreachable else "everything is intact"
    if unread:
        summary = f"no damage found; {unread} archives were not read yet, later runs read them"
    if only_read:
        summary = f"no damage found; sources read, not restored: {len(only_read)}"
    if left_out:
        summary = "no damage found, but a restore would be partial"
    print_line(summary if not failures else f"FAILED checks: {len(failures)}")


def _connect(kubeconfig: Path | None) -> KubeApi | None:
    if kubeconfig is None:
        return None
    from drkit.cluster.kube.client import connect
    from drkit.cluster.kube.kubeconfig import load_kubeconfig

    return connect(load_kubeconfig(kubeconfig))
