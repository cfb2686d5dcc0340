"""What a recovery point records about k3s: its datastore, the files of its nodes, and its topology.

A backup stores these *details* in the point's descriptor, so that plans and listings need not open the archive.
Verification compares the archive with them. ``shown`` lists the fields that may leave the vault unencrypted.
"""

from __future__ import annotations

from typing import ClassVar

from drkit.cluster.k3s import DatastoreType
from drkit.common.values import Timestamp
from drkit.sources.interfaces.source import Details
from drkit.sources.postgres.details import DumpDetails

ETCD_HOST = "etcd-host"
"""The kind of the sources that have ``EtcdMachineDetails``."""


class DatastoreDetails(DumpDetails):
    """The details of a datastore. Only one in PostgreSQL has the fields of a dump."""

    shown = (*DumpDetails.shown, "datastore", "server", "k3s", "revision", "keys", "rows", "hash", "size", "sha256")

    datastore: DatastoreType = DatastoreType.EMBEDDED_ETCD
    server: str = ""
    """The name of the k3s server through which the datastore was read."""
    k3s: str = ""
    """The version of k3s on ``server``."""

    # The fingerprint. A field that the type of datastore does not set keeps its default.
    bootstrap: list[str] = []
    """The keys under which k3s stores its CAs, each named after a hash of the token that decrypts it."""
    revision: int = 0
    keys: int = 0
    """etcd only: the number of keys at ``revision``."""
    rows: int = 0
    """SQLite only: the number of rows, each of which is one revision of a key."""
    hash: str = ""
    """etcd only: the hash that ``etcdutl snapshot status`` prints."""
    size: int = 0
    """etcd only: the bytes of the database, without the ``sha256`` that follows it in a snapshot."""
    sha256: str = ""


class ServerFilesDetails(Details):
    """The details of one node's files."""

    shown: ClassVar[tuple[str, ...]] = ("node", "files", "not_archived")

    node: str = ""
    files: dict[str, dict[str, str]] = {}
    """The mode, SHA-256 or link target of each file, by path. See ``file_archive``."""
    not_archived: list[str] = []
    """The paths that the configuration of k3s refers to, but that were missing or too large."""
    uses_tailscale: bool = False
    expiring_key_since: Timestamp | None = None
    """When the node's Tailscale key was written, if it is a key that expires."""


class EtcdMachineDetails(ServerFilesDetails):
    """The details of one member of an external etcd."""

    shown = ("node", "files", "version", "options")

    version: str = ""
    server: str = ""
    """The path of the program ``etcd``."""
    tool: str = ""
    """The path of the program that restores a snapshot: ``etcdutl``, or else ``etcdctl``."""
    client_urls: str = ""
    """The value of ``advertise-client-urls``."""
    options: dict[str, str] = {}
    """The tuning by flag, such as ``{"election-timeout": "2500"}``."""


class TopologyDetails(Details):
    """The details of a topology."""

    shown = ("counts",)

    counts: dict[str, int] = {}
    """The number of resources by type, such as ``{"nodes": 3, "hosts": 3, "hetzner servers": 3}``."""


def source_node(source: str) -> str:
    """Return the node whose files a source has: ``k3s-1`` for ``server-files/k3s-1``."""
    _, _, node = source.partition("/")
    return node
