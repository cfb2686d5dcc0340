"""The options of ``drkit init``. On a terminal, ``drkit.setup.run`` asks for required values that were left empty."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

import typer

from drkit.cli.common import JsonOption, exit_codes_help, handle_errors, repeat_config_in_hints, reporter
from drkit.cli.download_prompt import offers_downloads
from drkit.common.errors import SourceFailed, UsageError

_CONFIG_HELP = "Configuration file. Default: the existing one, or ~/.config/drkit/drkit.yaml."
_DATABASE_HELP = "A PostgreSQL database to back up, or to add. The connection string is read from $DATABASE_URL."
_SPARE_HELP = "An existing machine for a rebuild or repair outside Hetzner. Repeat it for each node, k3s servers first."
_KUBERNETES_HELP = "Run the jobs inside the cluster: create the Secrets and values.yaml for the Helm chart."
_BUDGET_HELP = "Schedule rehearsals for up to this much a month. 0 declines."
_KUBECONFIG_HELP = "Its current context is copied. Default: $KUBECONFIG, ~/.kube/config, /etc/rancher/k3s/k3s.yaml."


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("init", epilog=exit_codes_help(3, 10, 12, 13, 16))(init)


@handle_errors
@offers_downloads
def init(
    config_file: Annotated[
        Path | None, typer.Option("--config", callback=repeat_config_in_hints, help=_CONFIG_HELP)
    ] = None,
    name: Annotated[str, typer.Option(help="Name of the backups. Default: k3s, or the database's.")] = "",
    database: Annotated[str, typer.Option(metavar="NAME", help=_DATABASE_HELP)] = "",
    kubeconfig: Annotated[Path | None, typer.Option(help=_KUBECONFIG_HELP)] = None,
    ssh_user: Annotated[str, typer.Option(help="SSH user for the nodes.")] = "root",
    ssh_key: Annotated[Path | None, typer.Option(help="Your key, used once to install drkit's.")] = None,
    ssh_known_hosts: Annotated[Path | None, typer.Option(help="Default: ~/.ssh/known_hosts.")] = None,
    ssh_port: Annotated[int | None, typer.Option(min=1, max=65535, help="SSH port of the nodes.")] = None,
    vault: Annotated[
        str, typer.Option(metavar="URL", help="Where to store backups: USER@HOST:DIR, or a directory.")
    ] = "",
    trust_host_key: Annotated[str, typer.Option(metavar="SHA256:…", help="The vault's host key.")] = "",
    upload_keys: Annotated[bool, typer.Option("--upload-keys", help="Add drkit's keys to the vault's host.")] = False,
    offsite: Annotated[bool, typer.Option("--offsite", help="Accept the risk of a vault on this machine.")] = False,
    skip_volume: Annotated[
        list[str] | None, typer.Option(metavar="NS/NAME", help="A volume that needs no backup.")
    ] = None,
    spare: Annotated[list[str] | None, typer.Option(metavar="ADDRESS", help=_SPARE_HELP)] = None,
    dns_command: Annotated[
        Path | None, typer.Option(metavar="SCRIPT", help="Sets a DNS record: NAME TYPE VALUE….")
    ] = None,
    no_traffic: Annotated[
        bool, typer.Option("--no-traffic", help="No name points at the nodes, or needs to move.")
    ] = False,
    rehearsal_budget: Annotated[float | None, typer.Option(metavar="AMOUNT", min=0, max=1e6, help=_BUDGET_HELP)] = None,
    external: Annotated[bool, typer.Option("--external-schedule", help="Another scheduler runs the jobs.")] = False,
    kubernetes: Annotated[bool, typer.Option("--kubernetes", help=_KUBERNETES_HELP)] = False,
    config_only: Annotated[bool, typer.Option("--config-only", help="Only write the file and its keys.")] = False,
    no_input: Annotated[bool, typer.Option("--no-input", help="Ask nothing, even on a terminal.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Set up backups of a cluster or of one PostgreSQL database.

    Asks everything first, shows the recovery key, and lists what it will change. Then backs up, tests a restore and
    installs the schedule. Run it again to add what is missing. Stores $HCLOUD_TOKEN, $NOTIFY_URL (an Apprise URL) and
    $PING_URL (a dead man's switch) in files; on a terminal, asks for them. Also stores $CLOUDFLARE_API_TOKEN.
    """
    from drkit.cli.init_dialog import TerminalDialog, show_result
    from drkit.setup.complete_config import SetupChoices
    from drkit.setup.discover import InitOptions
    from drkit.setup.node_logins import SshLogin
    from drkit.setup.request import InitRequest, default_config
    from drkit.setup.run import run_init

    _check_database_option(database, kubeconfig)
    if kubernetes and (database or external):
        raise UsageError("--kubernetes cannot be combined with --database or --external-schedule")

    login = SshLogin(user=ssh_user, key=_absolute(ssh_key), known_hosts=_absolute(ssh_known_hosts), port=ssh_port)
    request = InitRequest(
        file=config_file or default_config(),
        options=InitOptions(name=name, kubeconfig=kubeconfig, login=login, vault=vault),
        database=database,
        choices=SetupChoices(
            offsite=offsite,
            external_schedule=external,
            skip_volumes=tuple(skip_volume or ()),
            spares=tuple(spare or ()),
            dns_command=dns_command,
            no_traffic=no_traffic,
        ),
        rehearsal_budget=rehearsal_budget,
        host_key=trust_host_key,
        upload_keys=upload_keys,
        kubernetes=kubernetes,
        config_only=config_only,
    )

    result = run_init(request, TerminalDialog(as_json=as_json, no_input=no_input), reporter())

    show_result(result, as_json=as_json)
    if any(step.is_failure for step in result.steps):
        raise typer.Exit(SourceFailed.exit_code)  # partial failure


def _check_database_option(database: str, kubeconfig: Path | None) -> None:
    # These characters would mean a connection string, whose password does not belong on a command line.
    if not re.fullmatch(r"[^/=@]{0,63}", database):
        raise UsageError("--database: expected a short name such as shop", "put the connection string in $DATABASE_URL")

    if database and kubeconfig:
        raise UsageError("--database and --kubeconfig cannot be combined", "run drkit init once with each")


def _absolute(path: Path | None) -> Path | None:
    return None if path is None else path.expanduser().absolute()
