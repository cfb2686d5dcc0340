"""Planning the nodes of a rebuilt cluster: which machine replaces which node, and the order in which they start."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from drkit.cluster import node_pools
from drkit.cluster.k3s import DatastoreType
from drkit.cluster.kube import fields
from drkit.common.errors import ConfigurationError, NoSuchPoint, PreflightFailed
from drkit.config.sections import Server
from drkit.interfaces.extraction import ExtractCall
from drkit.interfaces.restorer import Restorer
from drkit.sources.k3s.details import ETCD_HOST, DatastoreDetails, ServerFilesDetails
from drkit.sources.k3s.etcd_hosts.steps import (
    InstallEtcd,
    RestoreExternalEtcd,
    choose_etcd_members,
    choose_etcd_source,
)
from drkit.sources.k3s.referenced_files import missing_file_warning
from drkit.sources.k3s.restore.autoscaler import plan_autoscaler, without_autoscaled
from drkit.sources.k3s.restore.firewall_steps import plan_firewalls
from drkit.sources.k3s.restore.live_workloads import ReleaseWorkloads, SuspendDataUsers
from drkit.sources.k3s.restore.node_setups import DATASTORE, WriteNodeFiles, has_wireguard
from drkit.sources.k3s.restore.node_steps import (
    InstallK3s,
    JoinCluster,
    LabelNodes,
    MarkMachine,
    RemoveStaleObjects,
    RestoreDatastore,
    ResumeWorkloads,
    StartApi,
    StartServer,
)
from drkit.sources.k3s.restore.unpack_files import unpack_node_files
from drkit.sources.k3s.restore.vpn_steps import JoinTailnet, StartWireguard
from drkit.sources.objects.details import ExportDetails
from drkit.steps.base import Step
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.request import RestoreMode
from drkit.target.infrastructure import SSH, provider_name
from drkit.target.machines import assign_old_nodes, server_step_id
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import open_checked, read_json_archive
from drkit.vault.points.descriptor import SourceEntry

_CONTROL_PLANE = "node-role.kubernetes.io/control-plane"


class DatastoreRestorer(Restorer):
    """The datastore is restored as a part of the first server; see ``NodeRestorer``."""

    rebuilds = RestoreMode.ETCD
    needs_rebuild = True


class TopologyRestorer(Restorer):
    """The topology needs no step: it tells the other steps what to create."""

    describes_cluster = True
    needs_rebuild = True

    def plan(self, draft: PlanDraft) -> None:
        draft.used_sources += [source.name for source in draft.of_kind("topology")]

    def read_topology(self, vaults: Mapping[str, Vault], source: SourceEntry) -> dict[str, Any]:
        return read_json_archive(vaults, source)


class HostRestorer(Restorer):
    """The files of a host, which only ``NodeRestorer`` plans steps for."""

    describes_cluster = True
    needs_rebuild = True
    unpacks = True

    def extract(self, extraction: ExtractCall) -> None:
        with extraction.directory() as directory, open_checked(extraction.vault, extraction.source) as reader:
            unpack_node_files(reader, directory)


class NodeRestorer(HostRestorer):
    """Plans all machines, including those whose files were not backed up."""

    def plan(self, draft: PlanDraft) -> None:
        datastore = None
        if draft.mode is RestoreMode.ETCD:
            datastore = DatastoreDetails.of(draft.sources[DATASTORE]).datastore
        draft.machines = _choose_machines(draft)
        _check_failover_placement(draft)
        files = {machine: _choose_files(draft, machine) for machine in draft.machines}
        if datastore:
            draft.used_sources += [source.name for source in draft.of_kind(ETCD_HOST)]
            _check_server_count(draft, datastore)
            _check_token(draft, files[draft.machines[0]])
        if datastore is DatastoreType.EXTERNAL_ETCD:
            draft.etcd_members = choose_etcd_members(draft)
        prepared = _prepare_machines(draft, files)
        started = _start_first_server(draft, datastore, prepared[draft.machines[0]])
        draft.add(RestorePhase.NODES, LabelNodes(), *_join_nodes(draft, datastore, started, prepared))
        plan_autoscaler(draft)
        draft.add(RestorePhase.RESUME, ResumeWorkloads(rehearsal_expires=draft.request.expires))

    def complete_partial(self, draft: PlanDraft) -> None:
        request = draft.request
        phases = {phase for phase, steps in draft.steps.items() if any(step.loads_source for step in steps)}
        is_copy = request.namespaces or request.policies.isolates_workloads or request.new_name
        if request.policies.swaps_live_data and (draft.pending.offline_sources or draft.pending.clusters):
            draft.add(RestorePhase.SUSPEND, SuspendDataUsers())
        if phases and draft.namespaces:
            draft.add(RestorePhase.RESUME, ReleaseWorkloads(namespaces=tuple(draft.namespaces) if is_copy else ()))
        elif phases - {RestorePhase.EXTERNAL_DATA} and not (request.paths or is_copy):
            draft.add(RestorePhase.RESUME, ReleaseWorkloads())

    def node_of(self, source: SourceEntry) -> str:
        return source.name.partition("/")[2]


def _prepare_machines(draft: PlanDraft, files: Mapping[PlannedMachine, str]) -> dict[PlannedMachine, str]:
    """Return, for each machine, the step after which k3s may start on it."""
    add = partial(draft.add, RestorePhase.NODES)
    version = _k3s_version(draft)
    marked = {
        machine: add(MarkMachine(machine=machine), server_step_id(machine.name)) for machine in draft.all_machines
    }
    installed = {machine: add(InstallK3s(machine=machine, version=version), marked[machine]) for machine in files}
    protected = plan_firewalls(draft, files[draft.machines[0]], marked) or marked.values()
    connected = [add(step, *protected) for step in _vpn_steps(draft, files.values())]
    prepared = {}
    for machine, source in files.items():
        step = WriteNodeFiles(machine=machine, source=source, with_token=draft.mode is RestoreMode.ETCD)
        # Every node's configuration may refer to the new address of any other node.
        # k3s's installer removes the service's unit and environment, tokens included, and writes its own.
        prepared[machine] = add(step, *protected, installed[machine], *connected)
    return prepared


def _vpn_steps(draft: PlanDraft, files: Iterable[str]) -> Iterator[Step]:
    sources = [draft.sources[name] for name in files if name]
    if any(map(has_wireguard, sources)):
        yield StartWireguard()
    if (
        any(ServerFilesDetails.of(source).uses_tailscale for source in sources)
        and not draft.policies.isolates_workloads
    ):
        yield JoinTailnet()


def _restore_datastore(draft: PlanDraft, datastore: DatastoreType, prepared: str) -> str:
    add = partial(draft.add, RestorePhase.NODES)
    first = draft.machines[0]
    if datastore is not DatastoreType.EXTERNAL_ETCD:
        return add(RestoreDatastore(machine=first, datastore=datastore), prepared)
    installed = [
        add(InstallEtcd(machine=member, source=choose_etcd_source(draft, member)), MarkMachine(machine=member).id)
        for member in draft.etcd_members
    ]
    return add(RestoreExternalEtcd(machine=first), prepared, *installed)


def _start_first_server(draft: PlanDraft, datastore: DatastoreType | None, prepared: str) -> str:
    add = partial(draft.add, RestorePhase.NODES)
    machine = draft.machines[0]
    if datastore is None:
        return add(StartServer(machine=machine, fresh=True), prepared)
    restored = _restore_datastore(draft, datastore, prepared)
    api_started = add(StartApi(machine=machine), restored)
    cleaned = add(RemoveStaleObjects(), api_started)
    return add(StartServer(machine=machine), cleaned)


def _join_nodes(
    draft: PlanDraft, datastore: DatastoreType | None, started: str, prepared: Mapping[PlannedMachine, str]
) -> list[str]:
    """Servers with embedded etcd join one at a time. Agents wait for all servers, but not for each other."""
    after = [started]
    for role in ("server", "agent"):
        one_at_a_time = role == "server" and datastore in {None, DatastoreType.EMBEDDED_ETCD}
        joined: list[str] = []
        for machine in draft.machines[1:]:
            if machine.role == role:
                needs = joined[-1:] if one_at_a_time and joined else after
                joined.append(draft.add(RestorePhase.NODES, JoinCluster(machine=machine), *needs, prepared[machine]))
        after = joined or after
    return after


def _choose_machines(draft: PlanDraft) -> list[PlannedMachine]:
    target = draft.request.target
    provider = provider_name(draft.request.target, draft.target)
    old_servers, old_agents = _old_node_names(draft)
    servers = _machine_names(draft.target.servers)
    agents = _machine_names(draft.target.agents)
    if not servers and provider != SSH:
        servers = old_servers
        agents = agents or without_autoscaled(draft, old_agents)
    if not servers:
        raise ConfigurationError(
            f"targets.{target}.servers: expected the names of the machines that will run k3s server",
            f"add it: targets: {{{target}: {{servers: [k3s-1]}}}}",
        )
    if duplicates := sorted(name for name, count in Counter(servers + agents).items() if count > 1):
        raise ConfigurationError(f"targets.{target}: {', '.join(duplicates)} is listed twice")
    pairs = (*assign_old_nodes(servers, old_servers), *assign_old_nodes(agents, old_agents))
    return [
        PlannedMachine(name=name, role="server" if name in servers else "agent", old_node=node) for name, node in pairs
    ]


def _machine_names(machines: Iterable[str | Server]) -> list[str]:
    return [machine if isinstance(machine, str) else machine.name for machine in machines]


def _old_node_names(draft: PlanDraft) -> tuple[list[str], list[str]]:
    """Return the names of the old servers and the old agents.

    Without a topology, the nodes are those with backed-up files, and only the datastore's node counts as a server.
    """
    nodes = draft.topology.get("nodes") or ()
    if nodes:
        servers = sorted(str(node["name"]) for node in nodes if _CONTROL_PLANE in node["labels"])
        return servers, sorted(str(node["name"]) for node in nodes if _CONTROL_PLANE not in node["labels"])
    names = [source.name.partition("/")[2] for source in draft.of_kind("server-files")]
    datastore = draft.sources.get("datastore")
    server = DatastoreDetails.of(datastore).server if datastore is not None else ""
    return [server] if server in names else [], [name for name in names if name != server]


def _choose_files(draft: PlanDraft, machine: PlannedMachine) -> str:
    """Return the source with the old node's files or else with those of another server, or an agent of its pool."""
    node = machine.old_node
    if own := draft.sources.get(f"server-files/{node}"):
        for path in ServerFilesDetails.of(own).not_archived:
            draft.warn(missing_file_warning(node, path))
        return own.name
    servers, agents = _old_node_names(draft)
    pool = [agent for agent in agents if node_pools.pool_pattern(agent) == node_pools.pool_pattern(node)]
    is_autoscaled = node_pools.is_autoscaled(node, fields.items(draft.topology, "autoscaler", "pools"))
    for template in servers if machine.role == "server" else pool if is_autoscaled else ():
        if other := draft.sources.get(f"server-files/{template}"):
            reason = f"no files of {node} were backed up" if node else "the old cluster had fewer servers"
            draft.warn(f"{machine.name}: {reason}; it is set up like {template}")
            return other.name
    if is_autoscaled:
        draft.warn(f"{machine.name}: no files of its pool were backed up; it gets k3s's defaults, and its labels")
    return ""


