"""Parse the configuration of k3s on a node, and locate its files.

The command line overrides the configuration files, which override the environment. See
docs.k3s.io/installation/configuration and pkg/configfilearg/parser.go in k3s.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import lru_cache
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.cluster.kube import fields
from drkit.common import safe_yaml
from drkit.common.errors import SourceFailed
from drkit.common.redaction import register_secret

BINARY = "/usr/local/bin/k3s"
DATA_DIRECTORY = "/var/lib/rancher/k3s"
CONFIG = "/etc/rancher/k3s/config.yaml"
KUBECONFIG = "/etc/rancher/k3s/k3s.yaml"
"""The admin kubeconfig, which every server writes."""
API_PORT = 6443
CLIENT_PORT = 6444
"""The default ``lb-server-port``: the loopback port of an agent's proxy to the API server."""
SERVER_UNIT = "k3s"
AGENT_UNIT = "k3s-agent"
HEARTBEAT_DROP_IN = "agent/etc/kubelet.conf.d/zz-drkit-failover.conf"
"""In the data directory of each node after ``drkit harden --failover``. It sorts after the user's drop-ins."""
WIREGUARD_PATTERN = "/etc/wireguard/*.conf"
PACKAGED_CHART = r"static/charts/(traefik|traefik-crd|gateway-api-crd)-v?\d"
"""A regular expression for the charts that k3s ships. It also serves the user's charts from ``server/static``."""


def unit_paths(name: str) -> tuple[str, ...]:
    """Return the paths of a service's units and drop-ins, in ascending precedence."""
    return (
        f"/usr/lib/systemd/system/{name}.service",
        f"/usr/local/lib/systemd/system/{name}.service",
        f"/etc/systemd/system/{name}.service",
        f"/etc/systemd/system/{name}.service.d/*.conf",
    )


def environment_paths(name: str) -> tuple[str, ...]:
    """Return the default paths of a service's environment files."""
    return (
        f"/etc/default/{name}",
        f"/etc/sysconfig/{name}",
        f"/etc/systemd/system/{name}.service.env",
        f"/etc/rancher/k3s/{name}.env",
    )


SHORT_FLAGS = {"-d": "data-dir", "-s": "server", "-t": "token", "-c": "config"}
_SWITCHES = frozenset({"cluster-init"})
VARIABLES = {
    "K3S_DATA_DIR": "data-dir",
    "K3S_URL": "server",
    "K3S_TOKEN": "token",
    "K3S_TOKEN_FILE": "token-file",
    "K3S_AGENT_TOKEN": "agent-token",
    "K3S_AGENT_TOKEN_FILE": "agent-token-file",
    "K3S_CLUSTER_INIT": "cluster-init",
    "K3S_CONFIG_FILE": "config",
    "K3S_DATASTORE_ENDPOINT": "datastore-endpoint",
    "K3S_DATASTORE_CAFILE": "datastore-cafile",
    "K3S_DATASTORE_CERTFILE": "datastore-certfile",
    "K3S_DATASTORE_KEYFILE": "datastore-keyfile",
    "K3S_NODE_NAME": "node-name",
    "K3S_VPN_AUTH": "vpn-auth",
    "K3S_VPN_AUTH_FILE": "vpn-auth-file",
}
"""Setting names by environment variable."""
_KNOWN_SETTINGS = frozenset(
    {*VARIABLES.values(), "etcd-snapshot-dir", "https-listen-port", "supervisor-port", "bind-address"} - {"node-name"}
)
ENVIRONMENT_LINE = re.compile(r"\s*(?:export\s+)?([A-Za-z_][A-Za-z0-9_]*)=(.*)")


@dataclass(frozen=True, kw_only=True)
class K3sSettings:
    """The k3s settings that concern the datastore. Paths are absolute, or empty if not configured."""

    data_directory: str = DATA_DIRECTORY
    config: str = CONFIG
    endpoint: str = field(default="", repr=False)
    cafile: str = ""
    certfile: str = ""
    keyfile: str = ""
    cluster_init: bool = False
    server: str = ""
    token: str = field(default="", repr=False)
    snapshot_directory: str = ""
    bind_address: str = ""
    api_port: int = API_PORT
    supervisor_port: int = API_PORT
    """Where nodes join and ``k3s etcd-snapshot`` connects; the API's port unless it is configured."""

    @property
    def has_custom_data_directory(self) -> bool:
        return self.data_directory != DATA_DIRECTORY

    @property
    def server_directory(self) -> str:
        return f"{self.data_directory}/server"

    @property
    def database_directory(self) -> str:
        return f"{self.server_directory}/db"


