"""``drkit runbook``."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    output_width,
    print_table,
    show_json,
    write_report,
)
from drkit.cli.completion import complete_runbooks

if TYPE_CHECKING:
    from drkit.audit.runbook_pages import FilledPage
    from drkit.common.config.model import Config
    from drkit.vault.points.point import Point


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("runbook", epilog=exit_codes_help())(runbook)


@handle_errors
def runbook(
    situation: Annotated[
        str,
        typer.Argument(
            metavar="SITUATION",
            autocompletion=complete_runbooks,
            help="The name of a runbook, or the id of an audit rule.",
        ),
    ] = "",
    html_file: Annotated[
        Path | None, typer.Option("--html", metavar="FILE", help="Also write the runbook as a printable HTML page.")
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show recovery instructions filled in for your cluster.

    Without SITUATION, list the runbooks. If drkit.yaml or the vault is unavailable, the runbook is still printed and
    reports which names are examples.
    """
    from drkit.audit.runbook_pages import collect_user_names, fill_page, find_page, load_pages, runbook_directory

    runbooks = load_pages(runbook_directory())
    if not situation:
        if as_json:
            show_json({"situations": [{"situation": page.situation, "title": page.title} for page in runbooks]})
        else:
            print_table(["SITUATION", "TITLE"], [[page.situation, page.title] for page in runbooks])
        return
    page = find_page(runbooks, situation)
    config, points, notes = _load_context(config_file)
    filled = fill_page(page, collect_user_names(config, points), notes)
    if html_file is not None:
        _write_html(filled, html_file)
    if as_json:
        show_json(filled.as_json())
    else:
        _print_runbook(filled)


def _load_context(config_file: Path | None) -> tuple[Config | None, tuple[Point, ...], list[str]]:
    """Return the configuration, the points (newest first) and notes. Errors become notes, so the runbook prints."""
    from drkit.common.config.loader import find_config, load_config
    from drkit.common.errors import DrkitError
    from drkit.vault.borg import open_vaults
    from drkit.vault.points.catalog import read_catalog
    from drkit.vault.points.signing import load_verifier

    config: Config | None = None
    points: tuple[Point, ...] = ()
    notes = []
    try:
        config = load_config(find_config(config_file))
        catalog = read_catalog(config.cluster.name, open_vaults(config), load_verifier(config))
    except DrkitError as error:
        summary = "The newest recovery point is not known" if config else "The configuration could not be loaded"
        notes.append(f"{summary}: {error.message.splitlines()[0]}")
    else:
        points = catalog.points
        notes += [
            f"Not all of the vaults could be read: {problem.message.splitlines()[0]}" for problem in catalog.problems
        ]
        if not points:
            notes.append("There is no recovery point.")
        for point in points[:1]:
            suffix = "" if point.complete else ", which is incomplete"
            notes.append(
                f"The newest recovery point is {point.id}, started at {point.created:%Y-%m-%dT%H:%M:%SZ}{suffix}."
            )
    return config, points, notes


def _write_html(page: FilledPage, file: Path) -> None:
    from drkit.audit.runbook_pages import render_printable_page
    from drkit.common.clock import SystemClock

    footer = f"drkit runbook {page.situation}, printed on {SystemClock().now():%Y-%m-%d}"
    write_report(file, render_printable_page(page, footer))


def _print_runbook(page: FilledPage) -> None:
    """Print wrapped text on a terminal, and Markdown into a pipe."""
    from drkit.common.config_option import add_config_option
    from drkit.common.markdown_text import render_text
    from drkit.common.redaction import mask
    from drkit.common.text_format import printable, printable_lines

    notes = "\n>\n".join(f"> {printable(note)}" for note in page.preamble)
    parts = (f"# {printable(page.title)}", notes, add_config_option(page.text))
    markdown, width = mask("\n\n".join(filter(None, parts))), output_width()
    print(printable_lines(markdown if width == sys.maxsize else render_text(markdown, width)))
