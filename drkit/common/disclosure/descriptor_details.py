"""The details of a source that may leave the vault unencrypted."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_PUBLIC = frozenset(
    {
        *("warnings", "unreadable", "versions", "digest", "counts", "node", "files"),
        *("fingerprint", "schemas", "roles", "owners", "encoding", "disk_bytes", "snapshot", "clock_offset_seconds"),
        *("server_identity", "dump_format", "instance", "passwords", "databases"),
        *("datastore", "server", "k3s", "revision", "keys", "rows", "hash", "size", "sha256"),
        *("format", "kinds", "not_archived", "path", "storage_class", "bytes", "entries"),
        *("image", "claims", "services", "unit", "oplog"),
    }
)
_PUBLIC_BELOW = {
    "properties": ("owner", "provider", "collate", "ctype", "locale", "tablespace", "connection_limit", "privileges"),
    "entry": ("workload", "name", "container", "preset", "path"),
}


def public_details(details: Mapping[str, Any]) -> dict[str, Any]:
    """Return the listed keys of ``dict[str, Any]``. Settings, comments and commands are not among them."""
    public = {key: value for key, value in details.items() if key in _PUBLIC}
    for key, names in _PUBLIC_BELOW.items():
        if key in details:
            public[key] = {name: value for name, value in details[key].items() if name in names}
    return public
