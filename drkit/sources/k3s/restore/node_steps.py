"""The plan actions that turn machines into nodes: install k3s, write files, restore the datastore, join."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

from drkit.cluster import k3s
from drkit.cluster.k3s import DatastoreType
from drkit.cluster.kube.api import list_items
from drkit.common.errors import RestoreFailed
from drkit.common.text_format import join_host_port
from drkit.restore.context import RestoreContext, database_hosts, parse_cluster_name, planned_databases
from drkit.restore.extract_files import output_name
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import MANIFESTS, SERVER
from drkit.sources.k3s import referenced_files
from drkit.sources.k3s.cluster_topology import read_topology
from drkit.sources.k3s.details import TOPOLOGY
from drkit.sources.k3s.file_archive import NodeFile, read_node_files
from drkit.sources.k3s.restore import cluster_api, install_k3s, stale_objects
from drkit.sources.k3s.restore.cluster_api import AdminApi
from drkit.sources.k3s.restore.node_replacement import (
    SKIP_FILE_CONTENT,
    NewNode,
    OldNode,
    RebuildSettings,
    find_cluster_token,
    find_old_node,
)
from drkit.sources.k3s.restore.restore_datastore import (
    DatastoreArchive,
    external_etcd_commands,
    restore_etcd,
    restore_postgresql,
    restore_sqlite,
    start_all_components,
    start_api_only,
)
from drkit.sources.k3s.restore.rewrite_config import NodeSetup, rewrite_node_config
from drkit.sources.k3s.restore.server_access import TargetMachines, node_successors, planned_nodes
from drkit.sources.postgres.restore import cnpg_recreate
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.step_graph import NodeDetails, PendingDataDetails, RestorePlan
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.vault import Vault

NODE_READY_SECONDS = 600.0
"""Includes the time to pull the images of the network plugin."""

DATASTORE = "datastore"
_PARALLEL_READS = 4


class NodeSetups:
    """Reads the old nodes' files and derives each new node's configuration from them. Thread-safe.

    The files contain secrets and are kept in memory only.

    Args:
        endpoint: the new endpoint of an external datastore; empty to keep the old one.
    """

    def __init__(
        self,
        plan: RestorePlan,
        vaults: Mapping[str, Vault],
        sources: Mapping[str, SourceEntry],
        machines: TargetMachines,
        *,
        endpoint: str = "",
    ) -> None:
        self.endpoint = endpoint
        self._planned = planned_nodes(plan, cluster_plan.FILES)
        self._vaults, self._sources, self._machines = vaults, sources, machines
        self._fresh = plan.mode == MANIFESTS
        self._lock = threading.RLock()
        self.topology: Mapping[str, Any] = {}
        """The backed-up topology, available after the first call of ``old_nodes``."""
        self._old_nodes: dict[str, OldNode] = {}
        self._setups: dict[str, NodeSetup] = {}

    def old_nodes(self) -> dict[str, OldNode]:
        """Return the old node that each machine replaces, by machine name.

        Raises:
            VerificationFailed: an archive does not match its checksum.
        """
        with self._lock:
            if not self._old_nodes:
                with ThreadPoolExecutor(_PARALLEL_READS, "files") as pool:
                    future = pool.submit(read_topology, self._vaults, self._sources.get(TOPOLOGY))
                    sources = {planned.source for planned in self._planned.values() if planned.source}
                    archives = dict(zip(sources, pool.map(self._read_archive, sources), strict=True))
                self.topology = future.result()
                self._old_nodes = {
                    name: find_predecessor(planned, self.topology, archives) for name, planned in self._planned.items()
                }
            return self._old_nodes

    def token(self) -> str:
        """Return the token that decrypts the datastore's bootstrap data, or raise ``WrongKey``."""
        old_nodes = self.old_nodes()
        servers = [old_nodes[name] for name, planned in self._planned.items() if planned.role == SERVER]
        return find_cluster_token(servers, self._sources[DATASTORE].details["bootstrap"])

    def settings(self) -> k3s.K3sSettings:
        """Return the k3s settings of the node that the first server replaces."""
        return k3s.parse_settings(self.old_nodes()[self._machines.first].contents)

    def missing_files(self) -> list[str]:
        """Return a warning for each file that a node's settings refer to but that was not backed up."""
        warnings = []
        for name, old in self.old_nodes().items():
            unit = install_k3s.UNITS[self._planned[name].role]
            missing = referenced_files.find_referenced_files(old.contents, unit).missing
            warnings += [referenced_files.missing_file_warning(old.name, reference.path) for reference in missing]
        return warnings

    def for_node(self, name: str, call: StepCall) -> NodeSetup:
        """Return a machine's configuration. The ``server`` and ``mark`` steps of all machines must be done.

        Raises:
            SourceFailed: the old node's files cannot be parsed.
        """
        with self._lock:
            if name not in self._setups:
                rebuild = self._rebuild_settings(call)
                self._setups[name] = rewrite_node_config(
                    self.old_nodes()[name], self._machines.machine(name, call), rebuild
                )
            return self._setups[name]

    def cni_comes_from_manifests(self, call: StepCall) -> bool:
        """Return whether the pod network is only installed with the manifests, after all nodes have joined."""
        return self._fresh and not self.for_node(self._machines.first, call).flannel

    def _rebuild_settings(self, call: StepCall) -> RebuildSettings:
        new_nodes = {name: self._machines.machine(name, call) for name in self._planned}
        pairs = pair_nodes(self._planned, self.old_nodes(), new_nodes)
        if self._fresh:
            token = install_k3s.ensure_new_token(self._machines.node(self._machines.first, call))
            return RebuildSettings(pairs, etcd=self._uses_embedded_etcd(), token=token, fresh=True)
        kind = self._sources[DATASTORE].details["datastore"]
        return RebuildSettings(pairs, etcd=kind == "embedded-etcd", token=self.token(), endpoint=self.endpoint)

    def _uses_embedded_etcd(self) -> bool:
        servers = sum(planned.role == SERVER for planned in self._planned.values())
        original = self.settings()
        return servers > 1 or original.cluster_init or bool(original.server)

    def _read_archive(self, name: str) -> dict[str, NodeFile]:
        source = self._sources[name]
        with open_checked(self._vaults[source.vault], source) as reader:
            return read_node_files(reader)


