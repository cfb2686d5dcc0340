"""``drkit backups psql``: the user's own psql on a backup."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from contextlib import ExitStack
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, exit_codes_help, handle_errors, print_notice, reporter
from drkit.cli.download_prompt import offers_downloads
from drkit.cli.restore_options import PointOption, parse_point_or_time
from drkit.common.errors import PreflightFailed

if TYPE_CHECKING:
    from drkit.cluster.sql.connection import Dsn
    from drkit.config.model import Config

_WORDS_HELP = "The database, unless there is only one. After --, the arguments for psql."
_AT_HELP = "The state at this time: yesterday, 14:29, '2h ago' or ISO 8601."
_SIGNAL_EXIT_BASE = 128


def add_to(group: typer.Typer) -> None:
    """Register the command."""
    group.command("psql", epilog=exit_codes_help(10, 11, 12, 13, 15, 16))(psql)


@handle_errors
@offers_downloads
def psql(
    words: Annotated[list[str] | None, typer.Argument(metavar="[DATABASE] [-- ARGUMENTS]", help=_WORDS_HELP)] = None,
    point: PointOption = "latest",
    at: Annotated[str, typer.Option("--at", metavar="TIME", help=_AT_HELP)] = "",
    config_file: ConfigOption = None,
) -> None:
    """Open psql on a backup, in a temporary server.

    The live database is not touched. The server is deleted when psql ends, and drkit exits with psql's code.
    """
    from drkit.restore.scratch_database import load_backup
    from drkit.steps.request import RestoreRequest
    from drkit.vault.borg_command import Purpose
    from drkit.vault.site import open_site

    arguments = list(words or ())
    has_name = bool(arguments) and not arguments[0].startswith("-")
    name = arguments.pop(0) if has_name else ""

    point, moment = parse_point_or_time(point, at)
    request = RestoreRequest(point=point, at=moment)
    site = open_site(config_file, purpose=Purpose.RESTORE)

    with ExitStack() as stack:
        with reporter() as progress:
            loaded = stack.enter_context(load_backup(site, name, request, progress))

        print_notice(f"this is a copy of {loaded.source} from backup {loaded.point.id}; changes to it are discarded")
        status = _run_psql(site.config, loaded.dsn, loaded.source.rpartition("/")[2], arguments)

    raise typer.Exit(status if status >= 0 else _SIGNAL_EXIT_BASE - status)


def _run_psql(config: Config, dsn: Dsn, label: str, arguments: list[str]) -> int:
    """Run psql with the user's terminal, files and settings, as for a live server. Only the server is in a sandbox."""
    from drkit.cluster.sql.connection import libpq_environment

    # psql runs a command in backticks in its prompt, and a database's owner chooses the name.
    prompt = f"{re.sub(r'[^A-Za-z0-9_-]', '_', label)} (backup)%R%x%# "
    argv = [_find_psql(config, dsn), "--no-password", f"--set=PROMPT1={prompt}", f"--set=PROMPT2={prompt}", *arguments]

    users_settings = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    with libpq_environment(dsn) as (env, _):
        connection = {name: value for name, value in env.items() if name.startswith("PG")}
        connection["PGPASSFILE"] = "/nonexistent"  # code in the dump can make the server ask for a password

        with subprocess.Popen(argv, env=users_settings | connection) as child:
            # Ctrl-C cancels a query in psql, and must not end drkit and the server.
            handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
            try:
                return child.wait()
            finally:
                signal.signal(signal.SIGINT, handler)
                child.terminate()


def _find_psql(config: Config, dsn: Dsn) -> str:
    """Prefer the server's version. Any other one will do for a server in a container."""
    from drkit.sources.postgres.client.programs import find_client

    with dsn.connect() as connection:
        major = connection.info.server_version // 10_000

    try:
        return find_client("psql", major, config.postgresql.bin_dirs)
    except PreflightFailed:
        if older := shutil.which("psql"):
            return older
        raise