def _check_failover_placement(draft: PlanDraft) -> None:
    agents = sum(machine.role == "agent" for machine in draft.machines)
    if draft.config.failover and agents <= 1 < len(_old_node_names(draft)[1]):
        draft.warn("pods may stay pending, including CoreDNS: drkit harden --failover has placed them on two agents")


def _check_server_count(draft: PlanDraft, datastore: DatastoreType) -> None:
    servers = sum(machine.role == "server" for machine in draft.machines)
    if datastore is DatastoreType.SQLITE and servers > 1:
        raise PreflightFailed(
            f"the datastore is SQLite, which supports only one server, but target {draft.request.target} has {servers}",
            "configure one server, or restore with --mode manifests",
        )


def _check_token(draft: PlanDraft, files: str) -> None:
    """Check that the backup has the token that was valid when the snapshot was taken."""
    if not files:
        raise NoSuchPoint(
            "mode etcd needs the cluster's token, and no server's files were backed up",
            "restore with --mode manifests, or choose another point: drkit points",
        )
    if draft.points[files] != draft.points[DATASTORE]:
        draft.warn(
            f"the datastore is from {draft.points[DATASTORE]} and its token from {draft.points[files]}: "
            "the restore will fail if the token changed in between"
        )


def _k3s_version(draft: PlanDraft) -> str:
    versions = [DatastoreDetails.of(source).k3s for source in draft.of_kind(DATASTORE)]
    versions += [ExportDetails.of(source).versions.get("kubernetes", "") for source in draft.of_kind("manifests")]
    return next((version for version in versions if "k3s" in version), "")
