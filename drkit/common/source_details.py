"""The metadata that a recovery point records about each source, for verification and restore.

The keys are part of the signed descriptor, so a new version can add keys but must keep reading the old ones.
A key is shown to the user only if ``drkit.common.disclosure.descriptor_details`` lists it.
"""

from __future__ import annotations

from typing import Any, TypedDict


class SourceDetails(TypedDict, total=False):
    """The details of one source. Its kind determines which keys are present. A failed source has none."""

    # Any source
    warnings: list[str]
    unreadable: dict[str, str]
    """The items that are missing from a partial source, with the reasons."""
    versions: dict[str, Any]
    """``postgresql``, ``pg_dump`` and ``extensions`` for a dump; ``kubernetes`` for manifests."""
    digest: str
    """The checksum of a volume's files, or of the statements in ``globals``."""
    counts: dict[str, int]
    """The number of records by table for ``command``, and of resources by type for ``topology``."""
    node: str
    files: Any
    """The number of a volume's files, or the listing of ``server-files`` by path."""

    # database, and a datastore in PostgreSQL; see drkit.sources.postgres.dump.DumpFacts
    fingerprint: dict[str, Any]
    extensions: dict[str, Any]
    schemas: dict[str, dict[str, Any]]
    roles: list[str]
    owners: list[str]
    encoding: str
    disk_bytes: int
    properties: dict[str, Any]
    session: dict[str, str]
    settings: dict[str, dict[str, str]]
    snapshot: dict[str, Any]
    clock_offset_seconds: int
    server_identity: str
    dump_format: str
    instance: dict[str, str]
    """The ``pod`` and ``role`` that were dumped. Only databases of CloudNativePG have this key."""

    # globals
    passwords: bool
    """Whether the roles include their password hashes."""
    databases: list[str]
    """The configured databases that are on this server."""
    physical: dict[str, str]
    """The ``file``, ``image`` and ``architecture`` of a server that a restore has recovered from its WAL."""

    # datastore; see EtcdFingerprint and SqliteFingerprint in drkit.sources.k3s.datastore
    datastore: str
    server: str
    k3s: str
    """The version of k3s on ``server``."""
    bootstrap: list[str]
    revision: int
    keys: int
    rows: int
    hash: str
    size: int
    sha256: str

    # manifests; see drkit.sources.objects.export.build_details
    format: int
    kinds: dict[str, dict[str, Any]]
    earlier: list[dict[str, Any]]
    """The older exports that a restore adds to a partial one."""

    # server-files
    not_archived: list[str]
    """The paths that the configuration of k3s refers to, but that were missing or too large."""

    # volumes
    path: str
    storage_class: str
    bytes: int
    entries: int

    # command
    entry: dict[str, Any]
    """The entry of ``command_sources``."""
    image: str
    claims: list[str]
    services: list[str]
    unit: str
    """What ``counts`` counts, such as rows or keys."""
    oplog: bool
