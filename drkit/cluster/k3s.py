"""Parse the configuration of k3s on a node, and locate its files.

The command line overrides the configuration files, which override the environment. See
docs.k3s.io/installation/configuration and pkg/configfilearg/parser.go in k3s.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit import bounded_yaml
from drkit.errors import SourceFailed
from drkit.masking import register

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

BINARY = "/usr/local/bin/k3s"
DATA_DIRECTORY = "/var/lib/rancher/k3s"
CONFIG = "/etc/rancher/k3s/config.yaml"
KUBECONFIG = "/etc/rancher/k3s/k3s.yaml"
"""The admin kubeconfig, which every server writes."""
API_PORT = 6443
CLIENT_PORT = 6444
"""The default ``lb-server-port``: the loopback port of an agent's proxy to the API server."""
SERVER_UNIT, AGENT_UNIT = "k3s", "k3s-agent"


def units(name: str) -> tuple[str, ...]:
    """Return the paths of a service's units and drop-ins, in ascending precedence."""
    return (
        f"/usr/lib/systemd/system/{name}.service",
        f"/usr/local/lib/systemd/system/{name}.service",
        f"/etc/systemd/system/{name}.service",
        f"/etc/systemd/system/{name}.service.d/*.conf",
    )


def environments(name: str) -> tuple[str, ...]:
    """Return the default paths of a service's environment files."""
    return (
        f"/etc/default/{name}",
        f"/etc/sysconfig/{name}",
        f"/etc/systemd/system/{name}.service.env",
        f"/etc/rancher/k3s/{name}.env",
    )


SHORT = {"-d": "data-dir", "-s": "server", "-t": "token", "-c": "config"}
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
}
"""Setting names by environment variable."""
_NAMES = frozenset(
    {*VARIABLES.values(), "etcd-snapshot-dir", "https-listen-port", "supervisor-port", "bind-address"} - {"node-name"}
)
ENVIRONMENT_LINE = re.compile(r"\s*(?:export\s+)?([A-Za-z_][A-Za-z0-9_]*)=(.*)")


@dataclass(frozen=True)
class Settings:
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
    def moved(self) -> bool:
        return self.data_directory != DATA_DIRECTORY

    @property
    def server_directory(self) -> str:
        return f"{self.data_directory}/server"

    @property
    def database_directory(self) -> str:
        return f"{self.server_directory}/db"


def settings(files: Mapping[str, bytes], unit: str = SERVER_UNIT) -> Settings:
    """Return the effective settings of a service.

    Args:
        files: the contents of units, environment files and configuration files, by absolute path.

    Raises:
        SourceFailed: a file is invalid.
    """
    definition = service(files, unit)
    values = {VARIABLES[key]: value for key, value in definition.environment.items() if key in VARIABLES and value}
    flags = _options(definition.words)
    config = flags.get("config") or values.get("config") or CONFIG
    for path in (config, *parts(files, config)):
        values |= _configuration(path, files.get(path, b""))
    return _settings({**values, **flags}, config)


def parts_of(config: str) -> str:
    """Return the glob pattern for the drop-ins of a configuration file."""
    return f"{config}.d/*.[yY]*[lL]"


def parts(files: Mapping[str, bytes], config: str) -> list[str]:
    """Return the drop-ins of a configuration file, in ascending precedence."""
    candidates = (path for path in files if path.rpartition("/")[0] == f"{config}.d")
    return sorted(path for path in candidates if path.lower().endswith((".yaml", ".yml")))


@dataclass(frozen=True)
class Service:
    """The command line and environment with which systemd starts k3s. Both may contain secrets."""

    environment: dict[str, str] = field(repr=False)
    words: list[str] = field(repr=False)
    environment_files: tuple[str, ...] = ()
    programs: tuple[str, ...] = ()
    """The programs of all ``Exec…`` lines whose failure is not ignored."""


def service(files: Mapping[str, bytes], unit: str) -> Service:
    """Merge the units and environment files of a service.

    Raises:
        SourceFailed: a unit is invalid.
    """
    environment: dict[str, str] = {}
    argv: list[str] = []
    environment_files, programs = environments(unit), tuple[str, ...]()
    for path, text in _matching(files, units(unit)):
        fragment = _unit(path, text)
        environment |= fragment.environment
        argv = fragment.words or argv
        environment_files += tuple(name.replace("%N", unit) for name in fragment.environment_files)
        programs += fragment.programs
    for _, text in _matching(files, environment_files):
        environment |= _environment(text.decode(errors="replace"))
    return Service(environment, argv, environment_files, programs)


