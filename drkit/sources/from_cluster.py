"""Discovery of a cluster's sources through its API and nodes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.nodes.inventory import cluster_machines, connect_machine
from drkit.common.clock import SystemClock
from drkit.common.config import secrets
from drkit.common.config.model import Config
from drkit.common.config.sections import ClusterConfig
from drkit.providers.hetzner import project
from drkit.sources.commands.command_source import CommandSource
from drkit.sources.k3s.cluster_topology import TopologySource
from drkit.sources.k3s.datastore.datastore_source import DatastoreSource
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.sources.objects.objects_source import ManifestsSource
from drkit.sources.postgres import cnpg_databases
from drkit.sources.volumes import volume_source as volumes
from drkit.steps.source import Source
from drkit.vault.points import archive_names


def cluster_sources(config: Config) -> tuple[Source, ...]:
    """Return the sources of the configured cluster.

    Raises:
        ConfigurationError: the kubeconfig or a secret is missing or invalid.
    """
    cluster = config.cluster
    client = connect_cluster(cluster)
    machines = cluster_machines(cluster, client)
    hosts = [connect_machine(cluster, machine) for machine in machines]
    servers = tuple(host for host, machine in zip(hosts, machines, strict=True) if machine.is_server)
    label = archive_names.new_point_id(SystemClock().now())
    vaults = tuple(cluster.vaults)
    discovered: list[Source] = [DatastoreSource(servers, label, tuple(config.postgresql.bin_dirs), vaults=vaults)]
    discovered += [
        ServerFilesSource(host, tuple(config.server_files.extra) if machine.is_server else (), vaults=vaults)
        for host, machine in zip(hosts, machines, strict=True)
    ]
    if client is not None:
        discovered.append(ManifestsSource(client, vaults=vaults))
    discovered.append(TopologySource(client, tuple(hosts), _hetzner_project_reader(cluster), vaults=vaults))
    if client is not None:
        discovered += cnpg_databases.cnpg_sources(config, client)
        nodes = {node.name: node for node in hosts}
        discovered += volumes.volume_sources(config.volumes, client, nodes.get)
        discovered += [CommandSource(entry, client) for entry in config.command_sources]
    return tuple(discovered)


def _hetzner_project_reader(cluster: ClusterConfig) -> Callable[[], project.ProjectResources] | None:
    if cluster.token is None:
        return None
    token = secrets.fetch(cluster.token, "cluster.token")
    return partial(project.read_project, token, project.cloud_endpoint())
