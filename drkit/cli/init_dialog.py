"""The dialog of ``drkit init``: show what was found, ask for the rest, and offer the first backup."""

from __future__ import annotations

import os
import re
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import psycopg
import typer
from psycopg.conninfo import make_conninfo

from drkit.backup.backup_run import BackupRequest, backup
from drkit.cli.backup import print_backup
from drkit.cli.common import confirm_by_name, print_line, print_lines, print_notice, reporter, show_json
from drkit.cli.verify import verify
from drkit.cluster.k3s import KUBECONFIG
from drkit.cluster.sql.connection import Dsn, parse_dsn
from drkit.common.config.setup_names import find_name_owner
from drkit.common.errors import ConfigurationError, DrkitError, PreflightFailed, UsageError
from drkit.common.redaction import register_secret
from drkit.common.text_format import printable
from drkit.setup import config_file
from drkit.setup.discover import (
    AUTHORIZED_KEYS_FILE,
    DiscoveredCluster,
    InitOptions,
    discover_cluster,
)
from drkit.setup.write_setup import SetupRequest, SetupResult, parse_vault_location, write_setup
from drkit.vault.borg import require_creatable
from drkit.vault.site import open_site

_DSN_VARIABLE = "DATABASE_URL"
_NAME = re.compile(r"\w[\w.-]{0,62}")
_DSN_FORM = "postgresql://USER:PASSWORD@HOST:PORT/DATABASE"


@dataclass(frozen=True, kw_only=True)
class InitRequest:
    """The command line of ``drkit init``. Empty values are asked for on a terminal, and get defaults otherwise."""

    to: Path
    options: InitOptions
    database: str
    make_passphrase: bool
    force: bool
    as_json: bool
    no_input: bool

    @property
    def interactive(self) -> bool:
        return not (self.as_json or self.no_input) and sys.stdin.isatty() and sys.stdout.isatty()


def run_init(request: InitRequest) -> None:
    """Write the configuration and its credentials, and offer the first backup on a terminal."""
    if not request.force and request.to.exists():
        raise config_file.file_exists_error(request.to)
    options = replace(request.options, vault=parse_vault_location(request.options.vault))
    if request.database:
        discovery = DiscoveredCluster(name=options.name, vault=options.vault, database=request.database)
    else:
        discovery = discover_cluster(options)
    discovery, dsn = _choose_database(request, discovery)
    if request.interactive and not (discovery.database or discovery.machines):
        discovery = _ask_for_cluster(options) or discovery
    if not request.as_json:
        _print_discovery(discovery)  # after the question: a user without a cluster needs no hints about one
    discovery = _choose_name_and_vault(request, discovery)
    make_credentials = request.make_passphrase or request.interactive or bool(discovery.database)
    result = write_setup(
        SetupRequest(to=request.to, found=discovery, dsn=dsn, make_credentials=make_credentials, force=request.force)
    )
    if request.as_json:
        show_json(result)
    else:
        _finish(request, result)


def _choose_database(request: InitRequest, discovery: DiscoveredCluster) -> tuple[DiscoveredCluster, str]:
    """Return the setup and, if it is for one database without a cluster, a tested connection string."""
    if not discovery.database and not _wants_one_database(request, discovery):
        return discovery, ""
    text = os.environ.get(_DSN_VARIABLE, "").strip()
    while True:
        if not text and request.interactive:
            print_line("Leave the password out: drkit asks for it without showing it.")
            text = typer.prompt(f"Connection string ({_DSN_FORM.replace(':PASSWORD', '')})").strip()
        try:
            dsn, text = _test_connection(text, ask_password=request.interactive)
        except DrkitError as error:
            if not request.interactive:
                raise
            print_notice(error.message)
            text = ""
        else:
            reporter().note(f"connected to {dsn.display_name}")
            name = discovery.database or dsn.database or "postgres"
            return DiscoveredCluster(name=discovery.name, vault=discovery.vault, database=name), text


def _wants_one_database(request: InitRequest, discovery: DiscoveredCluster) -> bool:
    if not request.interactive or discovery.machines:
        return False
    # With a kubeconfig, the user probably has a cluster that cannot be reached.
    found = f"no nodes through {discovery.kubeconfig}" if discovery.kubeconfig else "no cluster"
    return typer.confirm(
        printable(f"Found {found}. Back up one PostgreSQL database?"), default=not discovery.kubeconfig
    )


def _ask_for_cluster(options: InitOptions) -> DiscoveredCluster | None:
    """Ask for a kubeconfig until one leads to nodes. Return None if the user continues without one."""
    question = "Path of the cluster's kubeconfig (empty to skip)"
    while answer := typer.prompt(question, default="", show_default=False).strip():
        path = Path(os.path.expanduser(answer))  # noqa: PTH111 - Path.expanduser raises for an unknown user
        if not os.path.isfile(path):  # noqa: PTH113 - Path.is_file raises in an unreadable directory
            print_notice(f"{path}: no such file; on a k3s server it is {KUBECONFIG}")
            continue
        discovery = discover_cluster(replace(options, kubeconfig=path))
        if discovery.machines:
            return discovery
        failed = [item for item in discovery.missing if item.subject.startswith(("kubeconfig", "nodes"))]
        reasons = "".join(f": {item.message}\n{item.hint}" for item in failed[:1])
        print_notice(f"found no nodes through {path}{reasons}".strip())
    return None


