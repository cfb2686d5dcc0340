"""Render and write the commented ``drkit.yaml`` of a first ``drkit init``, and create the credentials that it names.

The file contains references to secrets, never their values. Unknown and guessed settings are commented out. Names from
the cluster and the provider are untrusted, and are escaped.

Each ``_…_section`` function yields the lines of one section. If ``discovery.database`` is set, the setup is for that
one PostgreSQL database, and everything about a cluster is left out.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from drkit.cluster.views.nodes import NodeView
from drkit.common import formats
from drkit.common.errors import ConfigurationError, UsageError
from drkit.common.text_format import printable, wrap_line
from drkit.config.job_sections import ScheduleConfig
from drkit.setup.discover import (
    PASSPHRASE_FILE,
    PLACEHOLDER_VAULT_URL,
    TOKEN_FILE,
    DiscoveredCluster,
)
from drkit.setup.hetzner_project import DiscoveredProject
from drkit.setup.node_logins import SshLogin
from drkit.setup.vault_keys import make_vault_keys, vault_login
from drkit.vault.points.archive_names import slug

SCHEMA_FILE = "drkit.schema.json"
OTHER_SETUP_HINT = "another setup needs a directory of its own: add --config NEW_DIR/drkit.yaml"

_MAX_NAME_LENGTH = 63
_WIDTH = 80
_COMMENT_COLUMN = 24
_TOKEN = f"{{file: {TOKEN_FILE}}}"

_PLAIN_SCALAR = re.compile(r"[A-Za-z/~][A-Za-z0-9._/-]*")
# YAML 1.1 or 1.2 reads these as booleans or null.
_YAML_KEYWORDS = frozenset({"y", "n", "yes", "no", "on", "off", "true", "false", "null", "~"})
_ESCAPES = {'"': '\\"', "\\": "\\\\"}
_ONE_BYTE = 0xFF
_TWO_BYTES = 0xFFFF
_SURROGATES = range(0xD800, 0xE000)

_CHANGE_VAULTS_NOTE = "CHANGE the addresses: a Storage Box's sub-account (USER@HOST:DIR), or a directory."
_CREDENTIALS_NOTE = "Each vault has its own credentials. The recovery key opens them all."
_AUTHORIZED_KEYS_NOTE = (
    "Add the lines of vault-keys.pub to .ssh/authorized_keys on the Storage Box. They restrict each key to"
    " one command. Do not use install-ssh-key: its block `---- BEGIN SSH2 PUBLIC KEY ----` lets the key"
    " delete all backups over SFTP on port 22. Enable snapshots there, because prune_key can delete backups."
)
_LOGIN_COMMENTS = {
    "key": "for this machine; append-only",
    "prune_key": "lets `drkit backups prune` free space",
    "space_key": "reads the fill level",
    "known_hosts": "host keys",
}

_RANDOM_BYTES = 32


def render_config(discovery: DiscoveredCluster) -> str:
    """Return the text of a valid ``drkit.yaml`` for the discovered cluster, or for a single database."""
    sections = [
        _header(discovery),
        _cluster_section(discovery),
        _vaults_section(discovery),
        _schedule_section(),
        _signing_section(),
        _databases_section(discovery),
    ]
    if not discovery.database:
        sections += [_volumes_section(), _health_section(), _drills_section(discovery)]
    sections += [_notify_section(), _targets_section(discovery)]

    paragraphs = ["\n".join(lines) for lines in sections]
    return "\n\n".join(paragraphs) + "\n"


def _line(text: str, comment: str) -> str:
    """Return a setting with its comment: beside it if both fit on one line, otherwise above it."""
    line = f"{text.ljust(_COMMENT_COLUMN)}  # {_one_line(comment)}"
    if len(line) <= _WIDTH:
        return line

    setting = text.removeprefix("# ")
    indent = len(setting) - len(setting.lstrip())
    return f"{yaml_comment(comment, indent)}\n{text}"


def _disabled(text: str, comment: str) -> str:
    """Return a setting that is commented out, for the user to enable."""
    return _line(f"# {text}", comment)


def _flow_list(names: Iterable[object]) -> str:
    return f"[{', '.join(map(yaml_scalar, names))}]"


def _header(discovery: DiscoveredCluster) -> Iterator[str]:
    yield f"# yaml-language-server: $schema={SCHEMA_FILE}"
    yield "# drkit configuration, from `drkit init`. Test it with `drkit setup check`."
    yield "# Refer to secrets as {file: PATH} (relative to this file, mode 0600),"
    yield "# {env: NAME} or {command: COMMAND}."

    if discovery.missing:
        yield "#"
        yield "# Not found:"
    for item in discovery.missing:
        hint = f" ({item.hint})" if item.hint else ""
        yield yaml_comment(f"- {item.subject}: {item.message}{hint}")

    yield f"format: {formats.SETTINGS.version}"


def _cluster_section(discovery: DiscoveredCluster) -> Iterator[str]:
    name = discovery.name[:_MAX_NAME_LENGTH] or "k3s"
    yield _line("cluster:", "the name of this setup" if discovery.database else "the cluster to back up")
    yield _line(f"  name: {yaml_scalar(name)}", "part of archive names: do not change it")
    if discovery.database:
        return

    if discovery.kubeconfig is not None:
        yield _line(f"  kubeconfig: {yaml_scalar(discovery.kubeconfig)}", "permissions: drkit/cluster/rbac*.yaml")
    else:
        yield _disabled("  kubeconfig: kubeconfig", "a file, or `ssh` to use a k3s server's admin account")
    if discovery.uid:
        yield _line(f"  uid: {yaml_scalar(discovery.uid)}", "drkit refuses any other cluster")

    yield _line(f"  ssh: {_format_login(discovery.login)}", "root, or a user with sudo")
    yield from _node_entries(discovery)

    comment = "Hetzner Cloud API token; read-only is enough"
    if discovery.project is not None:
        yield _line(f"  token: {_TOKEN}", comment)
    else:
        yield _disabled(f"  token: {_TOKEN}", comment)


def _node_entries(discovery: DiscoveredCluster) -> Iterator[str]:
    servers = [node for node in discovery.machines if node.is_server]
    if servers:
        yield _line("  servers:", "control plane nodes")
        for node in servers:
            yield _line(f"    - {_format_node(node, discovery)}", discovery.ssh_error(node) or "SSH works")
    else:
        yield _disabled("  servers: [{name: k3s-1, address: 192.0.2.1}]", "control plane nodes")

    agents = [node for node in discovery.machines if not node.is_server]
    if agents:
        reached_elsewhere = any(node.name in discovery.addresses for node in agents)
        entry = _line if reached_elsewhere else _disabled

        yield entry("  agents:", "only for workers that have another address than the API shows")
        for node in agents:
            yield entry(f"    - {_format_node(node, discovery)}", discovery.ssh_error(node) or "SSH works")


def _format_login(login: SshLogin) -> str:
    settings = {"user": login.user, "known_hosts": login.known_hosts}
    entries = [f"{key}: {yaml_scalar(value)}" for key, value in settings.items() if value]
    if login.port:
        entries.append(f"port: {login.port}")

    return "{" + ", ".join(entries) + "}"


def _format_node(node: NodeView, discovery: DiscoveredCluster) -> str:
    return f"{{name: {yaml_scalar(node.name)}, address: {yaml_scalar(discovery.address_of(node))}}}"


def _vaults_section(discovery: DiscoveredCluster) -> Iterator[str]:
    location = discovery.vault or PLACEHOLDER_VAULT_URL
    remote = location.startswith("ssh://")
    base = location.rstrip("/")

    yield _line("vaults:", "where backups are stored")
    if not discovery.vault:
        yield yaml_comment(_CHANGE_VAULTS_NOTE, indent=2)
    yield yaml_comment(_CREDENTIALS_NOTE, indent=2)
    if remote:
        yield yaml_comment(_AUTHORIZED_KEYS_NOTE, indent=2)

    settings = _vault_settings(base, "cluster")
    has_cluster = discovery.kubeconfig is not None or bool(discovery.machines)
    if has_cluster:
        yield from _vault_entry("cluster", "the cluster's state, nodes' files, objects", settings, remote=remote)
    elif not discovery.database:
        yield _disabled("  cluster:", "needed once you set cluster.kubeconfig")
        for setting in settings:
            yield f"#     {setting}"

    yield from _vault_entry("databases", "PostgreSQL", _vault_settings(base, "databases"), remote=remote)


def _vault_settings(base: str, name: str) -> dict[str, str]:
    """Return each setting of a vault with its comment."""
    settings = {
        f"url: {yaml_scalar(f'{base}/{name}')}": "a Borg repository; the first backup creates it",
        f"passphrase: {{file: {PASSPHRASE_FILE.format(vault=name)}}}": "decrypts the repository",
        "keep: {within: 3d, daily: 7, weekly: 4, monthly: 6}": "which backups `drkit backups prune` keeps",
    }

    if base.startswith("ssh://"):
        settings["ssh:"] = "restricted keys for this vault"
        settings |= {f"  {key}: {file}": _LOGIN_COMMENTS[key] for key, file in vault_login(name).items()}
    return settings


def _vault_entry(name: str, contents: str, settings: dict[str, str], *, remote: bool) -> Iterator[str]:
    yield _line(f"  {name}:", contents)
    yield from (_line(f"    {setting}", comment) for setting, comment in settings.items())

    if remote:
        yield _disabled("    remote_path: borg-1.4", "remote Borg program; a Storage Box has several")
        yield _disabled("    storage_box: {token: {file: storage-box.token}}", "read-only: shows the snapshot plan")


def _schedule_section() -> Iterator[str]:
    yield _line("schedule:", "cron expressions in UTC; see `drkit setup schedule show`")
    yield _line(f'  backup: "{ScheduleConfig().backup}"', 'for hourly backups: "0 * * * *"')


def _signing_section() -> Iterator[str]:
    yield _line("signing_key: {file: signing.key}", "signs the backups; the first one creates it")


def _databases_section(discovery: DiscoveredCluster) -> Iterator[str]:
    if discovery.postgres:
        yield "# All databases of all CloudNativePG clusters are backed up. Found so far:"
    for cluster, databases in discovery.postgres.items():
        description = f"{cluster}: {', '.join(databases)}" if databases else str(cluster)
        yield yaml_comment(f"- {description}")

    yield _line("databases:", "those outside the cluster; options for those inside")
    if discovery.database:
        entry = f"name: {yaml_scalar(discovery.database)}, dsn: {{file: {yaml_scalar(dsn_file(discovery.database))}}}"
        yield _line(f"  - {{{entry}}}", "the file has the connection string")

    yield _disabled("  - {name: billing, dsn: {env: BILLING_DSN}}", "any PostgreSQL by its connection string")
    if not discovery.database:
        yield _disabled("  - {cnpg: postgres/main-db, databases: [a, b]}", "only these databases of the cluster")


def dsn_file(database: str) -> str:
    """Return the name of the file with a database's connection string."""
    return f"{slug(database)}.dsn"


