"""The steps of a repair, in five stages. Each may be empty.

1. The lost nodes are fenced. One that still answers hands its files over.
2. New machines are prepared, by the steps of a rebuild.
3. The API server comes back, from the survivor's etcd or from the backup.
4. The lost nodes leave the cluster, the new ones join, and the lost claims get new volumes.
5. ``drkit.yaml`` gets the new nodes, and an undo loads the lost data. Its pods have waited at the gate.
"""

from collections.abc import Mapping, Sequence
from functools import partial

from drkit.cluster.k3s import DatastoreType
from drkit.cluster.workloads.claims import claim_key
from drkit.common.errors import PreflightFailed
from drkit.common.values import Ref
from drkit.config.sections import LiveTarget, Server
from drkit.restore.rebuild.host_plan import plan_the_rest
from drkit.restore.rebuild.node_plan import choose_file_source, prepare_machines
from drkit.restore.rebuild.node_setups import DATASTORE, WriteNodeFiles, has_wireguard
from drkit.restore.rebuild.node_steps import EnableManifests, JoinCluster, StartApi, StartK3sServer
from drkit.restore.rebuild.provision import CreateMachine, provision_steps
from drkit.restore.repair.living_nodes import repair_of
from drkit.restore.repair.load_steps import LoadLostData, SwitchNodes
from drkit.restore.repair.newer_state import KeepNewerState, ListContainers, RestartWatchers, StopAgents
from drkit.restore.repair.node_steps import (
    FenceNodes,
    FinishNodes,
    HoldLostData,
    KeepServer,
    RemoveNodes,
    ReplaceDatastore,
    ReplaceInstances,
    ReplaceMachine,
    ResetQuorum,
    RestartMachines,
    RestartNodes,
)
from drkit.restore.repair.stakes import copied_sources
from drkit.sources.k3s.details import DatastoreDetails
from drkit.sources.volumes.surviving_steps import RenewClaim
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.repair import Damage, Repair, spare_command


def plan_repair(draft: PlanDraft) -> None:
    """Add the steps for what the survey has found.

    Raises:
        PreflightFailed: a k3s server must be replaced, and the target has no machine; or the nodes need WireGuard.
    """
    add = partial(draft.add, RestorePhase.NODES)
    repair = repair_of(draft)
    lost_names = ", ".join(node.name for node in repair.lost)
    draft.used_sources += draft.sources

    if repair.damage in {Damage.STOPPED, Damage.SILENT}:
        add(RestartMachines(nodes=lost_names) if repair.lost else RestartNodes())
        return

    fenced = [add(FenceNodes(nodes=lost_names))] if repair.lost else []
    if repair.damage is Damage.DATASTORE:
        fenced = [add(ListContainers(), *fenced)]

    new_machines = _choose_machines(draft, repair)
    prepared = _prepare(draft, repair, new_machines, fenced)

    has_api = _bring_back_api(draft, repair, prepared, fenced)
    has_lost_data = bool(repair.data.sources or repair.data.files)
    if has_lost_data:
        has_api = [add(HoldLostData(), *has_api)]

    # A new node may take the name of a lost one, which is known once its machine exists. Until the machines are ready
    # to join, a lost node can come back and keep its place.
    removed = [add(RemoveNodes(nodes=lost_names), *has_api, *prepared.values())] if repair.lost else has_api
    joined = _join(draft, repair, prepared, removed)

    for claim in repair.data.claims:
        add(RenewClaim(claim=claim_key(claim), manifest=claim), joined)
    if repair.data.instance_claims or repair.data.clusters:
        add(ReplaceInstances(), joined)

    if repair.lost:
        draft.add(RestorePhase.DATA, LoadLostData(), draft.add(RestorePhase.DATA, SwitchNodes()))

    _name_losses(draft, repair)


def _choose_machines(draft: PlanDraft, repair: Repair) -> list[PlannedMachine]:
    """Return a machine for each lost node that can get one, k3s servers first."""
    target = draft.target
    lost = sorted(repair.lost, key=lambda node: node.role != "server")
    names: list[str] = []

    if target.creates_machines:
        names = [node.name for node in lost]
    elif not isinstance(target, LiveTarget):
        names = _usable_spares(draft, repair)

    if draft.request.without_replacement:
        names = []

    machines = [
        PlannedMachine(name=name, role=node.role, old_node=node.name) for name, node in zip(names, lost, strict=False)
    ]
    roles = [node.role for node in repair.survivors] + [machine.role for machine in machines]
    if "server" not in roles:
        raise PreflightFailed(
            f"{lost[0].name} must be replaced, and there is no machine for that",
            f"name a spare machine: {spare_command()}",
        )

    if repair.stranded and not machines and not draft.request.without_replacement:
        raise PreflightFailed(
            f"{', '.join(repair.stranded)} cannot run on the other nodes, and there is no machine for a new one",
            f"name a spare machine, which may be the reinstalled node: {spare_command()}\n"
            "or move the data to the other nodes, and change the nodeSelector yourself: --without-replacement",
        )

    return machines


