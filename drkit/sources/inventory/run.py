"""Take the inventory: find the volumes and databases, apply the exceptions, and group the result by application.

``discover.py`` makes the sources from ``current_inventory``, so a backup looks at the cluster once. If it cannot
look, it keeps to what the last backup has found. What it cannot read then fails visibly instead of seeming removed.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, list_if_served
from drkit.cluster.kube.restorable import provisioner
from drkit.cluster.views.nodes import HOSTNAME_LABEL, NodeView
from drkit.cluster.views.postgres import PostgresView
from drkit.cluster.workloads.claims import HostDirectory, locate_volume
from drkit.cluster.workloads.cluster_pods import SERVER_KINDS, belongs_to
from drkit.common.errors import SourceFailed
from drkit.common.values import Ref
from drkit.config.command_section import CommandSourceConfig
from drkit.config.model import Config
from drkit.config.sections import CnpgDatabase, PodDatabase
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.inventory.database_servers import FoundServer, find_database_servers
from drkit.sources.inventory.dumps import command_entries, postgres_entries
from drkit.sources.inventory.exceptions import SKIP, find_options, find_options_for_move, mode_of
from drkit.sources.inventory.host_paths import application_mounts, find_host_data
from drkit.sources.inventory.record import InventoryRecord, LocalDirectory, last_inventory
from drkit.sources.inventory.storage import ClusterStorage, annotations_of, read_storage
from drkit.sources.inventory.volumes import FoundVolume, find_volumes
from drkit.vault.points.applications import Protection

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Inventory:
    """The data of a cluster."""

    storage: ClusterStorage
    volumes: Sequence[FoundVolume]
    servers: Sequence[FoundServer]
    clusters: Mapping[Ref, bool]
    """The CloudNativePG clusters, and whether each is backed up."""

    @property
    def record(self) -> InventoryRecord:
        return InventoryRecord(
            servers=tuple(found.server for found in self.servers if found.protection is Protection.DUMP),
            stopped_servers=tuple(found.server for found in self.servers if found.is_stopped),
            volumes={volume.ref: tuple(volume.options.vaults) for volume in self.volumes if volume.is_backed_up},
            skipped_clusters=tuple(ref for ref, is_backed_up in self.clusters.items() if not is_backed_up),
            has_no_clusters=not self.clusters,
            given_storage=tuple(list_given_storage(self.storage)),
        )

    def dumps_in(self, volume: Ref) -> dict[str, list[str]]:
        """Return the paths in a volume that each dump replaces, by the name of the dump."""
        paths: dict[str, list[str]] = defaultdict(list)
        for found in self.servers:
            if found.server.source and volume in found.server.paths and not found.is_stopped:
                paths[found.server.source] += found.server.paths[volume]

        return dict(paths)

    def has_workload(self, workload: Ref) -> bool:
        """Return whether a workload that a dump could be made in exists. Its name has no kind."""
        refs = (Ref(workload.namespace, f"{kind}/{workload.name}") for kind in SERVER_KINDS)
        has_pod = any(
            belongs_to(pod, workload) for pod in self.storage.pods if fields.namespace(pod) == workload.namespace
        )
        return has_pod or any(ref in self.storage.workloads for ref in refs)


@dataclass(frozen=True, kw_only=True)
class KnownDatabases:
    """What the kinds of database need to know, whether or not the inventory could be taken."""

    postgres: Sequence[PodDatabase]
    commands: Sequence[CommandSourceConfig]
    skipped_clusters: Collection[Ref]
    has_no_clusters: bool


def current_inventory(call: DiscoveryCall) -> Inventory:
    """Return the inventory of this discovery, or raise ``SourceFailed`` if the cluster's objects cannot be listed."""
    return call.shared(_take_inventory)


