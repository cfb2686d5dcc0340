"""The process behind ``scratch_database``. It prints one line of JSON, and keeps the server until it reads a line."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import quote, urlencode

import typer

from drkit.api.results import ScratchDatabase
from drkit.cli.common import handle_errors, reporter
from drkit.cli.main import prepare_process
from drkit.cluster.sql.connection import Dsn
from drkit.common.errors import UsageError
from drkit.common.values import to_document
from drkit.restore.open_backups import Backups, open_backups
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.postgres.kind import Databases
from drkit.sources.postgres.verify_dump import usable_database
from drkit.sources.selectors import expand_selector, known_sources
from drkit.steps.request import LATEST, RestoreRequest
from drkit.vault.points.selection import SelectedSource
from drkit.vault.site import Site, open_site


@handle_errors
def serve(name: str, *, point: str = LATEST, config: Path | None = None, as_json: bool = True) -> None:  # noqa: ARG001
    """Serve a database's backup. ``as_json`` makes ``handle_errors`` print an error for the parent."""
    with _load_backup(open_site(config), name, RestoreRequest(point=point)) as database:
        print(json.dumps(to_document(database)), flush=True)  # noqa: T201 - for the parent
        sys.stdin.readline()


@contextmanager
def _load_backup(site: Site, name: str, request: RestoreRequest) -> Iterator[ScratchDatabase]:
    progress = reporter()
    backups = open_backups(site, request, progress)
    choice = _choose_backup(backups, name, request)
    entry = backups.archives([choice])[choice.source.name]

    with ExitStack() as stack:
        with progress, progress.task(f"loading {entry.name} of {choice.point.id}") as task:
            call = VerifyCall(
                entry=entry,
                descriptor=backups.descriptor(choice.point),
                vault=backups.vaults[entry.vault],
                config=site.config,
                reporter=progress,
                task=task,
            )
            dsn = stack.enter_context(usable_database(call))

        yield ScratchDatabase(url=_as_url(dsn), source=entry.name, point=choice.point.id, created=choice.point.created)


def _choose_backup(backups: Backups, name: str, request: RestoreRequest) -> SelectedSource:
    prefix = f"{Databases.name}/"
    sources = expand_selector(prefix + name.removeprefix(prefix), known_sources(backups.catalog.points))

    selection = backups.select(request, sources)
    for warning in selection.warnings:
        backups.reporter.warn(warning)

    choice, *others = selection.chosen
    if others:
        names = ", ".join(chosen.source.name for chosen in selection.chosen)
        raise UsageError(f"{name} means several databases", f"name one of: {names}")

    return choice


def _as_url(dsn: Dsn) -> str:
    parameters = dict(dsn.parameters)
    user = parameters.pop("user")
    database = parameters.pop("dbname")

    return f"postgresql://{user}@/{database}?{urlencode(parameters, safe='/', quote_via=quote)}"


if __name__ == "__main__":
    prepare_process()
    typer.run(serve)
