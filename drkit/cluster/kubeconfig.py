"""Load the API server's address and credentials from a kubeconfig or a pod's service account.

The format is https://kubernetes.io/docs/reference/config-api/kubeconfig.v1/. As in kubectl, paths are relative to the
file's directory, and inline data takes precedence over a file.
"""

from __future__ import annotations

import base64
import binascii
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from drkit.errors import ConfigurationError
from drkit.masking import register

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

_LARGEST_BYTES = 4 * 1024 * 1024
_LOOPBACK = ("127.0.0.1", "::1", "localhost")
_REFUSED = {
    "auth-provider": "auth-provider was removed from Kubernetes 1.26; expected exec, a token or a certificate",
    "username": "basic authentication was removed from Kubernetes 1.19; expected a token or a certificate",
}


@dataclass(frozen=True)
class Plugin:
    """A client-go credential plugin."""

    argv: tuple[str, ...]
    api_version: str
    environment: Mapping[str, str] = field(repr=False)
    hint: str = ""
    """The plugin's ``installHint``."""


@dataclass(frozen=True)
class Credentials:
    """The credentials of a kubeconfig user. All are optional; certificate and key are PEM."""

    certificate: bytes = b""
    key: bytes = field(default=b"", repr=False)
    token: str = field(default="", repr=False)
    token_file: Path | None = None
    plugin: Plugin | None = None


_OF_THIS_MACHINE = ("certificate-authority", "client-certificate", "client-key", "exec", "tokenFile")


@dataclass(frozen=True)
class Access:
    """The address and CA of an API server, and the credentials for it."""

    server: str
    """The URL, without a trailing slash."""
    authority: bytes
    """The CA in PEM. Empty selects the system trust store."""
    server_name: str
    """The name expected in the server's certificate. Empty means the URL's host."""
    credentials: Credentials


def read(path: Path, context: str = "") -> Access:
    """Load one context of a kubeconfig, by default the current one.

    Raises:
        ConfigurationError: the file is missing or invalid, or uses an unsupported feature.
    """
    return _access(path, _document(path, _read(path)), context)


def parse(path: Path, content: bytes, server: str) -> Access:
    """Parse a kubeconfig that was read from ``path`` on a node, and replace its URL with ``server``.

    Raises:
        ConfigurationError: the kubeconfig is invalid, or refers to a program or file. A compromised node could use such
            a reference to run code or read files on this machine.
    """
    document, config = _document(path, content), _Reader(path)
    entries = [*config.entries(document, "clusters"), *config.entries(document, "users")]
    inner = [part for entry in entries for part in entry.values() if isinstance(part, dict)]
    if forbidden := sorted({key for part in inner for key in _OF_THIS_MACHINE if part.get(key)}):
        raise ConfigurationError(
            f"{path} on the server: {', '.join(forbidden)}: expected inline credentials, as k3s writes them",
            "find out why the file was changed: it would run a program or read a file on this machine",
        )
    return replace(_access(path, document, ""), server=server)


def _access(path: Path, document: Mapping[str, Any], context: str) -> Access:
    config = _Reader(path)
    name = context or config.text(document, "current-context")
    if not name:
        raise ConfigurationError(
            f"{path}: current-context: missing", "select a context in this file: kubectl config use-context NAME"
        )
    entry = config.named(document, "contexts", "context", name)
    cluster = config.named(document, "clusters", "cluster", config.text(entry, "cluster"))
    user_name = config.text(entry, "user")
    user = config.named(document, "users", "user", user_name) if user_name else {}
    server = _server(path, config, cluster)
    return Access(
        server,
        config.data(cluster, "certificate-authority"),
        config.text(cluster, "tls-server-name"),
        _credentials(path, config, user),
    )


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(_LARGEST_BYTES + 1)
    except FileNotFoundError as error:
        raise ConfigurationError(
            f"cluster.kubeconfig: {path} not found", "copy /etc/rancher/k3s/k3s.yaml from a server, mode 0600"
        ) from error
    except OSError as error:
        raise ConfigurationError(f"cluster.kubeconfig: {path} cannot be read: {error.strerror}") from error


def _document(path: Path, raw: bytes) -> dict[str, Any]:
    from ruamel.yaml import YAML  # noqa: PLC0415 - slow import
    from ruamel.yaml.error import YAMLError  # noqa: PLC0415 - slow import

    from drkit import bounded_yaml  # noqa: PLC0415 - slow import

    if len(raw) > _LARGEST_BYTES:
        raise ConfigurationError(
            f"cluster.kubeconfig: {path}: larger than {_LARGEST_BYTES} bytes; expected a kubeconfig"
        )
    try:
        document = bounded_yaml.load(raw.decode(), YAML(typ="safe", pure=True))
    except (YAMLError, UnicodeDecodeError):
        # The parser's error may quote secrets.
        raise ConfigurationError(f"cluster.kubeconfig: {path}: expected YAML or JSON in UTF-8") from None
    if not isinstance(document, dict):
        raise ConfigurationError(f"cluster.kubeconfig: {path}: expected a kubeconfig (apiVersion: v1, kind: Config)")
    return document


