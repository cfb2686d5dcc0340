"""``drkit web``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exit_codes_help, handle_errors, job_log, show_json
from drkit.cli.forwarding import forward_command

if TYPE_CHECKING:
    from drkit.service.console.run import ConsoleLink


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("web", epilog=exit_codes_help(16))(web)


@handle_errors
def web(
    port: Annotated[int | None, typer.Option("--port", metavar="PORT", min=0, max=65535, help="Default: 8470.")] = None,
    local: Annotated[
        bool, typer.Option("--local", help="With the Helm chart: show the restores of this machine instead.")
    ] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Open the web console.

    Listens on the loopback address until you stop it, and prints a link that logs one browser in. Run it again for
    another link. The console shows everything, and can start only a backup or a verification.
    """
    from drkit.service.console.run import run_console

    def announce(link: ConsoleLink) -> None:
        if as_json:
            show_json(link)
            return

        if link.tunnel:
            print(f"the console runs in the cluster; keep this running:\n  {link.tunnel}")
        print(f"open this link, which works once:\n  {link.url}", flush=True)

    if not local:
        forward_command(config_file)  # with the Helm chart, this runs the command in the cluster and exits

    run_console(config_file, port, announce, job_log())
