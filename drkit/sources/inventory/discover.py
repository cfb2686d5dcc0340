"""The sources for the volumes and the database servers that the inventory has found."""

from __future__ import annotations

from dataclasses import replace

from drkit.cluster.kube.api import KubeClient
from drkit.cluster.nodes.inventory import connect_machine
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import KubeUnreachable, SourceFailed
from drkit.common.values import Ref
from drkit.sources.commands.source import CommandSource
from drkit.sources.interfaces.source import Source, UnavailableSource
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.inventory.record import InventoryRecord, last_inventory
from drkit.sources.inventory.run import current_inventory, known_databases
from drkit.sources.postgres.cnpg_databases import cnpg_sources
from drkit.sources.postgres.pod_databases import pod_sources
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.source import KIND, ClaimSource, OpenedVolume


def sources_in_cluster(kind: str, call: DiscoveryCall, api: KubeClient) -> list[Source]:
    """Return the sources of one kind. Those of ``database`` include the ``globals`` of each server."""
    match kind:
        case "volumes":
            return volume_sources(call)
        case "command":
            return [CommandSource(entry, api, call.config.cluster.vaults) for entry in known_databases(call).commands]
        case "database":
            known = known_databases(call)
            in_pods = pod_sources(call.config, api, known.postgres)
            in_clusters = cnpg_sources(call.config, api, known.skipped_clusters, expects_any=not known.has_no_clusters)
            return [*in_clusters, *in_pods]
        case _:
            return []


def volume_sources(call: DiscoveryCall) -> list[Source]:
    """Return a source for each volume. If the cluster cannot be listed, those of the last backup are used."""
    try:
        return list(claim_sources(call))
    except SourceFailed as error:
        last = last_inventory(call.config).read()
        if last is None:
            return [UnavailableSource(KIND, error, call.config.default_data_vaults)]

        return [_without_api(call, last, volume, error) for volume in last.volumes]


def _without_api(call: DiscoveryCall, last: InventoryRecord, volume: Ref, error: SourceFailed) -> Source:
    """Return a source that reads a volume where the last backup has found it, or else one that fails and says why."""
    vaults = last.volumes[volume]
    local = last.directories.get(volume)
    if local is None or not isinstance(error, KubeUnreachable):
        return UnavailableSource(f"{KIND}/{volume}", error, vaults)

    node = connect_machine(call.config.cluster, NodeView.of(local.node))
    directory = VolumeDirectory(node=node, path=local.path, is_unpinned=local.is_unpinned)
    return replace(OpenedVolume.of(volume, directory, vaults, local.exclude), dumps=local.dumps)


def claim_sources(call: DiscoveryCall) -> list[ClaimSource]:
    """Return a source for each volume that is backed up, or raise ``SourceFailed``."""
    api = call.require_api("volumes: backing up volumes")
    inventory = current_inventory(call)
    nodes = {node.name: node for node in call.nodes}

    known = known_databases(call)
    servers = [Ref.parse(entry.workload) for entry in known.postgres]
    servers += [Ref.parse(entry.workload) for entry in known.commands]

    return [
        ClaimSource(
            volume.ref,
            api,
            nodes.get,
            host=volume.host,
            vaults=volume.options.vaults,
            exclude=volume.options.exclude,
            hooks=volume.options.hooks,
            dumps=inventory.dumps_in(volume.ref),
            hooks_from=volume.options.hooks_from,
            stop=volume.options.stop,
            servers=[server for server in servers if server.namespace == volume.ref.namespace],
            may_fill_vault=volume.options.is_named,
        )
        for volume in inventory.volumes
        if volume.is_backed_up
    ]