def _usable_spares(draft: PlanDraft, repair: Repair) -> list[str]:
    """Return the names of the spare machines that are no nodes, or refuse if one is needed that cannot be used."""
    target = draft.target
    addresses_in_use = {address for node in repair.survivors for address in (node.address, *node.ips)}
    spares = [spare for spare in (*target.agents, *reversed(target.servers)) if isinstance(spare, Server)]

    names = []
    refusals = []
    for spare in (spare for spare in spares if spare.address not in addresses_in_use):
        if any(node.is_readable and spare.address in {node.address, *node.ips} for node in repair.lost):
            refusals.append(
                PreflightFailed(
                    f"the spare at {spare.address} is still a node, with its data",
                    "name another machine, or reinstall this one",
                )
            )
        elif any(node.name == spare.name for node in repair.survivors):
            hint = f"give it another name in targets.{draft.request.target}"
            refusals.append(
                PreflightFailed(f"the spare at {spare.address} has the name of the node {spare.name}", hint)
            )
        else:
            names.append(spare.name)

    if refusals and len(names) < len(repair.lost) and not draft.request.without_replacement:
        raise refusals[0]
    return names


def _prepare(
    draft: PlanDraft, repair: Repair, new_machines: Sequence[PlannedMachine], fenced: Sequence[str]
) -> dict[PlannedMachine, str]:
    """Add the steps after which k3s may start on each machine, and return their ids."""
    add = partial(draft.add, RestorePhase.NODES)

    draft.machines = list(new_machines)
    file_sources = {machine: choose_file_source(draft, machine) for machine in draft.machines}
    prepared = {}

    if any(has_wireguard(draft.sources[source]) for source in file_sources.values() if source):
        raise PreflightFailed(
            "the nodes are connected through WireGuard, in which drkit cannot replace a single one",
            "use the other nodes with --without-replacement, or rebuild: drkit restore --to new-cluster --switch-off",
        )

    if draft.machines:
        for step in provision_steps(draft):
            add(ReplaceMachine(**dict(step)) if isinstance(step, CreateMachine) else step, *step.needs, *fenced)
        plan_the_rest(draft, file_sources)
        prepared = prepare_machines(draft, file_sources)

    if server := repair.kept_server:
        machine = PlannedMachine(name=server.name, role="server", old_node=server.name)
        draft.machines = [machine]
        kept = add(KeepServer(machine=machine), *fenced)
        prepared[machine] = add(WriteNodeFiles(machine=machine, source=choose_file_source(draft, machine)), kept)

    return prepared


def _bring_back_api(
    draft: PlanDraft, repair: Repair, prepared: Mapping[PlannedMachine, str], fenced: Sequence[str]
) -> list[str]:
    add = partial(draft.add, RestorePhase.NODES)

    if repair.damage is Damage.QUORUM and repair.server:
        return [add(ResetQuorum(server=repair.server.name), *fenced)]
    if repair.damage is not Damage.DATASTORE:
        return list(fenced)

    server = draft.machines[0]
    datastore = DatastoreDetails.of(draft.sources[DATASTORE]).datastore
    if datastore not in {DatastoreType.EMBEDDED_ETCD, DatastoreType.SQLITE}:  # it has outlived the k3s server
        return [add(StartApi(machine=server), prepared[server])]

    restored = add(ReplaceDatastore(machine=server, datastore=datastore), prepared[server])
    return [add(KeepNewerState(), add(StartApi(machine=server), add(StopAgents(), restored)))]


def _join(draft: PlanDraft, repair: Repair, prepared: Mapping[PlannedMachine, str], removed: Sequence[str]) -> str:
    """Add the steps that start the nodes, and return the id of the last. etcd takes one new member at a time."""
    add = partial(draft.add, RestorePhase.NODES)
    joining = list(draft.machines)

    if repair.damage is Damage.DATASTORE:
        removed = [add(StartK3sServer(machine=joining.pop(0)), *removed)]

    previous = add(RestartNodes(), *removed)
    if any(isinstance(step, KeepNewerState) for step in draft.steps[RestorePhase.NODES]):
        previous = add(RestartWatchers(), previous)

    for machine in joining:
        previous = add(JoinCluster(machine=machine), previous, prepared[machine])

    if not draft.machines:
        return previous
    return add(EnableManifests(), add(FinishNodes(), previous))


def _name_losses(draft: PlanDraft, repair: Repair) -> None:
    copied = copied_sources(repair, draft.request)

    for name in repair.data.without_backup:
        if not (draft.config.skips_volume(Ref.parse(name)) or f"volumes/{name}" in copied):
            draft.warn_of_loss(
                f"{name} was on a lost node and has no backup: it will be empty",
                "if the node's disk can be repaired, do that instead",
            )

    for node in repair.lost:
        if node.name in repair.working and not node.is_readable:
            draft.warn_of_loss(
                f"{node.name} works, but drkit cannot log in to copy its files",
                "check the firewall and the SSH key: drkit setup check",
            )

    gone = {node.name for node in repair.lost} - {machine.name for machine in draft.machines}
    for workload, nodes in sorted(draft.topology.get("pinned_workloads", {}).items()):
        if gone.issuperset(nodes):
            draft.require_by_hand(
                f"put the name of another node into {workload}",
                "select the node by a label of your own, which its replacement gets too",
            )