def _test_connection(text: str, *, ask_password: bool) -> tuple[Dsn, str]:
    """Return a connection string that works, parsed and as text. It includes a password that was asked for."""
    hint = f"export {_DSN_VARIABLE}={_DSN_FORM}"
    if not text:
        raise UsageError(f"--database needs a connection string in ${_DSN_VARIABLE}", hint)
    dsn = parse_dsn(text, "database")
    try:
        dsn.connect().close()
    except psycopg.Error as error:
        if ask_password and "no password supplied" in str(error):
            password = register_secret(typer.prompt("Password (not shown)", hide_input=True))
            return _test_connection(make_conninfo(text, password=password), ask_password=False)
        raise ConfigurationError(f"cannot connect to {dsn.display_name}: {error}", hint) from error
    return dsn, text


def _choose_name_and_vault(request: InitRequest, discovery: DiscoveredCluster) -> DiscoveredCluster:
    name, vault = discovery.name or discovery.database or "k3s", discovery.vault
    directory = str(request.to.with_name("backups").absolute())
    if not request.interactive:
        return discovery.replace(name=name, vault=vault or (directory if discovery.database else ""))
    if not discovery.name:
        name = _ask_for_name(name, request.to)
    while not vault:
        print_line("Backups go to a directory, or to ssh://USER@HOST:PORT/./DIR.")
        answer = typer.prompt("Store them in", default=directory)
        try:
            location = parse_vault_location(answer.strip())
            require_creatable(location)
        except (UsageError, PreflightFailed) as error:
            print_notice(f"{error.message}\n{error.hint}".strip())
        else:
            vault = location
    return discovery.replace(name=name, vault=vault)


def _ask_for_name(default: str, config: Path) -> str:
    name: str = typer.prompt("Name for these backups", default=default).strip()
    while True:
        if not _NAME.fullmatch(name):
            print_notice("expected a name such as production: up to 63 letters, digits, '.', '_' or '-'")
        elif owner := find_name_owner(name, besides=config):
            print_notice(f"{owner[0]} already uses the name {name} on this machine")
        else:
            return name
        name = typer.prompt("Another name").strip()


def _finish(request: InitRequest, result: SetupResult) -> None:
    discovery, credentials = result.found, [*result.created, *result.existing]
    print_lines(f"{'created' if path in result.created else 'kept'}: {path}" for path in credentials)
    print_lines([f"written: {request.to}"])
    if credentials:
        print_line("copy each *.passphrase file to a safe place: no backup opens without it")
    keys = request.to.with_name(AUTHORIZED_KEYS_FILE)
    if keys in credentials:
        print_lines([f"add the lines of {keys} to .ssh/authorized_keys on the vault's host"])
    if not discovery.database and not discovery.kubeconfig:
        print_line("for one PostgreSQL database instead: drkit init --force --database NAME")
    if keys in credentials or not credentials or not (discovery.database or discovery.machines):
        print_line("next: review the file, then run: drkit check")
    elif request.interactive and typer.confirm("Take the first backup now, and test a restore?", default=True):
        site = open_site(request.to, claim_name=True)
        with reporter() as progress:
            report = backup(site, BackupRequest(), confirm_by_name(site, ""), progress)
        print_backup(report, site.config.cluster.name)
        if report.has_failures:
            raise typer.Exit(3)
        verify(deep=True, config_file=request.to)
    else:
        print_line("next: drkit backup")


def _print_discovery(discovery: DiscoveredCluster) -> None:
    lines = [f"kubeconfig: {discovery.kubeconfig}"] if discovery.kubeconfig else []
    for node in discovery.machines:
        role = "server" if node.is_server else "agent"
        lines.append(f"{role}: {node.name} at {node.address}{'' if discovery.ssh_error(node) else ', SSH works'}")
    if discovery.machines and discovery.login.key:
        lines.append(f"SSH key: {discovery.login.key}")
    lines += [
        f"PostgreSQL: {cluster}: {', '.join(databases) or 'databases unknown'}"
        for cluster, databases in discovery.postgres.items()
    ]
    lines += [f"health URL: {probe.url}: {probe.message}" for probe in discovery.health_urls]
    if discovery.project is not None:
        lines.append(f"Hetzner: {discovery.project.server_type} in {discovery.project.location}")
    for item in discovery.missing:
        lines.append(f"not found: {item.subject}: {' '.join(item.message.split())}")
        if item.hint:
            lines.append(f"    hint: {item.hint}")
    print_lines(map(printable, lines))