def known_databases(call: DiscoveryCall) -> KnownDatabases:
    """Return the database servers to dump: those of the inventory, or else those of the last backup."""
    config = call.config

    inventory = None
    try:
        inventory = current_inventory(call)
    except SourceFailed as error:
        _log.info("dumping the database servers that the last inventory has found: %s", error.message)

    record = inventory.record if inventory else last_inventory(config).read() or InventoryRecord()

    def exists(workload: str) -> bool:
        return inventory is None or inventory.has_workload(Ref.parse(workload))

    return KnownDatabases(
        postgres=[entry for entry in postgres_entries(config, record.servers) if exists(entry.workload)],
        commands=[entry for entry in command_entries(config, record.servers) if exists(entry.workload)],
        skipped_clusters=record.skipped_clusters,
        has_no_clusters=record.has_no_clusters,
    )


def record_inventory(call: DiscoveryCall) -> None:
    """Write the record. Only a backup does: other commands may look at another cluster of the same name."""
    with suppress(SourceFailed):  # the earlier record stays
        inventory = current_inventory(call)
        directories = dict(_local_directories(inventory, call.machines))
        last_inventory(call.config).write(inventory.record.replace(directories=directories))


def _local_directories(inventory: Inventory, machines: Sequence[NodeView]) -> Iterator[tuple[Ref, LocalDirectory]]:
    # A node's name counts before any label.
    by_name = {machine.labels.get(HOSTNAME_LABEL): machine for machine in machines}
    by_name |= {machine.name: machine for machine in machines}

    for volume in inventory.volumes:
        place = volume.host or pinned_directory(inventory.storage, volume.ref)
        needs_api = volume.options.hooks or volume.options.stop
        if not (place and place.node in by_name and volume.is_backed_up) or needs_api:
            continue

        machine = by_name[place.node]
        addresses = [{"type": "InternalIP", "address": machine.address}]
        directory = LocalDirectory(
            node={"metadata": {"name": machine.name, "uid": machine.uid}, "status": {"addresses": addresses}},
            path=place.path,
            is_unpinned=not place.is_pinned,
            exclude=tuple(volume.options.exclude),
            dumps=inventory.dumps_in(volume.ref),
        )
        yield volume.ref, directory


def pinned_directory(storage: ClusterStorage, claim: Ref) -> HostDirectory | None:
    """Return where a claim has its files on a node's disk; None if it is unbound, or if the kubelet mounts it."""
    with suppress(SourceFailed):  # the backup of the volume reports why it has no directory
        if location := locate_volume(claim, storage.claims, storage.volumes):
            return HostDirectory(node=location.node, path=location.path, is_pinned=True)

    return None


def list_given_storage(storage: ClusterStorage) -> list[Ref]:
    """Return the ``hostPath`` directories and the claims of static volumes, which may have files from the start."""
    given = {Ref(mount.workload.namespace, str(path)) for path, mount in application_mounts(storage)}

    for ref, claim in storage.claims.items():
        volume = storage.volume_of(claim)

        if volume and not provisioner(volume):
            given.add(ref)

    return sorted(given)


def _take_inventory(call: DiscoveryCall) -> Inventory:
    config = call.config
    api = call.require_api("finding volumes and databases")
    nodes = {node.name: node for node in call.nodes}
    last = last_inventory(config).read() or InventoryRecord()

    storage = read_storage(api)
    clusters = dict(_find_cnpg_clusters(config, api, storage))
    if call.includes_skipped:
        clusters = dict.fromkeys(clusters, True)

    options_of = partial(find_options_for_move if call.includes_skipped else find_options, config)
    volumes = find_volumes(config, storage, find_host_data(storage, nodes), clusters, options_of)
    servers = find_database_servers(config, api, nodes, storage, volumes, (*last.servers, *last.stopped_servers))

    return Inventory(storage=storage, volumes=volumes, servers=servers, clusters=clusters)


def _find_cnpg_clusters(config: Config, api: KubeApi, storage: ClusterStorage) -> Iterator[tuple[Ref, bool]]:
    configured = {entry.cluster for entry in config.databases if isinstance(entry, CnpgDatabase)}

    for cluster in list_if_served(api, PostgresView.resource.path):
        ref = Ref(*fields.namespaced_name(cluster))
        namespace = storage.namespaces.get(ref.namespace, {})
        mode = mode_of(annotations_of(cluster)) or mode_of(annotations_of(namespace))
        yield ref, ref in configured or mode != SKIP