def parse_settings(files: Mapping[str, bytes], unit: str = SERVER_UNIT) -> K3sSettings:
    """Return the effective settings of a service.

    Args:
        files: the contents of units, environment files and configuration files, by absolute path.

    Raises:
        SourceFailed: a file is invalid.
    """
    definition = parse_service(files, unit)
    values = {VARIABLES[key]: value for key, value in definition.environment.items() if key in VARIABLES and value}
    flags = _parse_flags(definition.argv)
    config = flags.get("config") or values.get("config") or CONFIG
    for path in (config, *find_drop_ins(files, config)):
        values |= _settings_in_file(path, files.get(path, b""))
    return _build_settings({**values, **flags}, config)


def drop_in_pattern(config: str) -> str:
    """Return the glob pattern for the drop-ins of a configuration file."""
    return f"{config}.d/*.[yY]*[lL]"


def find_drop_ins(files: Mapping[str, bytes], config: str) -> list[str]:
    """Return the drop-ins of a configuration file, in ascending precedence."""
    candidates = (path for path in files if path.rpartition("/")[0] == f"{config}.d")
    return sorted(path for path in candidates if path.lower().endswith((".yaml", ".yml")))


@dataclass(frozen=True)
class K3sService:
    """The command line and environment with which systemd starts k3s. Both may contain secrets."""

    environment: dict[str, str] = field(repr=False)
    argv: list[str] = field(repr=False)
    environment_files: tuple[str, ...] = ()
    directives: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    """The key and value of every line."""


def parse_service(files: Mapping[str, bytes], unit: str) -> K3sService:
    """Merge the units and environment files of a service.

    Raises:
        SourceFailed: a unit is invalid.
    """
    environment: dict[str, str] = {}
    argv: list[str] = []
    environment_files = environment_paths(unit)
    directives = tuple[tuple[str, str], ...]()
    for path, text in _matching_files(files, unit_paths(unit)):
        fragment = _parse_unit(path, text)
        environment |= fragment.environment
        argv = fragment.argv or argv
        environment_files += tuple(name.replace("%N", unit) for name in fragment.environment_files)
        directives += fragment.directives
    for _, text in _matching_files(files, environment_files):
        environment |= _parse_environment(text.decode(errors="replace"))
    return K3sService(environment, argv, environment_files, directives)


def _matching_files(files: Mapping[str, bytes], patterns: tuple[str, ...]) -> Iterator[tuple[str, bytes]]:
    """Yield the matching files, ordered by pattern and then by name."""
    for pattern in patterns:
        prefix, star, suffix = pattern.partition("*")
        for path in sorted(files):
            if path == pattern or (star and path.startswith(prefix) and path.endswith(suffix)):
                yield path, files[path]


def _parse_unit(path: str, text: bytes) -> K3sService:
    """Parse a unit according to systemd.service(5) and systemd.exec(5)."""
    environment: dict[str, str] = {}
    argv: list[str] = []
    joined = re.sub(r"\\\n", " ", text.decode(errors="replace"))
    for line in joined.splitlines():
        key, _, value = line.strip().partition("=")
        try:
            if key == "Environment":
                environment |= dict(word.split("=", 1) for word in shlex.split(value) if "=" in word)
            elif key == "ExecStart":
                argv = shlex.split(value)
        except ValueError as error:
            raise SourceFailed(f"{path}: {key} cannot be split into words: {error}") from error
    environment_files = re.findall(r"(?m)^\s*EnvironmentFile=-?(/\S+)", joined)
    directives = re.findall(r"(?m)^\s*(\w+)=[ \t]*(.*)", joined)
    return K3sService(environment, argv, tuple(environment_files), tuple(directives))


def _parse_environment(text: str) -> dict[str, str]:
    variables = {}
    for line in text.splitlines():
        match = ENVIRONMENT_LINE.fullmatch(line)
        if match:
            value = match[2].strip()
            if len(value) > 1 and value[0] == value[-1] and value[0] in "'\"":
                value = value[1:-1]
            variables[match[1]] = value
    return variables


def _parse_flags(argv: list[str]) -> dict[str, str]:
    flags: dict[str, str] = {}
    rest = iter(argv)
    for word in rest:
        name, has_value, value = word.partition("=")
        name = SHORT_FLAGS.get(name) or (name[2:] if name.startswith("--") else "")
        if name in _SWITCHES:
            flags[name] = value if has_value else "true"
        elif name in _KNOWN_SETTINGS:
            flags[name] = value if has_value else next(rest, "")
    return flags