def _server(path: Path, config: _Reader, cluster: Mapping[str, Any]) -> str:
    server = config.text(cluster, "server").rstrip("/")
    try:
        parts = urlsplit(server)
        _ = parts.port
    except ValueError as error:
        raise ConfigurationError(f"{path}: clusters: server: {server!r} is not a URL") from error
    if parts.scheme not in ("https", "http") or not parts.hostname:
        raise ConfigurationError(f"{path}: clusters: server: expected https://HOST:PORT, not {server!r}")
    if parts.scheme == "http" and parts.hostname not in _LOOPBACK:
        raise ConfigurationError(
            f"{path}: clusters: server: {server} is not encrypted; expected https, or http on loopback only"
        )
    if cluster.get("insecure-skip-tls-verify"):
        raise ConfigurationError(
            f"{path}: clusters: insecure-skip-tls-verify: drkit does not connect to unverified servers",
            "set certificate-authority instead (k3s: /var/lib/rancher/k3s/server/tls/server-ca.crt)",
        )
    if cluster.get("proxy-url"):
        raise ConfigurationError(f"{path}: clusters: proxy-url: not supported by this version")
    return server


def _credentials(path: Path, config: _Reader, user: Mapping[str, Any]) -> Credentials:
    for unsupported, reason in _REFUSED.items():
        if user.get(unsupported):
            raise ConfigurationError(f"{path}: users: {reason}")
    certificate, key = config.data(user, "client-certificate"), config.data(user, "client-key")
    if bool(certificate) != bool(key):
        raise ConfigurationError(f"{path}: users: client-certificate and client-key: one of them is missing")
    if key:
        register(key.decode(errors="replace"))
    # As in client-go, a token file takes precedence over an inline token, because the file is refreshed.
    token_file = config.text(user, "tokenFile")
    token = "" if token_file else register(config.text(user, "token"))
    plugin = config.mapping(user, "exec") if user.get("exec") else None
    return Credentials(
        certificate,
        key,
        token,
        path.parent / token_file if token_file else None,
        _plugin(path, config, plugin) if plugin is not None else None,
    )


def _plugin(path: Path, config: _Reader, plugin: Mapping[str, Any]) -> Plugin:
    command = config.text(plugin, "command")
    api_version = config.text(plugin, "apiVersion")
    if not command or not api_version.startswith("client.authentication.k8s.io/"):
        raise ConfigurationError(
            f"{path}: users: exec: expected command and apiVersion client.authentication.k8s.io/v1"
        )
    if plugin.get("interactiveMode") == "Always":
        raise ConfigurationError(f"{path}: users: exec: {command} is interactive, which is not supported")
    arguments = plugin.get("args") or []
    variables = plugin.get("env") or []
    if not isinstance(arguments, list) or not isinstance(variables, list):
        raise ConfigurationError(f"{path}: users: exec: expected lists under args and env")
    environment = {
        config.text(item, "name"): config.text(item, "value") for item in variables if isinstance(item, dict)
    }
    # A command with a slash is relative to the kubeconfig; a bare name is looked up on PATH.
    program = str(path.parent / command) if "/" in command else command
    hint = config.text(plugin, "installHint")
    return Plugin((program, *map(str, arguments)), api_version, environment, hint)


class _Reader:
    """Reads typed values from a kubeconfig document."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def text(self, mapping: Mapping[str, Any], key: str) -> str:
        value = mapping.get(key)
        if value is None:
            return ""
        if not isinstance(value, str):
            raise ConfigurationError(f"{self._path}: {key}: expected text")
        return value

    def mapping(self, mapping: Mapping[str, Any], key: str) -> Mapping[str, Any]:
        value = mapping.get(key)
        if not isinstance(value, dict):
            raise ConfigurationError(f"{self._path}: {key}: expected a mapping")
        return value

    def entries(self, document: Mapping[str, Any], section: str) -> list[Mapping[str, Any]]:
        value = document.get(section)
        return [entry for entry in value if isinstance(entry, dict)] if isinstance(value, list) else []

    def named(self, document: Mapping[str, Any], section: str, key: str, name: str) -> Mapping[str, Any]:
        for entry in self.entries(document, section):
            if entry.get("name") == name:
                return self.mapping(entry, key)
        raise ConfigurationError(
            f"{self._path}: {section}: no entry named {name!r}", "inspect this file with: kubectl config view"
        )

    def data(self, mapping: Mapping[str, Any], key: str) -> bytes:
        """Return the decoded ``KEY-data``, else the content of the file in ``KEY``, else empty bytes."""
        inline = self.text(mapping, f"{key}-data")
        if inline:
            try:
                return base64.b64decode(inline, validate=True)
            except (ValueError, binascii.Error):
                raise ConfigurationError(f"{self._path}: {key}-data: expected base64") from None
        name = self.text(mapping, key)
        if not name:
            return b""
        file = self._path.parent / name
        try:
            return file.read_bytes()
        except OSError as error:
            raise ConfigurationError(f"{self._path}: {key}: {file} cannot be read: {error.strerror}") from error
