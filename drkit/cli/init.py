"""``drkit init``."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

import typer

from drkit.cli.common import JsonOption, exit_codes_help, handle_errors, repeat_config_in_hints, show_json
from drkit.common.errors import UsageError

_TO_HELP = "Configuration file to write."
_DATABASE_HELP = "Back up one PostgreSQL database and no cluster. The connection string is read from $DATABASE_URL."
_KUBECONFIG_HELP = "Default: $KUBECONFIG, ~/.kube/config, /etc/rancher/k3s/k3s.yaml."


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("init", epilog=exit_codes_help(3, 10, 12, 13, 16))(init)


@handle_errors
def init(
    to: Annotated[Path, typer.Option("--to", "--config", callback=repeat_config_in_hints, help=_TO_HELP)] = Path(
        "drkit.yaml"
    ),
    name: Annotated[str, typer.Option(help="Name in recovery points. Default: k3s, or the database's.")] = "",
    database: Annotated[str, typer.Option(metavar="NAME", help=_DATABASE_HELP)] = "",
    kubeconfig: Annotated[Path | None, typer.Option(help=_KUBECONFIG_HELP)] = None,
    ssh_user: Annotated[str, typer.Option(help="SSH user for the nodes.")] = "root",
    ssh_key: Annotated[Path | None, typer.Option(help="Private key. Default: the one in ~/.ssh that works.")] = None,
    ssh_known_hosts: Annotated[Path | None, typer.Option(help="Default: ~/.ssh/known_hosts.")] = None,
    ssh_port: Annotated[int | None, typer.Option(min=1, max=65535, help="SSH port of the nodes.")] = None,
    vault: Annotated[str, typer.Option(metavar="URL", help="Where to store backups: ssh://… or a directory.")] = "",
    make_passphrase: Annotated[bool, typer.Option("--make-passphrase", help="Create passphrases and keys.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing configuration file.")] = False,
    no_input: Annotated[bool, typer.Option("--no-input", help="Ask nothing, even on a terminal.")] = False,
    schema: Annotated[bool, typer.Option("--schema", help="Only print the JSON schema of drkit.yaml.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Set up backups of a cluster or of one PostgreSQL database.

    Looks for nodes, databases, health URLs and the Hetzner project, and writes a commented drkit.yaml. On a terminal,
    asks for what is missing and offers the first backup.
    """
    from drkit.cli.init_dialog import InitRequest, run_init
    from drkit.common.config.model import config_schema
    from drkit.setup.discover import InitOptions, SshLogin

    if schema:
        show_json(config_schema())
        return
    _check_database_option(database, kubeconfig)
    login = SshLogin(ssh_user, _absolute(ssh_key), _absolute(ssh_known_hosts), ssh_port)
    request = InitRequest(
        to=to,
        options=InitOptions(name, kubeconfig, login, vault),
        database=database,
        make_passphrase=make_passphrase,
        force=force,
        as_json=as_json,
        no_input=no_input,
    )
    run_init(request)


def _check_database_option(database: str, kubeconfig: Path | None) -> None:
    if not re.fullmatch(r"[^/=@]{0,63}", database):
        raise UsageError("--database: expected a short name such as shop", "put the connection string in $DATABASE_URL")
    if database and kubeconfig:
        raise UsageError("--database and --kubeconfig cannot be combined", "add the database to drkit.yaml afterwards")


def _absolute(path: Path | None) -> Path | None:
    return None if path is None else path.expanduser().absolute()
