"""A cluster snapshot read from a recovery point: manifests, topology and server certificates."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from drkit.audit import k3s_servers
from drkit.audit.audit_snapshot import (
    BACKUPS,
    BALANCER,
    CERTIFICATES,
    DATASTORE,
    ETCD,
    INGRESSES,
    KINDS,
    PATCHES,
    PROVIDER,
    REPLICATION,
    AuditSnapshot,
    CertificateInfo,
    is_server,
    qualified_kind,
)
from drkit.audit.settings import request_routing
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.nodes.node import MAX_FILE_BYTES
from drkit.common.errors import NoSuchPoint
from drkit.common.tar import EntryType, read_tar
from drkit.sources.k3s import cluster_topology
from drkit.sources.objects import read_export
from drkit.sources.objects.details import ExportDetails
from drkit.vault.points import catalog
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.point import Point, SourceCopies
from drkit.vault.points.signing import Verifier
from drkit.vault.vault import Vault

_MANIFESTS: Final = "manifests"
_NO_CERTIFICATES: Final = "the server files of this recovery point contain no certificates"

_SERVER_FILES: Final = "server-files"
_CERTIFICATE_PATH: Final = re.compile(r"(?:^|/)server/(tls/(?:[^/]+/)*(?:[^/]+\.crt|dynamic-cert\.json))$")
AGENT_CERTIFICATES_NOTE: Final = (
    "kubelet and kube-proxy certificates are not backed up: k3s reissues them on a new node"
)
NO_SERVER_FILES_NOTE: Final = (
    "certificates not checked: this point has no server files for the node, and the CAs in the datastore"
    " are encrypted with the cluster's token, which is one of those files"
)
"""The datastore holds an encrypted copy of the CAs in ``tls`` (k3s: pkg/cluster/encrypt.go, storage.go)."""


def select_audit_point(catalog: Catalog, point: str) -> Point:
    """Return the recovery point to audit.

    ``latest`` selects the newest point with manifests, because database-only points are more frequent.

    Raises:
        NoSuchPoint: no point matches.
    """
    with_manifests = (
        candidate
        for candidate in catalog.points
        if any(source.kind == _MANIFESTS for source in candidate.stored_sources)
    )
    newest = next(with_manifests, None) if point == "latest" else None
    return newest or catalog.find(point)


def snapshot_from_point(
    point: Point, vaults: Mapping[str, Vault], verifier: Verifier, warn: Callable[[str], None] = lambda _: None
) -> AuditSnapshot:
    """Return a snapshot of the cluster as it is stored in a recovery point.

    Raises:
        NoSuchPoint: the point has no manifests.
        VerificationFailed: an archive does not match its descriptor.
    """
    copies = SourceCopies(point.usable(catalog.open_descriptor(point, vaults, verifier, warn).sources))
    return copies.with_fallback(lambda: _snapshot_from_sources(point, list(copies.values()), vaults), warn)


def _snapshot_from_sources(point: Point, sources: list[SourceEntry], vaults: Mapping[str, Vault]) -> AuditSnapshot:
    stored = {source.kind: source for source in sources}
    if _MANIFESTS not in stored:
        raise NoSuchPoint(
            f"cannot audit recovery point {point.id}: it has no manifests",
            "choose a point with manifests: drkit points",
        )
    reason = "not recorded in the recovery point"
    objects, secrets = _read_objects(vaults, stored[_MANIFESTS])
    snapshot = AuditSnapshot(
        taken=point.created,
        listed=objects,
        unknown=dict.fromkeys((ETCD, REPLICATION), reason)
        | {
            BACKUPS: "backups are only checked in an audit of the live cluster",
            PATCHES: "patches can only be checked on a live cluster",
        },
    )
    snapshot = _with_server_certificates(_with_secret_facts(snapshot, secrets), vaults, sources)
    if "topology" in stored:
        snapshot = replace(snapshot, topology=cluster_topology.read_topology(vaults, stored["topology"]))
    if not snapshot.topology.get("hetzner"):
        snapshot = snapshot.with_unknown([PROVIDER, BALANCER], "the topology of this point has no provider data")
    datastore: object = stored["datastore"].details.get("datastore", "") if "datastore" in stored else ""
    snapshot = replace(snapshot, datastore=datastore if isinstance(datastore, str) else "")
    return snapshot if snapshot.datastore else snapshot.with_unknown([DATASTORE], reason)


def _read_objects(
    vaults: Mapping[str, Vault], source: SourceEntry
) -> tuple[dict[str, tuple[Object, ...]], dict[tuple[str, str], Object]]:
    """Return the audited objects by kind and, separately, the Secrets by namespace and name."""
    by_kind: dict[str, list[Object]] = {}
    secrets: dict[tuple[str, str], Object] = {}
    with open_checked(vaults[source.vault], source) as reader:
        for resource, obj in read_export.read_raw_objects(reader.read, ExportDetails.of(source)):
            if qualified_kind(resource) in KINDS:
                by_kind.setdefault(qualified_kind(resource), []).append(obj)
            elif qualified_kind(resource) == "secrets":
                secrets[fields.namespace(obj), fields.name(obj)] = obj
    return {kind: tuple(objects) for kind, objects in by_kind.items()}, secrets


def _with_secret_facts(snapshot: AuditSnapshot, secrets: Mapping[tuple[str, str], Object]) -> AuditSnapshot:
    """Add the ingress certificates and the PostgreSQL services that workloads refer to."""
    services = request_routing.postgres_services(snapshot)
    tls_secrets = sorted(k3s_servers.tls_secret_names(snapshot.objects(INGRESSES)) & secrets.keys())
    config_secrets = sorted(request_routing.backend_secret_names(snapshot) & secrets.keys()) if services else ()
    return replace(
        snapshot,
        certificates=tuple(
            certificate for key in tls_secrets for certificate in k3s_servers.parse_tls_secret(secrets[key])
        ),
        secret_services={
            "/".join(key): request_routing.services_in_secret(secrets[key], services) for key in config_secrets
        },
    )


def _with_server_certificates(
    snapshot: AuditSnapshot, vaults: Mapping[str, Vault], sources: Sequence[SourceEntry]
) -> AuditSnapshot:
    server_certificates = tuple(read_server_certificates(vaults, sources))
    servers = [fields.name(node) for node in snapshot.objects("nodes") if is_server(node)]
    gaps = describe_certificate_gaps(sources, servers)
    if server_certificates:
        return replace(snapshot, certificates=(*server_certificates, *snapshot.certificates), limitations=gaps)
    return replace(
        snapshot.with_unknown([CERTIFICATES], "; ".join(gaps[:-1]) or _NO_CERTIFICATES), limitations=gaps[-1:]
    )


def read_server_certificates(vaults: Mapping[str, Vault], sources: Iterable[SourceEntry]) -> Iterator[CertificateInfo]:
    """Yield the certificates and CAs of every server whose files are among the sources.

    Raises:
        VerificationFailed: an archive does not match its descriptor.
    """
    for source in sources:
        if source.kind == _SERVER_FILES:
            yield from k3s_servers.parse_certificates(
                _node_name(source), _read_certificate_files(vaults[source.vault], source)
            )


def describe_certificate_gaps(sources: Iterable[SourceEntry], servers: Iterable[str]) -> tuple[str, ...]:
    """Return messages about the certificates that a recovery point does not contain."""
    backed_up = {_node_name(source) for source in sources if source.kind == _SERVER_FILES}
    return (*(f"{name}: {NO_SERVER_FILES_NOTE}" for name in sorted(set(servers) - backed_up)), AGENT_CERTIFICATES_NOTE)


def _node_name(source: SourceEntry) -> str:
    return source.name.partition("/")[2]


def _read_certificate_files(vault: Vault, source: SourceEntry) -> dict[str, bytes]:
    """Return the certificate files of an archive by their path below k3s's ``server`` directory."""
    with open_checked(vault, source) as reader:
        return {
            match[1]: content.read_all(MAX_FILE_BYTES)
            for entry, content in read_tar(reader)
            if entry.kind is EntryType.FILE and (match := _CERTIFICATE_PATH.search(entry.name))
        }
