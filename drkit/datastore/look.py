"""Inspection of a k3s server to find out which datastore it uses."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit import process
from drkit.cluster import k3s
from drkit.errors import SourceFailed
from drkit.masking import register

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.cluster.k3s import Settings
    from drkit.cluster.node import Node

_SECONDS = 60.0
_LARGEST_BYTES = 1024 * 1024
_COLLECT = f"""
IFS=
for pattern; do for file in $pattern; do
    [ -f "$file" ] || continue
    size=$(wc -c <"$file") || exit 1
    if [ "$size" -gt {_LARGEST_BYTES} ]; then echo "$file is too large for a configuration" >&2; exit 1; fi
    printf '%s\\0%s\\0' "$file" "$((size))"
    head -c "$size" <"$file" || exit 1
done; done
"""
_THERE = 'for path; do if [ -e "$path" ]; then echo yes; else echo no; fi; done; k3s --version'
_BOOTSTRAP_DIGITS = 12


class Kind(StrEnum):
    """The supported datastores."""

    EMBEDDED_ETCD = "embedded-etcd"
    SQLITE = "sqlite"
    POSTGRESQL = "postgresql"
    EXTERNAL_ETCD = "external-etcd"


@dataclass(frozen=True)
class Seen:
    """The k3s settings, version, cluster token and database files found on a server."""

    settings: Settings
    etcd: bool
    sqlite: bool
    version: str
    token: str = field(default="", repr=False)

    @property
    def bootstrap_key(self) -> str:
        """The datastore key of the cluster's bootstrap data; empty if there is no token."""
        return identity_key(self.token or self.settings.token)


def identity_key(token: str) -> str:
    """Return the datastore key of the bootstrap data for a short or secure token; empty for no token.

    k3s: pkg/cluster/encrypt.go, keyHash; pkg/cluster/storage.go, storageKey.
    """
    password = k3s.token_password(token)
    return f"/bootstrap/{hashlib.sha256(password.encode()).hexdigest()[:_BOOTSTRAP_DIGITS]}" if password else ""


def collect(node: Node, patterns: Sequence[str]) -> dict[str, bytes]:
    """Return the contents of the files that match the glob patterns, by path.

    Raises:
        SourceFailed: a file cannot be read.
    """
    output = _run(node, ["sh", "-c", _COLLECT, "sh", *patterns])
    files = {}
    rest = output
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
        result = node.run(argv, deadline=_SECONDS)
    except process.DeadlineExceeded as error:
        raise SourceFailed(f"{node.name}: {error}") from error
    if result.status != 0:
        raise SourceFailed(f"{node.name}: {process.tail(result.stderr)}", "check that the SSH user is root")
    return result.stdout


def told(node: Node, unit: str = k3s.SERVER_UNIT) -> Settings:
    """Return the effective k3s settings of a node.

    Raises:
        SourceFailed: a configuration file cannot be read or parsed.
    """
    files = collect(node, (*k3s.units(unit), *k3s.environments(unit), k3s.CONFIG, k3s.parts_of(k3s.CONFIG)))
    try:
        if env_files := sorted(set(k3s.service(files, unit).environment_files) - set(k3s.environments(unit))):
            files |= collect(node, env_files)
        settings = k3s.settings(files, unit)
        if settings.config not in files:
            config_files = collect(node, (settings.config, k3s.parts_of(settings.config)))
            settings = k3s.settings({**files, **config_files}, unit)
    except SourceFailed as error:
        raise SourceFailed(f"{node.name}: {error.message}") from error
    return settings


def look(node: Node) -> Seen:
    """Read a server's k3s settings and token, and check which database files exist.

    Raises:
        SourceFailed: k3s is not installed, or its files cannot be read or parsed.
    """
    settings = told(node)
    database = settings.database_directory
    argv = ["sh", "-c", _THERE, "sh", f"{database}/etcd/member", f"{database}/state.db"]
    etcd, sqlite, version, *_ = [*_run(node, argv).decode(errors="replace").splitlines(), ""]
    token = (node.read(f"{settings.server_directory}/token") or b"").decode(errors="replace").strip()
    if token:
        register(token)
        register(k3s.token_password(token))
    # The line reads "k3s version v1.…".
    number = next((word for word in version.split() if word.startswith("v") and word[1:2].isdigit()), version)
    return Seen(settings, etcd == "yes", sqlite == "yes", number, token)


def decide(seen: Seen) -> Kind:
    """Return the datastore type. As in k3s (pkg/cluster/managed.go), etcd on disk overrides all settings.

    Raises:
        SourceFailed: the datastore is missing or not supported.
    """
    settings = seen.settings
    if seen.etcd:
        return Kind.EMBEDDED_ETCD
    scheme = urlsplit(settings.endpoint).scheme
    if scheme in {"postgres", "postgresql"}:
        return Kind.POSTGRESQL
    if scheme in {"http", "https"}:
        return Kind.EXTERNAL_ETCD
    if settings.endpoint:
        raise SourceFailed(
            f"the datastore {scheme or 'in datastore-endpoint'} is not supported",
            "drkit supports embedded etcd, SQLite, PostgreSQL and external etcd; back this one up with its own tools",
        )
    if settings.cluster_init or settings.server:
        raise SourceFailed(f"k3s is configured for etcd, but none was found in {settings.database_directory}")
    if not seen.sqlite:
        raise SourceFailed(
            f"no datastore found in {settings.database_directory}", "list only k3s servers in cluster.servers"
        )
    return Kind.SQLITE
