"""``drkit runbook``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, show_json, table

if TYPE_CHECKING:
    from drkit.config.model import Config
    from drkit.points.point import Point
    from drkit.runbook.fill import Filled


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("runbook", epilog=exits())(runbook)


@handled
def runbook(
    situation: Annotated[
        str, typer.Argument(metavar="SITUATION", help="The name of a runbook, or the id of an audit rule.")
    ] = "",
    html_file: Annotated[
        Path | None, typer.Option("--html", metavar="FILE", help="Also write the runbook as a printable HTML page.")
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show recovery instructions filled in for your cluster.

    Without SITUATION, list the runbooks. If drkit.yaml or the vault is unavailable, the runbook is still printed and
    says which names are examples.
    """
    from drkit.runbook.pages import named, pages, shipped

    runbooks = pages(shipped())
    if not situation:
        if as_json:
            show_json({"situations": [{"situation": page.situation, "title": page.title} for page in runbooks]})
        else:
            table(["SITUATION", "TITLE"], [[page.situation, page.title] for page in runbooks])
        return
    page = named(runbooks, situation)
    config, points, notes = _known(config_file)
    from drkit.runbook.fill import fill
    from drkit.runbook.names import own_names

    filled = fill(page, own_names(config, points), notes)
    if html_file is not None:
        _write(filled, html_file)
    if as_json:
        show_json(filled.as_json())
    else:
        _print(filled)


def _known(config_file: Path | None) -> tuple[Config | None, tuple[Point, ...], list[str]]:
    """Return the configuration, the points (newest first) and notes. Errors become notes, so the runbook prints."""
    from drkit.config.load import find, load
    from drkit.errors import DrkitError
    from drkit.points.catalogue import read
    from drkit.points.signing import verifier
    from drkit.vault.configured import vaults

    config: Config | None = None
    points: tuple[Point, ...] = ()
    notes = []
    try:
        config = load(find(config_file))
        catalog = read(config.cluster.name, vaults(config), verifier(config))
    except DrkitError as error:
        summary = "The newest recovery point is not known" if config else "The configuration could not be loaded"
        notes.append(f"{summary}: {error.message.splitlines()[0]}")
    else:
        points = catalog.points
        notes += [f"Not all of the vaults could be read: {problem.message.splitlines()[0]}" for problem in catalog.problems]
        if not points:
            notes.append("There is no recovery point.")
        for point in points[:1]:
            suffix = "" if point.complete else ", which is incomplete"
            notes.append(
                f"The newest recovery point is {point.id}, started at {point.created:%Y-%m-%dT%H:%M:%SZ}{suffix}."
            )
    return config, points, notes


def _write(filled: Filled, file: Path) -> None:
    from drkit.clock import SystemClock
    from drkit.errors import UsageError
    from drkit.masking import mask
    from drkit.runbook.sheet import html

    footer = f"drkit runbook {filled.situation}, printed on {SystemClock().now():%Y-%m-%d}"
    try:
        file.write_text(mask(html(filled, footer)), encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {file}: {error.strerror}", "choose another path") from error


def _print(filled: Filled) -> None:
    from drkit.masking import mask
    from drkit.observe.text import printable

    print(mask(f"# {printable(filled.title)}\n"))
    for note in filled.head:
        print(mask(f"> {printable(note)}"))
    if filled.head:
        print()
    for line in filled.text.splitlines():
        print(mask(printable(line)))
