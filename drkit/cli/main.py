"""The root of the command line, which registers all commands."""

from __future__ import annotations

import atexit
import gc
import sys
from importlib.metadata import entry_points

import typer

from drkit import __version__
from drkit.cli import (
    backup,
    drill,
    init,
    kubernetes,
    missing_lab,
    points,
    rehearse,
    restore,
    setup,
    status,
    undo,
    uninstall,
    verify,
    web,
)
from drkit.cli.common import exit_codes_help
from drkit.cli.help_pages import style_commands
from drkit.common import shutdown
from drkit.common.certificate_authorities import trust_machine_authorities
from drkit.earlier_formats.systemd_unit import upgrade_arguments

app = typer.Typer(
    name="drkit",
    help="Backup, disaster recovery and high-availability drills for small k3s clusters and PostgreSQL."
    " Start with: drkit init",
    epilog=f"{exit_codes_help()}. Each command's --help lists its other codes.",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)

init.add_to(app)
status.add_to(app)
backup.add_to(app)
verify.add_to(app)
undo.add_to(app)
restore.add_to(app)
points.add_to(app)
rehearse.add_to(app)
drill.add_to(app)
web.add_to(app)
setup.add_to(app)
uninstall.add_to(app)
kubernetes.add_to(app)

_plugins = entry_points(group="drkit.commands")
for plugin in _plugins:
    add_plugin_commands = plugin.load()
    add_plugin_commands(app)

if "lab" not in _plugins.names:
    missing_lab.add_to(app)

style_commands(app)


def _print_version(value: bool) -> None:
    if value:
        print(f"drkit {__version__}")
        raise typer.Exit


@app.callback()
def _root(
    version: bool = typer.Option(
        False, "--version", callback=_print_version, is_eager=True, help="Show the version and exit."
    ),
) -> None:
    pass  # this function only declares --version


def main() -> None:
    """Run the command line."""
    prepare_process()
    app(upgrade_arguments(sys.argv[1:]), prog_name="drkit")


def prepare_process() -> None:
    """Set up this process for running one command."""
    # Imports create many long-lived objects: scanning them for cycles is a fifth of a short command's time.
    gc.set_threshold(50_000)
    atexit.register(gc.freeze)

    for stream in (sys.stdout, sys.stderr):
        # A terminal or pipe that cannot show a character gets a question mark, not a traceback.
        stream.reconfigure(errors="replace")  # type: ignore[union-attr]  # both are text files

    trust_machine_authorities()
    shutdown.start_exit_timer()