def _volumes_section() -> Iterator[str]:
    yield "# Every backup finds the volumes and databases. List only the exceptions."
    yield _disabled("skip_volumes: [monitoring/*]", "need no backup")
    yield _disabled("volumes: [{claim: wiki/pages, exclude: [cache]}]", "options for files")
    yield _disabled("command_sources: [{workload: wiki/db, preset: mariadb, user: backup}]", "options for dumps")


def _health_section() -> Iterator[str]:
    yield _line("health:", "for restores and drills; by default, the front pages")
    yield _disabled("  - {url: https://example.org/health}", "ideally one that also tests the database")


def _drills_section(discovery: DiscoveredCluster) -> Iterator[str]:
    yield _line("drills:", "fault injection with `drkit drill`")
    yield _line("  allow: []", "scenarios allowed on this cluster; see `drkit drill list`")

    project = discovery.project
    if project is None:
        yield _disabled("  provider: hetzner", "powers machines off and on; needs a token")
        yield _disabled(f"  token: {_TOKEN}", "needs Read & Write")
    else:
        yield _line("  provider: hetzner", "powers machines off and on")
        yield _line(f"  token: {_TOKEN}", "needs Read & Write")
        if project.balancer_address:
            yield _disabled(
                f"  address: {yaml_scalar(project.balancer_address)}", "send HTTP probes here, bypassing DNS"
            )

    yield _disabled("  watchdog: admin-host", "reverts faults on other machines; `local` for this machine")
    yield _disabled("  hours: 01:00-05:00 Europe/Berlin", "when drills may start")

    clusters = [str(cluster) for cluster in discovery.postgres]
    if len(clusters) == 1 and _is_namespaced_name(clusters[0]):
        yield _line(f"  database: {yaml_scalar(clusters[0])}", "where probes read and write")
    else:
        yield _disabled("  database: postgres/main-db", "where probes read and write, if there are several")


