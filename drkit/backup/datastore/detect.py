"""Inspection of a k3s server to find out which datastore it uses."""

from __future__ import annotations

import hashlib
from dataclasses import KW_ONLY, dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.cluster import k3s
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.common.redaction import register_secret

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.cluster.k3s import K3sSettings
    from drkit.cluster.nodes.node import Node


_TIMEOUT_SECONDS = 60.0
_MAX_FILE_BYTES = 1024 * 1024
_READ_FILES_SCRIPT = f"""
IFS=
for pattern; do for file in $pattern; do
    [ -f "$file" ] || continue
    size=$(wc -c <"$file") || exit 1
    if [ "$size" -gt {_MAX_FILE_BYTES} ]; then echo "$file is too large for a configuration" >&2; exit 1; fi
    printf '%s\\0%s\\0' "$file" "$((size))"
    head -c "$size" <"$file" || exit 1
done; done
"""
_EXISTS_SCRIPT = 'for path; do if [ -e "$path" ]; then echo yes; else echo no; fi; done; k3s --version'
_BOOTSTRAP_DIGITS = 12


class DatastoreType(StrEnum):
    """The supported datastores."""

    EMBEDDED_ETCD = "embedded-etcd"
    SQLITE = "sqlite"
    POSTGRESQL = "postgresql"
    EXTERNAL_ETCD = "external-etcd"


@dataclass(frozen=True)
class ServerInspection:
    """The k3s settings, version, cluster token and database files found on a server."""

    settings: K3sSettings
    _: KW_ONLY
    has_etcd: bool
    has_sqlite: bool
    version: str
    token: str = field(default="", repr=False)

    @property
    def bootstrap_key(self) -> str:
        """The datastore key of the cluster's bootstrap data; empty if there is no token."""
        return bootstrap_key_for(self.token or self.settings.token)


def bootstrap_key_for(token: str) -> str:
    """Return the datastore key of the bootstrap data for a short or secure token; empty for no token.

    k3s: pkg/cluster/encrypt.go, keyHash; pkg/cluster/storage.go, storageKey.
    """
    password = k3s.token_password(token)
    return f"/bootstrap/{hashlib.sha256(password.encode()).hexdigest()[:_BOOTSTRAP_DIGITS]}" if password else ""


def read_matching_files(node: Node, patterns: Sequence[str]) -> dict[str, bytes]:
    """Return the contents of the files that match the glob patterns, by path.

    Raises:
        SourceFailed: a file cannot be read.
    """
    rest = _run(node, ["sh", "-c", _READ_FILES_SCRIPT, "sh", *patterns])
    files = {}
    while rest:
        path, _, rest = rest.partition(b"\0")
        digits, _, rest = rest.partition(b"\0")
        size = int(digits) if digits.isdigit() else -1
        if not 0 <= size <= len(rest):
            raise SourceFailed(f"{node.name}: {path.decode(errors='replace')} changed while it was read", "try again")
        files[path.decode(errors="surrogateescape")] = rest[:size]
        rest = rest[size:]
    return files


def _run(node: Node, argv: Sequence[str]) -> bytes:
    try:
        result = node.run(argv, deadline=_TIMEOUT_SECONDS)
    except process.DeadlineExceeded as error:
        raise SourceFailed(f"{node.name}: {error}") from error
    if result.status != 0:
        raise SourceFailed(f"{node.name}: {process.tail(result.stderr)}", "check that the SSH user is root")
    return result.stdout


def read_k3s_settings(node: Node, unit: str = k3s.SERVER_UNIT) -> K3sSettings:
    """Return the effective k3s settings of a node.

    Raises:
        SourceFailed: a configuration file cannot be read or parsed.
    """
    files = read_matching_files(
        node, (*k3s.unit_paths(unit), *k3s.environment_paths(unit), k3s.CONFIG, k3s.drop_in_pattern(k3s.CONFIG))
    )
    try:
        if env_files := sorted(
            set(k3s.parse_service(files, unit).environment_files) - set(k3s.environment_paths(unit))
        ):
            files |= read_matching_files(node, env_files)
        settings = k3s.parse_settings(files, unit)
        if settings.config not in files:
            config_files = read_matching_files(node, (settings.config, k3s.drop_in_pattern(settings.config)))
            settings = k3s.parse_settings({**files, **config_files}, unit)
    except SourceFailed as error:
        raise SourceFailed(f"{node.name}: {error.message}") from error
    return settings


def inspect_server(node: Node) -> ServerInspection:
    """Read a server's k3s settings and token, and check which database files exist.

    Raises:
        SourceFailed: k3s is not installed, or its files cannot be read or parsed.
    """
    settings = read_k3s_settings(node)
    database = settings.database_directory
    argv = ["sh", "-c", _EXISTS_SCRIPT, "sh", f"{database}/etcd/member", f"{database}/state.db"]
    etcd, sqlite, version, *_ = [*_run(node, argv).decode(errors="replace").splitlines(), ""]
    token = (node.read(f"{settings.server_directory}/token") or b"").decode(errors="replace").strip()
    if token:
        register_secret(token)
        register_secret(k3s.token_password(token))
    # The line reads "k3s version v1.…".
    number = next((word for word in version.split() if word.startswith("v") and word[1:2].isdigit()), version)
    return ServerInspection(settings, has_etcd=etcd == "yes", has_sqlite=sqlite == "yes", version=number, token=token)


def detect_datastore(server: ServerInspection) -> DatastoreType:
    """Return the datastore type. As in k3s (pkg/cluster/managed.go), etcd on disk overrides all settings.

    Raises:
        SourceFailed: the datastore is missing or not supported.
    """
    settings = server.settings
    if server.has_etcd:
        return DatastoreType.EMBEDDED_ETCD
    scheme = urlsplit(settings.endpoint).scheme
    if scheme in {"postgres", "postgresql"}:
        return DatastoreType.POSTGRESQL
    if scheme in {"http", "https"}:
        return DatastoreType.EXTERNAL_ETCD
    if settings.endpoint:
        raise SourceFailed(
            f"the datastore {scheme or 'in datastore-endpoint'} is not supported",
            "drkit supports embedded etcd, SQLite, PostgreSQL and external etcd; back this one up with its own tools",
        )
    if settings.cluster_init or settings.server:
        raise SourceFailed(f"k3s is configured for etcd, but none was found in {settings.database_directory}")
    if not server.has_sqlite:
        raise SourceFailed(
            f"no datastore found in {settings.database_directory}", "list only k3s servers in cluster.servers"
        )
    return DatastoreType.SQLITE


def require_bootstrap_key(keys: tuple[str, ...], server: ServerInspection) -> None:
    """Raise ``SourceFailed`` unless a datastore copy has the bootstrap data for the server's token."""
    if server.bootstrap_key not in keys:
        raise SourceFailed(
            "the datastore has no bootstrap data for the server's token, so the backup could not be restored",
            f"compare {server.settings.server_directory}/token with the token that k3s runs with",
        )
