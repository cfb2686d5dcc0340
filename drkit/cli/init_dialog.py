"""The dialog of ``drkit init``: show what was found, ask for the rest, and end with the status."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import psycopg
import typer
from psycopg.conninfo import make_conninfo

from drkit.cli.common import print_line, print_lines, print_notice, reporter, show_json
from drkit.cluster.k3s import KUBECONFIG
from drkit.cluster.sql.connection import Dsn, parse_dsn
from drkit.common.config_location import config_candidates, find_config, user_config_directory
from drkit.common.errors import ConfigurationError, DrkitError, PreflightFailed, UsageError
from drkit.common.findings import Finding, Severity
from drkit.common.redaction import register_secret
from drkit.common.text_format import printable, printable_message
from drkit.config.loader import load_config
from drkit.config.sections import DsnDatabase
from drkit.config.setup_names import find_name_owner
from drkit.service.monitor.deliveries import backup_switches
from drkit.service.status.report import render_status_text
from drkit.service.status.run import read_status
from drkit.setup import config_file
from drkit.setup.chart.values import enable_chart
from drkit.setup.checks.hetzner import probe_token
from drkit.setup.complete_config import SetupChoices, check_notify_url, check_ping_url, check_token, relocate_vaults
from drkit.setup.discover import (
    PLACEHOLDER_VAULT_URL,
    READ_TOKEN_VARIABLE,
    TOKEN_VARIABLE,
    DiscoveredCluster,
    InitOptions,
    discover_cluster,
)
from drkit.setup.lock import lock_setup
from drkit.setup.protect import SOURCES, complete_config, protect
from drkit.setup.vault_access import connect_vaults
from drkit.setup.write_files import SetupRequest, SetupResult, parse_vault_location, update_schema, write_setup
from drkit.vault.borg import require_creatable
from drkit.vault.site import open_site, read_own_config

_DSN_VARIABLE = "DATABASE_URL"
_NAME = re.compile(r"\w[\w.-]{0,62}")
_DSN_FORM = "postgresql://USER:PASSWORD@HOST:PORT/DATABASE"


@dataclass(frozen=True, kw_only=True)
class InitRequest:
    """The command line of ``drkit init``. Empty values are asked for on a terminal, and get defaults otherwise."""

    to: Path
    options: InitOptions
    database: str
    choices: SetupChoices = field(default_factory=SetupChoices)
    host_key: str = ""
    upload_keys: bool = False
    kubernetes: bool = False
    config_only: bool = False
    force: bool
    as_json: bool
    no_input: bool

    @property
    def interactive(self) -> bool:
        return not (self.as_json or self.no_input) and sys.stdin.isatty() and sys.stdout.isatty()

    def ask(self, question: str, *, default: bool = True) -> bool:
        return typer.confirm(printable(question), default=default) if self.interactive else default


def default_config() -> Path:
    """Return the configuration that other commands use, or where they would find a new one from any directory."""
    return find_config(None) if any(map(Path.is_file, config_candidates())) else user_config_directory() / "drkit.yaml"


def run_init(request: InitRequest) -> None:
    """Create or complete a setup, and show its status. Exit with 3 if a part has failed."""
    with lock_setup(request.to, "drkit init", reporter()):
        _set_up(request)


def _set_up(request: InitRequest) -> None:
    file = request.to.resolve()
    location = parse_vault_location(request.options.vault)
    request = replace(request, options=replace(request.options, vault=location))
    document: dict[str, object] = {}
    if request.force or not request.to.exists():
        result = _create_setup(request)
        document = dict(result)
        if next_step := _find_next_step(request, result.found):
            if request.as_json:
                show_json(result)
            else:
                print_line(f"next: {next_step}")
            return
    else:
        _require_same_setup(request)
        update_schema(request.to)
        for message in relocate_vaults(file, location) if location else ():
            reporter().note(message)
    if request.kubernetes:
        enable_chart(file)
    steps = _show_steps(request, complete_config(file, _read_choices(request), request.ask))
    connect_vaults(file, request.host_key, partial(request.ask, default=False), upload=request.upload_keys)
    has_new_sources = any(step.subject == SOURCES for step in steps)
    with reporter() as progress:
        done = list(protect(file, progress, has_new_sources=has_new_sources, may_ask=request.interactive))
    steps += _show_steps(request, done)
    status, _ = read_status(open_site(file), reporter())
    if request.as_json:
        show_json(document | {"steps": steps, "status": status})
    else:
        print_lines(["", *render_status_text(status, brief=True)])
    if any(step.is_failure for step in steps):
        raise typer.Exit(3)


def _create_setup(request: InitRequest) -> SetupResult:
    options = request.options
    if request.database:
        discovery = DiscoveredCluster(name=options.name, vault=options.vault, database=request.database)
    else:
        discovery = discover_cluster(options)
    discovery, dsn = _choose_database(request, discovery)
    if request.interactive and not (discovery.database or discovery.machines):
        discovery = _ask_for_cluster(options) or discovery
    if request.interactive and not request.config_only:  # the question for the token follows
        discovery = discovery.replace(
            missing=tuple(item for item in discovery.missing if TOKEN_VARIABLE not in item.hint)
        )
    if not request.as_json:
        _print_discovery(discovery)  # after the question: a user without a cluster needs no hints about one
    discovery = _choose_name_and_vault(request, discovery)
    token = options.environment.get(TOKEN_VARIABLE, "")
    if discovery.project:
        probe_token(token, TOKEN_VARIABLE, needs_write=True)
    result = write_setup(SetupRequest(to=request.to, found=discovery, dsn=dsn, token=token, force=request.force))
    if not request.as_json:
        print_line(
            f"written: {request.to}, and beside it: {', '.join(path.name for path in result.created) or 'no new key'}"
        )
    return result


def _find_next_step(request: InitRequest, found: DiscoveredCluster) -> str:
    """Return what the user has to do before a new setup can take a backup."""
    init = "drkit init --kubernetes" if request.kubernetes else "drkit init"
    if not (found.database or found.machines):
        return f"{init} --force --kubeconfig FILE (or --database NAME, for one PostgreSQL database)"
    if not found.vault:
        return f"{init} --vault ssh://USER@HOST:PORT/./DIR"
    return f"review the file, then run: {init}" if request.config_only else ""


def _require_same_setup(request: InitRequest) -> None:
    """Refuse options that describe another setup, and a file that is only a template."""
    config = read_own_config(request.to)[0]
    options = request.options
    databases = [entry.name for entry in config.databases if isinstance(entry, DsnDatabase)]
    given = (
        (options.name, config.cluster.name),
        (options.kubeconfig and options.kubeconfig.absolute(), config.cluster.kubeconfig),
        (options.login.key, config.cluster.ssh.key or options.login.key),
        (options.login.known_hosts, config.cluster.ssh.known_hosts),
        (options.login.port, config.cluster.ssh.port),
    )
    differs = any(new and new != old for new, old in given) or request.database not in {"", *databases}
    if differs or request.config_only or not (config.cluster.is_configured or databases):
        raise config_file.file_exists_error(request.to)
    if not options.vault and any(vault.url.startswith(PLACEHOLDER_VAULT_URL) for vault in config.vaults.values()):
        raise UsageError(f"{request.to} has no place for backups yet", "add --vault ssh://USER@HOST:PORT/./DIR")


def _read_choices(request: InitRequest) -> SetupChoices:
    """Take each secret from its variable, or ask for it if the configuration has none."""
    config = load_config(request.to)
    needs_target = config.cluster.is_configured and not (config.rebuild_targets or request.choices.spares)

    token = _read_secret(
        request,
        TOKEN_VARIABLE,
        "A rebuild at Hetzner needs a Read & Write token.",
        partial(check_token, config),
        needed=needs_target,
    )
    notify_url = _read_secret(
        request,
        "NOTIFY_URL",
        "Failures go to an Apprise URL, such as ntfys://ntfy.sh/TOPIC.",
        check_notify_url,
        needed=not config.notify.urls,
    )
    ping_url = _read_secret(
        request,
        "PING_URL",
        "A service such as healthchecks.io tells you if backups stop.",
        check_ping_url,
        needed=not backup_switches(config),
    )
    read_token = request.options.environment.get(READ_TOKEN_VARIABLE, "").strip()
    return replace(request.choices, token=token, read_token=read_token, notify_url=notify_url, ping_url=ping_url)


def _read_secret(
    request: InitRequest, variable: str, purpose: str, check: Callable[[str], None], *, needed: bool
) -> str:
    """Return the variable's value. On a terminal, ask until ``check`` accepts the value or the user skips it."""
    value = request.options.environment.get(variable, "").strip()
    if not (needed and request.interactive):
        return value

    if not value:
        print_line(purpose)
        value = _ask_for_secret(variable)

    while value:
        try:
            check(value)
        except DrkitError as error:
            print_notice(f"{error.message}\n{error.hint}".strip())
            value = _ask_for_secret(variable)
        else:
            break
    return value


def _ask_for_secret(variable: str) -> str:
    answer: str = typer.prompt(
        f"{variable} (not shown; empty to skip)", default="", show_default=False, hide_input=True
    )
    return answer.strip()


def _show_steps(request: InitRequest, steps: Iterable[Finding]) -> list[Finding]:
    shown = []
    for step in steps:
        shown.append(step)
        if not request.as_json:
            label = "" if step.severity is Severity.OK else f"{step.severity}: {step.subject}: "
            print_lines(
                map(printable_message, [label + step.message, *([f"    hint: {step.hint}"] if step.hint else [])])
            )
    return shown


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
    name = discovery.name or discovery.database or "k3s"
    vault = discovery.vault
    directory = str(request.to.with_name("backups").absolute())
    if not request.interactive:
        return discovery.replace(name=name, vault=vault or (directory if discovery.database else ""))
    if not discovery.name:
        name = _ask_for_name(name, request.to)
    while not vault:
        print_line(f"Backups go to {'' if request.kubernetes else 'a directory, or to '}ssh://USER@HOST:PORT/./DIR.")
        answer = typer.prompt("Store them in", default=None if request.kubernetes else directory)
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
