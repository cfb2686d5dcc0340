"""Find what was stored on the lost nodes, and the sources that bring it back. Nothing here has any effect."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.cluster.workloads.claims import HOST_PATH_PREFIX, affinity_hostnames, claim_key
from drkit.common.values import Ref
from drkit.sources.commands.details import CommandDetails
from drkit.sources.dump_parts import parts_of_dump
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.restore.database_plan import is_empty_maintenance
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.surviving_steps import claim_to_renew
from drkit.steps.plan_contents import DataLocation
from drkit.steps.repair import ExaminedNode, LostData, LostSource
from drkit.vault.points.applications import is_among
from drkit.vault.points.descriptor import SourceEntry


@dataclass(frozen=True, kw_only=True)
class StorageObjects:
    """The claims and PersistentVolumes of the cluster: the live ones, or those that the datastore will have."""

    claims: Sequence[Object]
    volumes: Sequence[Object]


def find_lost_data(storage: StorageObjects, sources: Iterable[SourceEntry], lost: Sequence[ExaminedNode]) -> LostData:
    """Return the lost data, given the newest backup of each source. A network volume outlives its node."""
    hostnames = {node.hostname for node in lost}
    lost_volumes = {
        fields.name(volume)
        for volume in storage.volumes
        if (pinned := affinity_hostnames(volume["spec"])) and hostnames.issuperset(pinned)
    }
    lost_claims = {
        claim_key(claim): claim for claim in storage.claims if fields.text(claim, "spec", "volumeName") in lost_volumes
    }

    instances = {ref: cluster for ref, claim in lost_claims.items() if (cluster := _cluster_of(claim))}
    with_instance_left = {_cluster_of(claim) for claim in storage.claims if _has_data_left(claim, lost_claims)}
    clusters = sorted(set(instances.values()) - with_instance_left)
    claims = {ref: claim for ref, claim in lost_claims.items() if ref not in instances}

    by_name = {source.name: source for source in sources}
    lost_sources = tuple(_find_sources(by_name, claims, clusters, {node.name for node in lost}))
    restored = {ref for item in lost_sources for ref in (*item.location.claims, item.location.cluster)}

    return LostData(
        sources=lost_sources,
        claims=tuple(map(claim_to_renew, claims.values())),
        instance_claims=tuple(ref for ref, cluster in instances.items() if cluster not in clusters),
        clusters=tuple(clusters),
        without_backup=tuple(str(ref) for ref in (*claims, *clusters) if ref not in restored),
    )


def _cluster_of(claim: Object) -> Ref | None:
    name = fields.labels(claim).get(CLUSTER_LABEL)

    return Ref(fields.namespace(claim), name) if name else None


def _has_data_left(claim: Object, lost_claims: Collection[Ref]) -> bool:
    """Return whether a claim is the data directory of a CloudNativePG instance that has survived."""
    is_data_directory = fields.labels(claim).get("cnpg.io/pvcRole", "PG_DATA") == "PG_DATA"

    return is_data_directory and bool(fields.text(claim, "spec", "volumeName")) and claim_key(claim) not in lost_claims


def _find_sources(
    sources: Mapping[str, SourceEntry], claims: Collection[Ref], clusters: Collection[Ref], nodes: Collection[str]
) -> Iterator[LostSource]:
    volumes = {name: VolumeDetails.of(source) for name, source in sources.items() if source.kind == "volumes"}
    lost_volumes = {name: volume for name, volume in volumes.items() if _is_lost(name, volume, claims, nodes)}
    lost_dumps = [part for volume in lost_volumes.values() for dump in volume.dumps for part in parts_of_dump(dump)]

    dumps = []
    for dump in filter(None, map(_locate_dump, sources.values())):
        location = dump.location
        has_lost_claim = any(claim in claims for claim in location.claims)
        if has_lost_claim or location.cluster in clusters or is_among(dump.source, lost_dumps):
            dumps.append(dump)
    yield from dumps

    for name, volume in lost_volumes.items():
        are_dumped = [any(is_among(dump.source, parts_of_dump(server)) for dump in dumps) for server in volume.dumps]
        if volume.has_only_dumped and all(are_dumped):
            continue

        ref = Ref.parse(name.removeprefix("volumes/"))
        host_path = volume.path if ref.name.startswith(HOST_PATH_PREFIX) else ""
        yield LostSource(source=name, selector=name, location=DataLocation(claims=(ref,), host_path=host_path))


def _is_lost(source: str, volume: VolumeDetails, claims: Collection[Ref], nodes: Collection[str]) -> bool:
    ref = Ref.parse(source.removeprefix("volumes/"))

    return volume.node in nodes if ref.name.startswith(HOST_PATH_PREFIX) else ref in claims


def _locate_dump(source: SourceEntry) -> LostSource | None:
    """Return where the server of a dump in the cluster has its data; None for any other source."""
    if source.kind == "command":
        dump = CommandDetails.of(source)
        claims = tuple(Ref(dump.workload.namespace, name) for name in dump.claims)
        location = DataLocation(claims=claims, server=dump.workload)
        return LostSource(source=source.name, selector=source.name, location=location)

    if source.kind != "database" or is_empty_maintenance(source):
        return None

    details = DumpDetails.of(source)
    if server := details.pod_server:
        claims = tuple(Ref(server.workload.namespace, name) for name in server.claims)
        location = DataLocation(claims=claims, server=server.workload)
        return LostSource(source=source.name, selector=f"database/{server.workload}/", location=location)

    if details.is_from_cnpg:
        _kind, namespace, name, *_ = source.name.split("/")
        cluster = Ref(namespace, name)
        return LostSource(source=source.name, selector=f"database/{cluster}/", location=DataLocation(cluster=cluster))

    return None