def _is_namespaced_name(name: str) -> bool:
    namespace, slash, cluster = name.partition("/")
    return bool(namespace and slash and cluster and "/" not in cluster)


def _notify_section() -> Iterator[str]:
    yield _disabled(
        "notify: {urls: [{env: NOTIFY_URL}]}", "failure notifications; test with `drkit status notify --test`"
    )


def _targets_section(discovery: DiscoveredCluster) -> Iterator[str]:
    """Yield the restore targets. Nodes have no addresses, because a restore replaces them."""
    servers = [node.name for node in discovery.machines if node.is_server]
    agents = [node.name for node in discovery.machines if not node.is_server]

    yield _line("targets:", "restore targets: clusters, or single databases")
    entry = f"{{name: {yaml_scalar(discovery.database or 'billing')}, dsn: {{env: SPARE_DSN}}}}"
    yield _disabled(f"  spare: {{databases: [{entry}]}}", "a new or empty database: `drkit restore --to spare`")
    if discovery.database:
        return

    if discovery.project is None or not servers:
        yield _disabled("  new-cluster:", "any name: `drkit restore --to new-cluster`")
        yield _disabled("    provider: ssh", "existing machines; `hetzner` creates them and needs a token")
        yield _disabled("    servers: [{name: k3s-1, address: 198.51.100.1}]", "control plane nodes")
        yield _disabled("    agents: []", "worker nodes")
        return

    yield _line("  new-cluster:", "any name: `drkit restore --to new-cluster`")
    yield from _hetzner_target(discovery.project, servers, agents)


