"""Inspection of a k3s server to find out which datastore it uses.

The *datastore* holds all Kubernetes objects: etcd, SQLite or PostgreSQL. Each type is backed up in its own way.

k3s also keeps its *bootstrap data* there: the cluster's CAs and keys, encrypted with the cluster's token and stored
under a hash of that token. A snapshot can be restored only with the matching token, so a backup checks for that key.
"""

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

# Prints "yes" or "no" for each path among its arguments, and then the version of k3s.
_EXISTS_SCRIPT = 'for path; do if [ -e "$path" ]; then echo yes; else echo no; fi; done; k3s --version'
_BOOTSTRAP_DIGITS = 12


@dataclass(frozen=True)
class K3sServerInspection:
    """The settings, version, cluster token and database files found on a k3s server."""

    settings: K3sSettings
    _: KW_ONLY
    has_etcd: bool
    """Whether the data directory of an embedded etcd member exists."""
    has_sqlite: bool
    version: str
    """Such as ``v1.34.4+k3s1``."""
    token: str = field(default="", repr=False)
    """The content of the file ``token`` in k3s's server directory; empty if the file is missing."""

    @property
    def bootstrap_key(self) -> str:
        """The datastore key of the cluster's bootstrap data; empty if there is no token."""
        return bootstrap_key_for(self.token or self.settings.token)


def bootstrap_key_for(token: str) -> str:
    """Return the datastore key of the bootstrap data for a token, bare or ``K10…``; empty for no token.

    Source: k3s, ``keyHash`` in pkg/cluster/encrypt.go and ``storageKey`` in pkg/cluster/storage.go.
    """
    password = k3s.token_password(token)
    if not password:
        return ""

    digest = hashlib.sha256(password.encode()).hexdigest()
    return f"/bootstrap/{digest[:_BOOTSTRAP_DIGITS]}"


def inspect_k3s_server(node: Node) -> K3sServerInspection:
    """Read a k3s server's settings and token, and check which database files exist.

    Raises:
        SourceFailed: k3s is not installed, or its files cannot be read or parsed.
    """
    settings = read_k3s_settings(node)

    directory = settings.database_directory
    argv = ["sh", "-c", _EXISTS_SCRIPT, "sh", f"{directory}/etcd/member", f"{directory}/state.db"]
    output = read_output(node, argv).decode(errors="replace")
    etcd_exists, sqlite_exists, *version_lines = output.splitlines()

    return K3sServerInspection(
        settings,
        has_etcd=etcd_exists == "yes",
        has_sqlite=sqlite_exists == "yes",
        version=_parse_version(version_lines[0]) if version_lines else "",
        token=_read_token(node, settings),
    )


def _parse_version(line: str) -> str:
    """Return the version in a line such as ``k3s version v1.34.4+k3s1 (…)``, or the line if it has none."""
    for word in line.split():
        if word.startswith("v") and word[1:2].isdigit():
            return word

    return line


def _read_token(node: Node, settings: K3sSettings) -> str:
    content = node.read(f"{settings.server_directory}/token") or b""
    token = content.decode(errors="replace").strip()

    if token:
        register_secret(token)
        register_secret(k3s.token_password(token))

    return token


def detect_datastore(server: K3sServerInspection) -> DatastoreType:
    """Return the datastore type. As in k3s (pkg/cluster/managed.go), etcd on disk overrides all settings.

    Raises:
        SourceFailed: the datastore is missing or not supported.
    """
    if server.has_etcd:
        return DatastoreType.EMBEDDED_ETCD

    settings = server.settings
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


def require_bootstrap_key(keys: tuple[str, ...], server: K3sServerInspection) -> None:
    """Raise ``SourceFailed`` unless a snapshot's ``keys`` include the bootstrap data for the k3s server's token."""
    if server.bootstrap_key not in keys:
        raise SourceFailed(
            "the datastore has no bootstrap data for the k3s server's token, so the backup could not be restored",
            f"compare {server.settings.server_directory}/token with the token that k3s runs with",
        )
