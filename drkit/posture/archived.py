"""A cluster snapshot read from a recovery point: manifests, topology and server certificates."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from drkit.cluster import fields
from drkit.errors import NoSuchPoint
from drkit.manifests import read as exports
from drkit.points import catalogue as catalogues
from drkit.points.copies import Copies
from drkit.posture import archived_servers, facts
from drkit.posture.reading import dependencies
from drkit.posture.snapshot import (
    BACKUPS,
    BALANCER,
    CERTIFICATES,
    DATASTORE,
    DRILLS,
    ETCD,
    INGRESSES,
    KINDS,
    NO_DRILL,
    PATCHES,
    PROVIDER,
    REPLICATION,
    Snapshot,
    is_server,
    kind_of,
)
from drkit.restore import sealed
from drkit.restore.stream import open_checked

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from drkit.cluster.kube import Object
    from drkit.points.catalogue import Catalogue
    from drkit.points.descriptor import SourceEntry
    from drkit.points.point import Point
    from drkit.points.signing import Verifier
    from drkit.vault.port import Vault

_OBJECTS: Final = "manifests"
_NO_SERVER: Final = "the server files of this recovery point contain no certificates"


def chosen(catalogue: Catalogue, point: str) -> Point:
    """Return the recovery point to audit.

    ``latest`` selects the newest point with manifests, because database-only points are more frequent.

    Raises:
        NoSuchPoint: no point matches.
    """
    with_manifests = (candidate for candidate in catalogue.points if any(source.kind == _OBJECTS for source in candidate.stored_sources))
    newest = next(with_manifests, None) if point == "latest" else None
    return newest or catalogue.find(point)


def from_point(
    point: Point, vaults: Mapping[str, Vault], verifier: Verifier, warn: Callable[[str], None] = lambda _: None
) -> Snapshot:
    """Return a snapshot of the cluster as it is stored in a recovery point.

    Raises:
        NoSuchPoint: the point has no manifests.
        VerificationFailed: an archive does not match its descriptor.
    """
    copies = Copies(point.usable(catalogues.open_descriptor(point, vaults, verifier, warn).sources))
    return copies.with_fallback(lambda: _from_sources(point, list(copies.values()), vaults), warn)


def _from_sources(point: Point, sources: list[SourceEntry], vaults: Mapping[str, Vault]) -> Snapshot:
    stored = {source.kind: source for source in sources}
    if _OBJECTS not in stored:
        raise NoSuchPoint(
            f"cannot audit recovery point {point.id}: it has no manifests",
            "choose a point with manifests: drkit points",
        )
    reason = "not recorded in the recovery point"
    objects, secrets = _read_objects(vaults, stored[_OBJECTS])
    snapshot = Snapshot(
        taken=point.created,
        listed=objects,
        unknown=dict.fromkeys((ETCD, REPLICATION), reason)
        | {
            DRILLS: NO_DRILL,
            BACKUPS: "backups are only checked in an audit of the live cluster",
            PATCHES: "patches can only be checked on a live cluster",
        },
    )
    snapshot = _with_certificates(_told_by(snapshot, secrets), vaults, sources)
    if "topology" in stored:
        snapshot = replace(snapshot, topology=sealed.topology(vaults, stored["topology"]))
    if not snapshot.topology.get("hetzner"):
        snapshot = snapshot.without([PROVIDER, BALANCER], "the topology of this point has no provider data")
    datastore = stored["datastore"].details.get("datastore", "") if "datastore" in stored else ""
    snapshot = replace(snapshot, datastore=datastore if isinstance(datastore, str) else "")
    return snapshot if snapshot.datastore else snapshot.without([DATASTORE], reason)


def _read_objects(
    vaults: Mapping[str, Vault], source: SourceEntry
) -> tuple[dict[str, tuple[Object, ...]], dict[tuple[str, str], Object]]:
    """Return the audited objects by kind and, separately, the Secrets by namespace and name."""
    by_kind: dict[str, list[Object]] = {}
    secrets: dict[tuple[str, str], Object] = {}
    with open_checked(vaults[source.vault], source) as reader:
        for resource, obj in exports.objects(reader.read, source.details):
            if kind_of(resource) in KINDS:
                by_kind.setdefault(kind_of(resource), []).append(obj)
            elif kind_of(resource) == "secrets":
                secrets[fields.namespace(obj), fields.name(obj)] = obj
    return {kind: tuple(objects) for kind, objects in by_kind.items()}, secrets


def _told_by(snapshot: Snapshot, secrets: Mapping[tuple[str, str], Object]) -> Snapshot:
    """Add the ingress certificates and the PostgreSQL services that workloads refer to."""
    services = dependencies.services(snapshot)
    tls_secrets = sorted(facts.secrets_of(snapshot.of(INGRESSES)) & secrets.keys())
    config_secrets = sorted(dependencies.secrets_behind(snapshot) & secrets.keys()) if services else ()
    return replace(
        snapshot,
        certificates=tuple(certificate for key in tls_secrets for certificate in facts.served_by(secrets[key])),
        named={"/".join(key): dependencies.named_by(secrets[key], services) for key in config_secrets},
    )


def _with_certificates(snapshot: Snapshot, vaults: Mapping[str, Vault], sources: Sequence[SourceEntry]) -> Snapshot:
    server_certificates = tuple(archived_servers.certificates(vaults, sources))
    servers = [fields.name(node) for node in snapshot.of("nodes") if is_server(node)]
    gaps = archived_servers.untold(sources, servers)
    if server_certificates:
        return replace(snapshot, certificates=(*server_certificates, *snapshot.certificates), untold=gaps)
    return replace(snapshot.without([CERTIFICATES], "; ".join(gaps[:-1]) or _NO_SERVER), untold=gaps[-1:])