def _hetzner_target(project: DiscoveredProject, servers: list[str], agents: list[str]) -> Iterator[str]:
    yield _line("    provider: hetzner", "creates machines, network, firewall and load balancer")
    yield _line(f"    token: {_TOKEN}", "needs Read & Write")

    yield yaml_comment("Without the next four, the new machines are like those in the backup.", indent=4)
    yield _disabled(f"    server_type: {yaml_scalar(project.server_type)}", "one type for all")
    yield _disabled(f"    location: {yaml_scalar(project.location)}", "one location for all")
    yield _disabled(f"    servers: {_flow_list(servers)}", "control plane nodes")
    yield _disabled(f"    agents: {_flow_list(agents)}", "worker nodes")

    if project.image:
        yield _line(f"    image: {yaml_scalar(project.image)}", "operating system; same as now")
    else:
        yield _disabled("    image: …", "operating system")

    comment = "reused if it exists, otherwise recreated"
    for key, name in (("load_balancer", project.load_balancer), ("network", project.network)):
        if name:
            yield _line(f"    {key}: {yaml_scalar(name)}", comment)
        else:
            yield _disabled(f"    {key}: …", comment)


def yaml_scalar(text: object) -> str:
    """Format a value as a YAML string, quoted if necessary. Lone surrogates are replaced."""
    plain = str(text)
    if _PLAIN_SCALAR.fullmatch(plain) and plain.lower() not in _YAML_KEYWORDS:
        return plain

    escaped = "".join(map(_escape, plain))
    return f'"{escaped}"'


def _escape(character: str) -> str:
    if character in _ESCAPES:
        return _ESCAPES[character]

    code = ord(character)
    if code in _SURROGATES:
        return "\N{REPLACEMENT CHARACTER}"
    if character.isprintable():
        return character

    if code <= _ONE_BYTE:
        return f"\\x{code:02x}"
    if code <= _TWO_BYTES:
        return f"\\u{code:04x}"
    return f"\\U{code:08x}"


def yaml_comment(text: str, indent: int = 0) -> str:
    """Format text as a YAML comment, wrapped to 80 columns."""
    prefix = " " * indent + "# "
    return "\n".join(prefix + line for line in wrap_line(_one_line(text), _WIDTH - len(prefix), 0))


def _one_line(text: str) -> str:
    return printable(" ".join(text.split()))


def write_config(path: Path, text: str) -> None:
    """Write a new configuration file atomically.

    Raises:
        UsageError: the file exists.
        ConfigurationError: the file cannot be written.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_text(text, encoding="utf-8")
            os.link(temporary, path)  # unlike a rename, this fails if the file exists
        except FileExistsError as error:
            raise UsageError(f"{path} already exists", OTHER_SETUP_HINT) from error
        finally:
            temporary.unlink(missing_ok=True)
    except OSError as error:
        raise ConfigurationError(f"{path}: cannot be written: {error.strerror}") from error


def make_credentials(directory: Path, url: str, vaults: Sequence[str]) -> dict[Path, bool]:
    """Create a passphrase for each vault below ``url`` and, for remote vaults, SSH keys and their authorized_keys.

    Returns:
        Each file, and whether it was created. Existing credentials are kept.
    """
    passphrases = [directory / PASSPHRASE_FILE.format(vault=vault) for vault in vaults]
    is_new = {path: make_passphrase(path) for path in passphrases}
    return is_new | make_vault_keys(directory, url, vaults)


def make_passphrase(path: Path) -> bool:
    """Create a file with a random passphrase and mode 0600. Return False if the file already exists.

    Raises:
        ConfigurationError: the file cannot be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return False
    except OSError as error:
        raise ConfigurationError(f"{path}: cannot be written: {error.strerror}") from error

    with os.fdopen(fd, "w", encoding="ascii") as file:
        file.write(secrets.token_urlsafe(_RANDOM_BYTES) + "\n")
        file.flush()
        os.fsync(file.fileno())
    return True
