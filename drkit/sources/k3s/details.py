"""What a recovery point records about k3s: its datastore, the files of its nodes, and its topology."""

from __future__ import annotations

from typing import ClassVar

from drkit.cluster.k3s import DatastoreType
from drkit.common.values import Timestamp
from drkit.interfaces.source import Details
from drkit.sources.postgres.details import DumpDetails

ETCD_HOST = "etcd-host"


class DatastoreDetails(DumpDetails):
    """The details of a datastore. Only one in PostgreSQL has the fields of a dump."""

    shown = (*DumpDetails.shown, "datastore", "server", "k3s", "revision", "keys", "rows", "hash", "size", "sha256")

    datastore: DatastoreType = DatastoreType.EMBEDDED_ETCD
    server: str = ""
    k3s: str = ""
    """The version of k3s on ``server``."""
    # See EtcdFingerprint and SqliteFingerprint.
    bootstrap: list[str] = []
    revision: int = 0
    keys: int = 0
    rows: int = 0
    hash: str = ""
    size: int = 0
    sha256: str = ""


class ServerFilesDetails(Details):
    """The details of one node's files."""

    shown: ClassVar[tuple[str, ...]] = ("node", "files", "not_archived")

    node: str = ""
    files: dict[str, dict[str, str]] = {}
    """The result of ``file_archive.repack``."""
    not_archived: list[str] = []
    """The paths that the configuration of k3s refers to, but that were missing or too large."""
    uses_tailscale: bool = False
    expiring_key_since: Timestamp | None = None
    """When the node's Tailscale key was written, if it is a key that expires."""


class EtcdHostDetails(ServerFilesDetails):
    """The details of one member of an external etcd."""

    shown = ("node", "files", "version", "options")

    version: str = ""
    server: str = ""
    tool: str = ""
    """The paths of etcd, and of the program that restores a snapshot."""
    client_urls: str = ""
    options: dict[str, str] = {}
    """Its tuning, by the names of the flags."""


class TopologyDetails(Details):
    """The details of a topology."""

    shown = ("counts",)

    counts: dict[str, int] = {}
    """The number of resources by type."""