class NodeSteps:
    """The actions that set up and start the nodes."""

    def __init__(
        self, context: RestoreContext, machines: TargetMachines, setups: NodeSetups, admin_api: AdminApi
    ) -> None:
        self._context, self._machines, self._setups, self._admin_api = context, machines, setups, admin_api

    def actions(self) -> dict[str, StepAction]:
        """Return the actions by name."""
        return {
            cluster_plan.K3S: StepAction(self._install_k3s),
            cluster_plan.FILES: StepAction(self._write_files),
            cluster_plan.DATASTORE: StepAction(self._restore_datastore),
            cluster_plan.FIRST_START: StepAction(self._first_start),
            cluster_plan.REMOVE_STALE_OBJECTS: StepAction(self._remove_stale_objects),
            cluster_plan.START: StepAction(self._start),
            cluster_plan.JOIN: StepAction(self._join),
            cluster_plan.LABELS: StepAction(self._set_labels),
            cluster_plan.RESUME_WORKLOADS: StepAction(self._resume_workloads),
        }

    def _install_k3s(self, call: StepCall) -> None:
        details = call.step.details_as(NodeDetails)
        source = self._context.config.targets[self._context.plan.target].k3s
        install_k3s.ensure_k3s(self._machines.node(details.name, call), details.role, details.version, source)

    def _write_files(self, call: StepCall) -> None:
        name = call.step.details_as(NodeDetails).name
        setup = self._setups.for_node(name, call)
        install_k3s.write_node_files(self._machines.node(name, call), setup)
        for message in setup.notes:
            call.note(message)

    def _restore_datastore(self, call: StepCall) -> None:
        name = call.step.details_as(NodeDetails).name
        node, settings = self._machines.node(name, call), self._setups.for_node(name, call).settings
        if call.is_retry and settings.endpoint:
            # The user may have changed datastore_endpoint since the files were written. No k3s has started yet.
            for machine in self._machines.planned:
                if f"{cluster_plan.FILES} {machine}" in call.results:
                    install_k3s.write_node_files(
                        self._machines.node(machine, call), self._setups.for_node(machine, call)
                    )
        source = self._context.sources[DATASTORE]
        archive = DatastoreArchive(self._context.vaults[source.vault], source)
        match DatastoreType(source.details["datastore"]):
            case DatastoreType.EMBEDDED_ETCD:
                restore_etcd(node, settings, archive, call.restore, token=self._setups.token())
            case DatastoreType.SQLITE:
                restore_sqlite(node, settings, archive, call.restore)
            case DatastoreType.POSTGRESQL:
                bin_dirs = tuple(self._context.config.postgresql.bin_dirs)
                restore_postgresql(node, settings, archive, call.restore, bin_dirs)
            case DatastoreType.EXTERNAL_ETCD:
                # By resuming, the user confirms that etcd has been restored.
                if not call.is_retry:
                    raise RestoreFailed(
                        "an external etcd must be restored manually", external_etcd_hint(self._context, self._setups)
                    )
        install_k3s.write_user_credentials(node, self._setups.for_node(name, call))

    def _first_start(self, call: StepCall) -> None:
        name = self._machines.first
        start_api_only(self._machines.node(name, call), self._setups.for_node(name, call).settings)

    def _remove_stale_objects(self, call: StepCall) -> None:
        """Suspend workloads before deleting the CloudNativePG Clusters, which identify the database clients."""
        if call.is_retry:
            self._first_start(call)  # k3s is not enabled yet, so it is down if the server has rebooted
        api, pending = self._admin_api.api(call), call.step.details_as(PendingDataDetails)
        cnpg_clusters = [parse_cluster_name(name) for name in pending.clusters]
        backup_time = self._context.sources[DATASTORE].ended
        assert backup_time is not None  # noqa: S101 - only a summary omits it
        cluster_api.require_restored_datastore(api, backup_time)
        claims = list_items(api, stale_objects.CLAIMS.path)
        cnpg_claims = frozenset(
            claim for postgres in cnpg_clusters for claim in cnpg_recreate.find_cluster_claims(postgres, claims)
        )
        request = stale_objects.CleanupRequest(
            restore=call.restore,
            backup_time=backup_time,
            ignored_claims=cnpg_claims,
            hosts=(*database_hosts(self._context), *pending.services),
            replaced_volumes=frozenset(pending.replaced_volumes),
            nodes=frozenset(self._machines.machine(name, call).name for name in self._machines.planned),
            restored_claims=pending.claims,
            successors=node_successors(self._machines, call),
        )
        cleanup = cluster_api.remove_stale_objects(api, request)
        for volume in cleanup.lost:
            if (volume.namespace, volume.claim) in pending.claims:
                continue
            users = f", used by {', '.join(volume.used_by)}" if volume.used_by else ""
            call.warn(f"the volume {volume.namespace}/{volume.claim} will be empty{users}")
        for message in cleanup.warnings:
            call.warn(message)
        for postgres in cnpg_clusters:
            databases = planned_databases(self._context, postgres)
            for warning in cnpg_recreate.remove_old_cluster(api, postgres, databases, call.restore):
                call.warn(f"{postgres}: {warning}")

    def _start(self, call: StepCall) -> None:
        name = call.step.details_as(NodeDetails).name
        start_all_components(self._machines.node(name, call), self._setups.for_node(name, call).settings)

    def _join(self, call: StepCall) -> None:
        name = call.step.details_as(NodeDetails).name
        install_k3s.enable_k3s(self._machines.node(name, call), call.step.details_as(NodeDetails).role)
        self._wait_for_nodes(call, [self._machines.machine(name, call).name])

    def _set_labels(self, call: StepCall) -> None:
        api = self._admin_api.api(call)
        nodes = {name: self._machines.machine(name, call).name for name in self._machines.planned}
        self._wait_for_nodes(call, nodes.values())
        for name, node in nodes.items():
            cluster_api.set_labels(api, node, self._setups.for_node(name, call).labels)
        first = self._machines.first
        setup = self._setups.for_node(first, call)
        url = f"https://{join_host_port(self._machines.server(first, call).address, setup.settings.api_port)}"
        call.note(
            f"the new kubeconfig is {setup.kubeconfig} on {nodes[first]}; from other machines, use the server {url}"
        )

    def _wait_for_nodes(self, call: StepCall, nodes: Iterable[str]) -> None:
        network = not self._setups.cni_comes_from_manifests(call)
        cluster_api.wait_for_nodes(self._admin_api.api(call), nodes, NODE_READY_SECONDS, network=network)

    def _resume_workloads(self, call: StepCall) -> dict[str, Any]:
        resumed, refused = cluster_api.resume_workloads(self._admin_api.api(call))
        for workload in refused:
            call.partial(workload.name, reason=f"still suspended: {workload.reason}", retry=workload.command)
        if self._context.plan.request.is_rehearsal:
            # The user's manifest files may contain objects that a rehearsal excludes. The rest is already applied.
            return {"resumed": resumed}
        for name, planned in self._machines.planned.items():
            if planned.role == SERVER:
                install_k3s.remove_skip_files(
                    self._machines.node(name, call), self._setups.for_node(name, call).settings, SKIP_FILE_CONTENT
                )
        return {"resumed": resumed}


