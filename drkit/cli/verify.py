"""``drkit verify``."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, indented, reporter, set_up, show_json
from drkit.observe.text import age, printable

if TYPE_CHECKING:
    from drkit.cluster.kube import Api
    from drkit.config.model import Config
    from drkit.points.catalogue import Catalogue
    from drkit.points.select import RecoverySet
    from drkit.verify.coverage import Coverage
    from drkit.verify.run import Findings


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("verify", epilog=exits(10, 11, 12, 13, 15, 16))(verify)


@handled
def verify(
    point: Annotated[
        str, typer.Argument(help="A recovery point. Default: all, or with --deep the newest backup of each source.")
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
    from_vault: Annotated[str, typer.Option(metavar="NAME", help="Verify only the copies in this vault.")] = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Verify that backups are intact and can be restored.

    Compares the archives with their signed checksums. Only --deep tests a restore.

    Without POINT, reads the newest archives and some older ones, so that each is read once per vaults.NAME.read_every
    (30 days). With POINT, reads all archives of that point.
    """
    from drkit.clock import SystemClock, to_text
    from drkit.errors import NoSuchPoint, UsageError
    from drkit.verify import remembered
    from drkit.verify.run import Verify

    if api is not None and not deep:
        raise UsageError("--api requires --deep")
    setup = set_up(config_file)
    with reporter() as progress:
        verification = Verify(setup.config, setup.vaults, setup.verifier, SystemClock(), progress, from_vault=from_vault)
        catalog = setup.catalogue(from_vault=from_vault)
        point = catalog.find(point).id if point else ""
        if point and from_vault and not catalog.find(point).part(from_vault):
            raise NoSuchPoint(f"no archive of {point} found in vault {from_vault}", f"drkit points show {point}")
        if not point:
            verification.everything(catalog)
        elif not deep:
            verification.checksums(catalog.find(point))
        if deep:
            selected = _to_restore(catalog, point, setup.config)
            for warning in selected.warnings:
                progress.warn(warning)
            verification.restored(selected, _connect(api))
        covered = {} if point else verification.read_due(catalog)
    now = to_text(SystemClock().now())
    scope = f"{point} in vault {from_vault}:".lstrip() if from_vault else point  # other vaults' damage stays on record
    remembered.note(setup.config.cluster.name, verification.findings.items, now, deep=deep, point=scope)
    _show(verification.findings, [error.message for error in verification.unreached], covered, deep=deep, as_json=as_json)
    if verification.findings.wrong:
        raise typer.Exit(13)
    for error in verification.unreached:
        raise error


def _to_restore(catalogue: Catalogue, point: str, config: Config) -> RecoverySet:
    from drkit.points.gone import known_by
    from drkit.points.select import exactly, recovery_set

    if point:
        return exactly(catalogue.find(point), accept_incomplete=True)
    return recovery_set(catalogue.points, known=known_by(config))


def _show(findings: Findings, unreached: list[str], covered: dict[str, Coverage], *, deep: bool, as_json: bool) -> None:
    failures = findings.wrong
    if as_json:
        checked = [{"what": item.what, "wrong": list(item.wrong)} for item in findings.items]
        verified = not failures and not unreached
        show_json(
            {
                "verified": verified,
                "deep": deep,
                "looked_at": checked,
                "unreached": unreached,
                "coverage": {vault: asdict(coverage) for vault, coverage in covered.items()},
            }
        )
        return
    for item in findings.items:
        print(f"{'FAIL' if item.wrong else 'ok':<6}{printable(item.what)}")
        for text in item.wrong:
            print(indented(text, 6))
    for vault, coverage in covered.items():
        print(f"vault {vault}: {coverage.read} of {coverage.archives} archives read within {age(coverage.period)}")
    unread = sum(coverage.archives - coverage.read for coverage in covered.values())
    summary = "all reachable archives are intact" if unreached else "everything is intact"
    if unread:
        summary = f"no damage found; {unread} archives were not read yet, later runs read them"
    print(summary if not failures else f"FAILED checks: {len(failures)}")


def _connect(kubeconfig: Path | None) -> Api | None:
    if kubeconfig is None:
        return None
    from drkit.cluster.api import connect
    from drkit.cluster.kubeconfig import read

    return connect(read(kubeconfig))