def load_config_file(path: str, text: bytes, loader: YAML) -> dict[str, Any]:
    """Parse a k3s configuration file.

    Raises:
        SourceFailed: the file is not a YAML mapping.
    """
    loader.allow_duplicate_keys = True
    try:
        content = safe_yaml.load(text, loader)
    except YAMLError as error:
        raise SourceFailed(f"{path}: invalid YAML: {type(error).__name__}") from None
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise SourceFailed(f"{path}: expected keys and values")
    return content


@lru_cache(maxsize=32)
def read_config_file(path: str, text: bytes) -> Mapping[str, Any]:
    """Like ``load_config_file``, but cached: following references parses each file about twenty times."""
    return load_config_file(path, text, YAML(typ="rt", pure=True))


def _settings_in_file(path: str, text: bytes) -> dict[str, str]:
    return {
        str(key): str(value).lower() if isinstance(value, bool) else str(value)
        for key, value in read_config_file(path, text).items()
        if key in _KNOWN_SETTINGS and value is not None
    }


def _build_settings(values: Mapping[str, str], config: str) -> K3sSettings:
    for secret in ("token", "datastore-endpoint"):
        if secret in values:
            register_secret(values[secret])
    port = _parse_port(values.get("https-listen-port", "")) or API_PORT
    return K3sSettings(
        data_directory=values.get("data-dir", DATA_DIRECTORY).rstrip("/") or "/",
        config=config,
        endpoint=values.get("datastore-endpoint", ""),
        cafile=values.get("datastore-cafile", ""),
        certfile=values.get("datastore-certfile", ""),
        keyfile=values.get("datastore-keyfile", ""),
        cluster_init=values.get("cluster-init", "").lower() in {"true", "1", "t"},
        server=values.get("server", ""),
        token=values.get("token", ""),
        snapshot_directory=values.get("etcd-snapshot-dir", ""),
        bind_address=values.get("bind-address", ""),
        api_port=port,
        supervisor_port=_parse_port(values.get("supervisor-port", "")) or port,
    )


def _parse_port(text: str) -> int:
    return int(text) if re.fullmatch(r"[0-9]{1,5}", text) and int(text) < 2**16 else 0


def api_port(kubeconfig: bytes) -> int:
    """Return the port of the API according to a server's own kubeconfig."""
    match = re.search(rb"""server"?: *["']?https://[^\s"']+:(\d+)(?=[\s"'/,}]|$)""", kubeconfig)
    return int(match[1]) if match else API_PORT


def port_argument(args: Iterable[str], flag: str) -> int:
    """Return the port that the last use of a flag sets, or 0."""
    values = list(fields.flag_values(args, flag))
    return _parse_port(values[-1]) if values else 0


def backup_patterns(node_settings: K3sSettings) -> tuple[str, ...]:
    """Return glob patterns for the k3s files needed to rebuild a node, without datastore and containers."""
    data = node_settings.data_directory
    server = node_settings.server_directory
    services = [
        path
        for name in (SERVER_UNIT, AGENT_UNIT)
        for path in (
            *unit_paths(name)[:-1],
            f"/etc/systemd/system/{name}.service.d",
            *environment_paths(name),
            f"/etc/init.d/{name}",
        )
    ]
    return (
        *(f"{server}/{name}" for name in ("token", "node-token", "agent-token", "cred", "tls", "manifests")),
        f"{data}/agent/etc/containerd/*.tmpl",
        f"{data}/agent/pod-manifests",
        "/etc/rancher/k3s/config.yaml*",
        "/etc/rancher/k3s/registries.yaml",
        "/etc/rancher/node",
        WIREGUARD_PATTERN,
        node_settings.config,
        drop_in_pattern(node_settings.config),
        *services,
    )


def token_password(token: str) -> str:
    """Return the password of a token, which is bare or ``K10<hash>::<user>:<password>`` (docs.k3s.io/cli/token)."""
    token = token.strip()
    if token.startswith("K10") and "::" in token:
        return token.partition("::")[2].partition(":")[2]
    return token


class DatastoreType(StrEnum):
    """The supported datastores."""

    EMBEDDED_ETCD = "embedded-etcd"
    SQLITE = "sqlite"
    POSTGRESQL = "postgresql"
    EXTERNAL_ETCD = "external-etcd"


def is_compatible(installed: str, original: str) -> bool:
    """Return whether ``installed`` can use a datastore of ``original``: same or newer patch, or next minor.

    Kubernetes, "Version Skew Policy": a control plane is upgraded one minor version at a time, and never downgraded.
    """
    new = fields.parse_version(installed)
    old = fields.parse_version(original)
    if new is None or old is None:
        return installed == original
    (major, minor, patch) = new
    (old_major, old_minor, old_patch) = old
    return major == old_major and (minor == old_minor + 1 or (minor == old_minor and patch >= old_patch))
