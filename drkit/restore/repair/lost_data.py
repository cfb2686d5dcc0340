"""Find what was stored on the lost nodes, and the sources that bring it back. Nothing here changes anything."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_if_served
from drkit.cluster.kube.resources import CLAIMS
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.cluster.workloads.claims import HOST_PATH_PREFIX, VOLUMES, affinity_hostnames, claim_key, local_path
from drkit.common.values import Ref
from drkit.sources.commands.details import CommandDetails
from drkit.sources.dump_parts import parts_of_dump
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.restore.database_plan import is_empty_maintenance
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.surviving_steps import claim_to_renew
from drkit.steps.plan_contents import DataLocation
from drkit.steps.repair import DataDirectory, ExaminedNode, LostData, LostSource
from drkit.vault.points.applications import Application, is_among
from drkit.vault.points.descriptor import SourceEntry


@dataclass(frozen=True, kw_only=True)
class StorageObjects:
    """The claims and PersistentVolumes of the cluster: the live ones, or those that the datastore will have."""

    claims: Sequence[Object]
    volumes: Sequence[Object]


def read_storage(api: KubeApi) -> StorageObjects:
    """Return those of the live cluster."""
    return StorageObjects(claims=list(list_if_served(api, CLAIMS.path)), volumes=list(list_if_served(api, VOLUMES)))


def pinned_directories(storage: StorageObjects, nodes: Iterable[ExaminedNode]) -> Iterator[DataDirectory]:
    """Yield the directory of each claim whose volume is on one of the nodes."""
    names = {node.hostname: node.name for node in nodes}
    volumes = {fields.name(volume): volume for volume in storage.volumes if local_path(volume)}

    for claim in storage.claims:
        volume = volumes.get(fields.text(claim, "spec", "volumeName"))
        for hostname in affinity_hostnames(volume["spec"]) if volume else ():
            if volume and hostname in names:
                yield DataDirectory(node=names[hostname], claim=claim_key(claim), path=local_path(volume))


def find_lost_data(
    storage: StorageObjects,
    sources: Iterable[SourceEntry],
    lost: Sequence[ExaminedNode],
    directories: Iterable[DataDirectory] = (),
) -> LostData:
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

    names = {node.name for node in lost}
    host_paths = {
        found.claim: found.path for found in directories if found.node in names and _is_host_path(found.claim)
    }

    by_name = {source.name: source for source in sources}
    lost_sources = tuple(_find_sources(by_name, claims, clusters, names))
    restored = {ref for item in lost_sources for ref in (*item.location.claims, item.location.cluster)}
    unknown_paths = [ref for ref in host_paths if f"volumes/{ref}" not in by_name]

    return LostData(
        sources=lost_sources,
        claims=tuple(map(claim_to_renew, claims.values())),
        instance_claims=tuple(ref for ref, cluster in instances.items() if cluster not in clusters),
        clusters=tuple(clusters),
        without_backup=tuple(str(ref) for ref in (*claims, *clusters, *unknown_paths) if ref not in restored),
        files=tuple(_files_of(ref, host_paths.get(ref, "")) for ref in (*claims, *host_paths)),
    )


def _is_host_path(volume: Ref) -> bool:
    return volume.name.startswith(HOST_PATH_PREFIX)


def _files_of(volume: Ref, host_path: str) -> LostSource:
    name = f"volumes/{volume}"
    location = DataLocation(claims=(volume,), host_path=host_path)

    return LostSource(source=name, selector=name, location=location, volumes=(name,))


def newer_databases(item: LostSource, lost: Collection[str], applications: Iterable[Application]) -> tuple[str, ...]:
    """Return the databases that have survived, of the application whose files a source is."""
    if item.source not in item.volumes:
        return ()

    own = [data for app in applications if app.name == item.location.namespace for data in app.all_data]
    databases = [data for data in own if data.parts and not any(is_among(name, data.parts) for name in lost)]
    return tuple(dict.fromkeys(database.source for database in databases))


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

    dumps = []
    for dump in filter(None, map(_locate_dump, sources.values())):
        files = [f"volumes/{claim}" for claim in dump.location.claims if claim in claims]
        for name, volume in lost_volumes.items():
            if any(is_among(dump.source, parts_of_dump(server)) for server in volume.dumps):
                files.append(name)

        if files or dump.location.cluster in clusters:
            dumps.append(dump.replace(volumes=tuple(dict.fromkeys(files))))
    yield from dumps

    for name, volume in lost_volumes.items():
        are_dumped = [any(is_among(dump.source, parts_of_dump(server)) for dump in dumps) for server in volume.dumps]
        if volume.has_only_dumped and all(are_dumped):
            continue

        ref = Ref.parse(name.removeprefix("volumes/"))
        yield _files_of(ref, volume.path if _is_host_path(ref) else "")


def _is_lost(source: str, volume: VolumeDetails, claims: Collection[Ref], nodes: Collection[str]) -> bool:
    ref = Ref.parse(source.removeprefix("volumes/"))

    return volume.node in nodes if _is_host_path(ref) else ref in claims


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


def describe_orphaned_rows(item: LostSource) -> str:
    """Return what it means that a volume goes back to its backup, while databases of its application do not."""
    return f"the rows of {', '.join(item.newer_databases)} since backup {item.point} miss their files in {item.source}"
