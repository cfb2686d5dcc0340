"""A snapshot out of a recovery point: what its archives of manifests and of the topology hold."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from drkit.cluster import fields as at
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
_NO_SERVER: Final = "none is among the servers' files of this point"


def chosen(catalogue: Catalogue, point: str) -> Point:
    """The point that is meant; of ``latest`` the newest that tells what the cluster was.

    Databases are backed up more often than that, in points of their own.

    Raises:
        NoSuchPoint: there is none.
    """
    telling = (each for each in catalogue.points if any(source.kind == _OBJECTS for source in each.stored_sources))
    newest = next(telling, None) if point == "latest" else None
    return newest or catalogue.find(point)


def from_point(
    point: Point, vaults: Mapping[str, Vault], verifier: Verifier, warn: Callable[[str], None] = lambda _: None
) -> Snapshot:
    """A cluster as a recovery point has it.

    Raises:
        NoSuchPoint: it has no manifests.
        VerificationFailed: an archive is not what was sealed.
    """
    copies = Copies(point.usable(catalogues.open_descriptor(point, vaults, verifier, warn).sources))
    return copies.with_fallback(lambda: _from_sources(point, list(copies.values()), vaults), warn)


def _from_sources(point: Point, sources: list[SourceEntry], vaults: Mapping[str, Vault]) -> Snapshot:
    stored = {source.kind: source for source in sources}
    if _OBJECTS not in stored:
        raise NoSuchPoint(
            f"{point.id} has no manifests, and nothing else tells what the cluster was",
            "take one that has: drkit points",
        )
    why = "a recovery point does not tell"
    listed, kept = _read_objects(vaults, stored[_OBJECTS])
    snapshot = Snapshot(
        taken=point.created,
        listed=listed,
        unknown=dict.fromkeys((ETCD, REPLICATION), why)
        | {
            DRILLS: NO_DRILL,
            BACKUPS: "the audit of a recovery point is none of the backups",
            PATCHES: "patches are tried on a live cluster",
        },
    )
    snapshot = _with_certificates(_told_by(snapshot, kept), vaults, sources)
    if "topology" in stored:
        snapshot = replace(snapshot, topology=sealed.topology(vaults, stored["topology"]))
    if not snapshot.topology.get("hetzner"):
        snapshot = snapshot.without([PROVIDER, BALANCER], "its topology was made without asking a provider")
    datastore = stored["datastore"].details.get("datastore", "") if "datastore" in stored else ""
    snapshot = replace(snapshot, datastore=datastore if isinstance(datastore, str) else "")
    return snapshot if snapshot.datastore else snapshot.without([DATASTORE], why)


def _read_objects(
    vaults: Mapping[str, Vault], source: SourceEntry
) -> tuple[dict[str, tuple[Object, ...]], dict[tuple[str, str], Object]]:
    """The objects, and the Secrets by namespace and name, of which a snapshot keeps next to nothing."""
    found: dict[str, list[Object]] = {}
    secrets: dict[tuple[str, str], Object] = {}
    with open_checked(vaults[source.vault], source) as reader:
        for resource, obj in exports.objects(reader.read, source.details):
            if kind_of(resource) in KINDS:
                found.setdefault(kind_of(resource), []).append(obj)
            elif kind_of(resource) == "secrets":
                secrets[at.namespace(obj), at.name(obj)] = obj
    return {kind: tuple(each) for kind, each in found.items()}, secrets


def _told_by(snapshot: Snapshot, secrets: Mapping[tuple[str, str], Object]) -> Snapshot:
    """The same, with the certificates that ingresses serve and the services of PostgreSQL that workloads name."""
    known = dependencies.services(snapshot)
    serving = sorted(facts.secrets_of(snapshot.of(INGRESSES)) & secrets.keys())
    naming = sorted(dependencies.secrets_behind(snapshot) & secrets.keys()) if known else ()
    return replace(
        snapshot,
        certificates=tuple(one for each in serving for one in facts.served_by(secrets[each])),
        named={"/".join(each): dependencies.named_by(secrets[each], known) for each in naming},
    )


def _with_certificates(snapshot: Snapshot, vaults: Mapping[str, Vault], sources: Sequence[SourceEntry]) -> Snapshot:
    """The same, with the certificates among the servers' files, and what these do not tell."""
    found = tuple(archived_servers.certificates(vaults, sources))
    servers = [at.name(node) for node in snapshot.of("nodes") if is_server(node)]
    untold = archived_servers.untold(sources, servers)
    if found:
        return replace(snapshot, certificates=(*found, *snapshot.certificates), untold=untold)
    return replace(snapshot.without([CERTIFICATES], "; ".join(untold[:-1]) or _NO_SERVER), untold=untold[-1:])