def _matching(files: Mapping[str, bytes], patterns: tuple[str, ...]) -> Iterator[tuple[str, bytes]]:
    """Yield the matching files, ordered by pattern and then by name."""
    for pattern in patterns:
        prefix, star, suffix = pattern.partition("*")
        for path in sorted(files):
            if path == pattern or (star and path.startswith(prefix) and path.endswith(suffix)):
                yield path, files[path]


def _unit(path: str, text: bytes) -> Service:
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
    programs = re.findall(r"(?m)^\s*Exec\w+=[+!]*(/\S+)", joined)
    return Service(environment, argv, tuple(environment_files), tuple(programs))


def _environment(text: str) -> dict[str, str]:
    variables = {}
    for line in text.splitlines():
        match = ENVIRONMENT_LINE.fullmatch(line)
        if match:
            value = match[2].strip()
            if len(value) > 1 and value[0] == value[-1] and value[0] in "'\"":
                value = value[1:-1]
            variables[match[1]] = value
    return variables


def _options(words: list[str]) -> dict[str, str]:
    flags: dict[str, str] = {}
    rest = iter(words)
    for word in rest:
        name, has_value, value = word.partition("=")
        name = SHORT.get(name) or (name[2:] if name.startswith("--") else "")
        if name in _SWITCHES:
            flags[name] = value if has_value else "true"
        elif name in _NAMES:
            flags[name] = value if has_value else next(rest, "")
    return flags


def document(path: str, text: bytes, loader: YAML) -> dict[str, Any]:
    """Parse a k3s configuration file.

    Raises:
        SourceFailed: the file is not a YAML mapping.
    """
    loader.allow_duplicate_keys = True
    try:
        content = bounded_yaml.load(text, loader)
    except YAMLError as error:
        raise SourceFailed(f"{path}: invalid YAML: {type(error).__name__}") from None
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise SourceFailed(f"{path}: expected keys and values")
    return content


def _configuration(path: str, text: bytes) -> dict[str, str]:
    return {
        str(key): str(value).lower() if isinstance(value, bool) else str(value)
        for key, value in document(path, text, YAML(typ="rt", pure=True)).items()
        if key in _NAMES and value is not None
    }


def _settings(chosen: Mapping[str, str], config: str) -> Settings:
    for secret in ("token", "datastore-endpoint"):
        if secret in chosen:
            register(chosen[secret])
    port = _port(chosen.get("https-listen-port", "")) or API_PORT
    return Settings(
        data_directory=chosen.get("data-dir", DATA_DIRECTORY).rstrip("/") or "/",
        config=config,
        endpoint=chosen.get("datastore-endpoint", ""),
        cafile=chosen.get("datastore-cafile", ""),
        certfile=chosen.get("datastore-certfile", ""),
        keyfile=chosen.get("datastore-keyfile", ""),
        cluster_init=chosen.get("cluster-init", "").lower() in {"true", "1", "t"},
        server=chosen.get("server", ""),
        token=chosen.get("token", ""),
        snapshot_directory=chosen.get("etcd-snapshot-dir", ""),
        bind_address=chosen.get("bind-address", ""),
        api_port=port,
        supervisor_port=_port(chosen.get("supervisor-port", "")) or port,
    )


def _port(text: str) -> int:
    return int(text) if text.isdecimal() else 0


def api_port(kubeconfig: bytes) -> int:
    """Return the port of the API according to a server's own kubeconfig."""
    match = re.search(rb"""server"?: *["']?https://[^\s"']+:(\d+)(?=[\s"'/,}]|$)""", kubeconfig)
    return int(match[1]) if match else API_PORT


def kept(found: Settings) -> tuple[str, ...]:
    """Return glob patterns for the k3s files needed to rebuild a node, without datastore and containers."""
    data, server = found.data_directory, found.server_directory
    services = [
        path
        for name in (SERVER_UNIT, AGENT_UNIT)
        for path in (
            *units(name)[:-1],
            f"/etc/systemd/system/{name}.service.d",
            *environments(name),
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
        found.config,
        parts_of(found.config),
        *services,
    )


def token_password(token: str) -> str:
    """Return the password of a token, which is bare or ``K10<hash>::<user>:<password>`` (docs.k3s.io/cli/token)."""
    token = token.strip()
    if token.startswith("K10") and "::" in token:
        return token.partition("::")[2].partition(":")[2]
    return token