def external_etcd_hint(context: RestoreContext, setups: NodeSetups) -> str:
    """Return the commands that extract the plan's snapshot and restore an external etcd from it."""
    point = next(planned.point for planned in context.plan.sources if planned.source == DATASTORE)
    settings = setups.settings()
    settings = replace(settings, endpoint=setups.endpoint or settings.endpoint)
    commands = external_etcd_commands(settings, f"DIR/{output_name(context.sources[DATASTORE])}")
    return f"drkit restore --point {point} --only datastore --into DIR\n{commands}"


def find_predecessor(
    planned: NodeDetails, topology: Mapping[str, Any], archives: Mapping[str, Mapping[str, NodeFile]]
) -> OldNode:
    """Return the old node that a machine replaces or, for an additional machine, its template.

    Args:
        planned: the details of the machine's ``files`` step.
        archives: the backed-up files, by source name.
    """
    source, node = planned.source, planned.node
    files = archives.get(source, {})
    if node:
        return find_old_node(topology, node, files)
    template = find_old_node(topology, source.partition("/")[2], files)
    return OldNode(planned.name, internal=template.internal, external=template.external, files=files)


def pair_nodes(
    planned: Mapping[str, NodeDetails], old_nodes: Mapping[str, OldNode], new_nodes: Mapping[str, NewNode]
) -> tuple[tuple[OldNode, NewNode], ...]:
    """Pair each old node with its replacement."""
    # Additional machines come first, so that their template's addresses end up mapped to its real replacement.
    order = sorted(planned, key=lambda name: bool(planned[name].node))
    return tuple((old_nodes[name], new_nodes[name]) for name in order)
