"""``drkit init``."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import JsonOption, exit_codes_help, handle_errors, reporter, show_json
from drkit.common.text_format import printable

if TYPE_CHECKING:
    from drkit.cli.setup.discover import DiscoveredCluster


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("init", epilog=exit_codes_help(10))(init)


@handle_errors
def init(
    to: Annotated[Path, typer.Option("--to", metavar="FILE", help="Configuration file to write.")] = Path("drkit.yaml"),
    name: Annotated[str, typer.Option("--name", help="Name of the cluster in recovery points.")] = "k3s",
    kubeconfig: Annotated[
        Path | None,
        typer.Option("--kubeconfig", help="Default: $KUBECONFIG, ~/.kube/config, /etc/rancher/k3s/k3s.yaml."),
    ] = None,
    ssh_user: Annotated[str, typer.Option("--ssh-user", help="SSH user for the nodes.")] = "root",
    ssh_key: Annotated[
        Path | None, typer.Option("--ssh-key", help="Private key. Default: the keys of ssh-agent and ~/.ssh.")
    ] = None,
    ssh_known_hosts: Annotated[
        Path | None, typer.Option("--ssh-known-hosts", help="Default: ~/.ssh/known_hosts.")
    ] = None,
    ssh_port: Annotated[int | None, typer.Option("--ssh-port", min=1, max=65535)] = None,
    vault: Annotated[
        str, typer.Option("--vault", metavar="URL", help="Parent location of both vaults: ssh://… or a directory.")
    ] = "",
    storage_box: Annotated[
        str,
        typer.Option(
            "--storage-box",
            metavar="NAME",
            help="Order this Storage Box (BX11, costs money) unless it exists; add a sub-account, keys and passphrases."
            " Needs a Read & Write token in $STORAGE_BOX_TOKEN.",
        ),
    ] = "",
    make_passphrase: Annotated[
        bool, typer.Option("--make-passphrase", help="Create a passphrase and an SSH key for each vault.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing configuration file.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Discover the cluster and write a commented drkit.yaml.

    Looks for nodes, databases, health URLs and the Hetzner project.
    """
    from drkit.cli.setup.config_file import file_exists_error, make_credentials, render_config, write_config
    from drkit.cli.setup.discover import (
        AUTHORIZED_KEYS_FILE,
        PLACEHOLDER_VAULT_URL,
        InitOptions,
        SshLogin,
        discover_cluster,
    )

    if not force and to.exists():
        raise file_exists_error(to)
    _validate_vault_url(vault)
    token = _storage_box_token(vault) if storage_box else ""
    login = SshLogin(ssh_user, _absolute(ssh_key), _absolute(ssh_known_hosts), ssh_port)
    discovery = discover_cluster(
        InitOptions(name, kubeconfig, login, vault if vault.startswith("ssh://") or not vault else _absolute_str(vault))
    )
    if storage_box:
        discovery, credentials = _set_up_storage_box(discovery, storage_box, token, to.parent)
    else:
        credentials = make_credentials(to.parent, vault or PLACEHOLDER_VAULT_URL) if make_passphrase else {}
    write_config(
        to, render_config(discovery), force=force
    )  # last, so that a failed run can be repeated without --force
    if as_json:
        show_json(_as_json(discovery, to, [path for path, created in credentials.items() if created]))
        return
    _print_discovery(discovery)
    for path, created in credentials.items():
        advice = "keep a copy outside the cluster"
        if path.name == AUTHORIZED_KEYS_FILE:
            advice = "add its lines to .ssh/authorized_keys on the vault's host"
        print(printable(f"{'created' if created else 'kept'}: {path}; {advice}"))
    print(f"written: {printable(str(to))}; review it, then run: drkit check --config {printable(str(to))}")


def _storage_box_token(vault: str) -> str:
    from drkit.common.errors import UsageError
    from drkit.common.redaction import register_secret

    if vault:
        raise UsageError("--storage-box and --vault both set the location of the vaults", "use one of them")
    if not (token := os.environ.get("STORAGE_BOX_TOKEN", "").strip()):
        raise UsageError(
            "--storage-box needs a Read & Write token in $STORAGE_BOX_TOKEN",
            "create it in a Hetzner project for backups only: every write token of a project can delete them",
        )
    return register_secret(token)


def _set_up_storage_box(
    discovery: DiscoveredCluster, name: str, token: str, directory: Path
) -> tuple[DiscoveredCluster, dict[Path, bool]]:
    from drkit.cli.setup.config_file import make_credentials
    from drkit.cli.setup.create_storage_box import create_account, install_keys
    from drkit.cli.setup.discover import AUTHORIZED_KEYS_FILE
    from drkit.providers.hetzner.storage_box import connect

    with reporter() as progress:
        api = connect(token, progress, timeout=600)
        account = create_account(api, name, discovery.name, discovery.project.location if discovery.project else "")
        credentials = make_credentials(directory, account.url)
        install_keys(api, account, directory / AUTHORIZED_KEYS_FILE, directory / "known_hosts")
        progress.note(f"installed append-only keys for {account.user}; revoke $STORAGE_BOX_TOKEN now")
    del credentials[directory / AUTHORIZED_KEYS_FILE]  # nothing is left for the user to upload
    return replace(discovery, vault=account.url), credentials


def _absolute(path: Path | None) -> Path | None:
    return None if path is None else path.expanduser().absolute()


def _absolute_str(path: str) -> str:
    return str(Path(path).expanduser().absolute())


def _validate_vault_url(url: str) -> None:
    from pydantic import ValidationError

    from drkit.common.config.sections import Secret, VaultConfig
    from drkit.common.errors import UsageError

    try:
        _ = VaultConfig(url=url or "/", passphrase=Secret(env="UNUSED"))
    except ValidationError as error:
        message = error.errors()[0]["msg"].removeprefix("Value error, ")
        raise UsageError(f"--vault: {message}") from None


def _print_discovery(discovery: DiscoveredCluster) -> None:
    lines = [f"kubeconfig: {discovery.kubeconfig}"] if discovery.kubeconfig else []
    for node in discovery.machines:
        role = "server" if node.is_server else "agent"
        lines.append(f"{role}: {node.name} at {node.address}{'' if node.trouble else ', SSH works'}")
    lines += [
        f"PostgreSQL: {cluster.name}: {', '.join(cluster.databases) or 'databases unknown'}"
        for cluster in discovery.postgres
    ]
    lines += [f"health URL: {probe.url}: {probe.said}" for probe in discovery.pages]
    if discovery.project is not None:
        lines.append(f"Hetzner: {discovery.project.server_type} in {discovery.project.location}")
    for line in lines:
        print(printable(line))
    for item in discovery.missing:
        print(printable(f"not found: {item.what}: {' '.join(item.why.split())}"))
        if item.hint:
            print(printable(f"    hint: {item.hint}"))


def _as_json(discovery: DiscoveredCluster, to: Path, created: list[Path]) -> dict[str, object]:
    from dataclasses import asdict

    document = asdict(discovery)
    for section in (document, document["login"]):
        section.update({key: str(value) for key, value in section.items() if isinstance(value, Path)})
    return {"written": str(to), "created": [str(path) for path in created], "found": document}
