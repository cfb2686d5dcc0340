"""Inspection of a k3s server to find out which datastore it uses."""

from __future__ import annotations

import hashlib
from dataclasses import KW_ONLY, dataclass, field
from urllib.parse import urlsplit

from drkit.cluster import k3s
from drkit.cluster.k3s import DatastoreType, K3sSettings
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.k3s_settings import read_k3s_settings, read_output
from drkit.common.errors import SourceFailed
from drkit.common.redaction import register_secret

_EXISTS_SCRIPT = 'for path; do if [ -e "$path" ]; then echo yes; else echo no; fi; done; k3s --version'
_BOOTSTRAP_DIGITS = 12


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


def inspect_server(node: Node) -> ServerInspection:
    """Read a server's k3s settings and token, and check which database files exist.

    Raises:
        SourceFailed: k3s is not installed, or its files cannot be read or parsed.
    """
    settings = read_k3s_settings(node)
    database = settings.database_directory
    argv = ["sh", "-c", _EXISTS_SCRIPT, "sh", f"{database}/etcd/member", f"{database}/state.db"]
    etcd, sqlite, version, *_ = [*read_output(node, argv).decode(errors="replace").splitlines(), ""]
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
