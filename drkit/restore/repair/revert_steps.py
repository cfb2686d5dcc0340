"""The steps that take a repair back. A step of the repair records each before the change that it reverts.

They run in the opposite order: ``drkit.yaml``, the claims, the Nodes, the datastore, the machines, and last the gate.
"""

from contextlib import suppress
from functools import partial
from pathlib import PurePosixPath
from typing import Any, ClassVar, Final

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served, patch_if_exists
from drkit.cluster.kube.resources import CLAIMS, NODES
from drkit.cluster.nodes.base import Node
from drkit.cluster.workloads.claims import VOLUMES, affinity_hostnames, claim_key
from drkit.common.errors import KubeRefused, NodeUnreachable, PreflightFailed, RestoreFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.config import loader
from drkit.config.references import KeyPath
from drkit.restore.cutover.delete_resources import DeletedResources, delete_resources
from drkit.restore.rebuild import install_k3s
from drkit.restore.rebuild.datastore import copy_datastore_back, previous_datastore
from drkit.restore.rebuild.install_k3s import UNITS
from drkit.restore.rebuild.node_setups import NodeSetups
from drkit.restore.rebuild.node_steps import JoinCluster, RestoreDatastore, StartK3sServer
from drkit.restore.repair.examine import BOOT_SECONDS, await_nodes, has_working_api, look_at
from drkit.restore.repair.living_nodes import (
    REMOVAL_SECONDS,
    await_deletion,
    config_file,
    discover_dumps,
    has_started,
    living_node,
    open_volumes,
    record_directory,
    remove_node,
    repair_of,
    set_aside,
    write_configuration,
)
from drkit.restore.workloads.node_data import LOCAL_PATH, stop_node
from drkit.restore.workloads.save_sources import look_for_volumes, save_sources
from drkit.sources.k3s.config_editor import K3sConfigEditor
from drkit.sources.kinds import allow_writes
from drkit.sources.volumes.steps import claim_path
from drkit.sources.volumes.surviving_steps import RETAIN, unbound_claim
from drkit.steps.base import RestoreContext, Stake, Step, StepCall, StepCategory
from drkit.steps.leftovers import forget_leftover
from drkit.steps.repair import Damage, ExaminedNode, NodeAccess, NodeCondition
from drkit.target.admin_api import AdminApi, admin_api
from drkit.target.fenced_nodes import update_fenced_nodes
from drkit.target.gate.keeper import gatekeeper
from drkit.target.gate.model import AwaitedData, Gate, GateStage
from drkit.target.infrastructure import Infrastructure
from drkit.target.machines import TargetMachines


def awaited_data(context: RestoreContext) -> list[AwaitedData]:
    """Return all that pods must not start without. A volume without a backup may yet come from its node."""
    data = repair_of(context).data

    return [
        AwaitedData(source=item.source, location=item.location, retry=context.plan.command)
        for item in (*data.sources, *data.files)
    ]


def hold_lost_data(call: StepCall) -> None:
    """Close the gate for the ``awaited_data``."""
    keeper = gatekeeper(call)
    gate = keeper.read() or Gate(stage=GateStage.WAITING)

    keeper.close(gate.awaiting(awaited_data(call.context)))


def record_fence(call: StepCall) -> None:
    """Record how the lost nodes get their place back from the machines that will replace them."""
    repair = repair_of(call.context)
    if repair.has_api and awaited_data(call.context):
        call.before_change(ReleaseLostData())

    call.before_change(StartOldNodes())
    call.before_change(GiveUpNewMachines())


def record_datastore(call: StepCall, server: ExaminedNode) -> None:
    """Record how a k3s server gets its present datastore back."""
    settings = call.context.shared(NodeSetups).live_settings(server)

    call.before_change(StartOldNodes())
    call.before_change(BringBackDatastore(node=server, directory=previous_datastore(settings, call.context.restore_id)))


def record_removal(call: StepCall, api: KubeApi) -> None:
    """Record the lost Nodes, their claims and their volumes. In a datastore that the revert drops, none matters."""
    repair = repair_of(call.context)
    has_other_datastore = repair.damage is Damage.QUORUM or call.context.plan.steps_of(RestoreDatastore)
    if has_other_datastore:
        return

    if any(node.role == "server" for node in repair.lost):
        call.before_change(NoWayBack(reason="it has removed a k3s server from a datastore that has gone on since"))
        return

    nodes = (get_if_exists(api, NODES.object_path("", node.name)) for node in repair.lost)
    call.before_change(ReadmitNodes(nodes=tuple(_to_recreate(node) for node in nodes if node)))

    for claim in repair.data.claims:
        if volume := get_if_exists(api, f"{VOLUMES}/{claim['spec']['volumeName']}"):
            call.before_change(RebindClaim(claim=claim, volume=_to_recreate(volume)))


def _to_recreate(obj: Object) -> Object:
    metadata = {key: obj["metadata"].get(key, {}) for key in ("name", "labels", "annotations")}
    return {"apiVersion": "v1", "kind": obj["kind"], "metadata": metadata, "spec": obj["spec"]}


class _NewerData(Stake):
    """What was written since the repair has let pods run: on the new machines, and in the volumes that have moved."""

    def check(self, context: RestoreContext) -> None:
        if not self._is_unsaved(context):
            return

        can_be_powered_on = set()
        if context.target.creates_machines:
            infrastructure = context.shared(Infrastructure)
            statuses = infrastructure.provider.old_machine_statuses(infrastructure.desired)
            can_be_powered_on = {status.name for status in statuses if status.exists and status.off}

        taken_addresses = context.shared(TargetMachines).addresses()
        for node in repair_of(context).lost:
            has_given_address = node.address in taken_addresses
            is_own_spare = has_given_address and not context.target.creates_machines
            if is_own_spare or node.access is NodeAccess.BLANK:
                raise PreflightFailed(
                    f"{node.name} was reinstalled, so it cannot take its place again; nothing was changed",
                    "to bring back earlier data: drkit undo NAME",
                )

            if node.name in can_be_powered_on:
                continue
            if has_given_address or not look_at(context.config.cluster, node).is_readable:
                raise PreflightFailed(
                    f"{node.name} does not answer, so it cannot take its place again; nothing was changed",
                    "start it, or power it off if it is at Hetzner, and run this command again",
                )

    def secure(self, call: StepCall) -> None:
        context = call.context
        if not self._is_unsaved(context):
            return

        repair = repair_of(context)
        machines = context.shared(TargetMachines)
        new_nodes = _new_nodes(context)
        look_for_volumes(call, [*new_nodes, *(living_node(call, node) for node in repair.survivors)])

        if repair.has_api and (awaited := awaited_data(context)):
            hold_lost_data(call)
            gatekeeper(call).stop_users(awaited)

        for node in new_nodes:
            stop_node(node, machines.planned[node.name].role)

        volumes = [volume for node in new_nodes for volume in open_volumes(context, node)]
        lost_claims = {claim for item in repair.data.files for claim in item.location.claims}
        for survivor in repair.survivors:
            on_survivor = open_volumes(context, living_node(call, survivor))
            moved = [volume for volume in on_survivor if volume.claim in lost_claims]
            volumes += moved if repair.has_api else on_survivor

            # A prune deletes what is recorded, and another volume may get any path but one of local-path.
            for path in (volume.directory.path for volume in moved):
                if LOCAL_PATH.fullmatch(PurePosixPath(path).name):
                    record_directory(call, survivor, path)

        save_sources(call, "the files from after the repair", volumes, node=_AFTER_REPAIR)

    def _is_unsaved(self, context: RestoreContext) -> bool:
        return _has_run_pods(context) and not any(saved.node == _AFTER_REPAIR for saved in context.saves)


class _NewMachines(Stake):
    """The disks of the replacements. After an interrupted revert, they may have more than it has saved."""

    def secure(self, call: StepCall) -> None:
        context = call.context
        was_interrupted = any(step.id in context.started for step in context.plan.steps)

        for node in _new_nodes(context) if was_interrupted else ():
            with suppress(NodeUnreachable, DeadlineExceeded):  # that revert may have deleted it
                stop_node(node, context.shared(TargetMachines).planned[node.name].role)
                save_sources(call, f"the newest files of {node.name}", open_volumes(context, node), node=_AFTER_REPAIR)


_AFTER_REPAIR: Final = "(replacements)"
"""Stands for a node's name in the journal."""
_LET_PODS_RUN: Final = (StartK3sServer.action, JoinCluster.action, "restart")
NEWER_DATA = _NewerData()


def _has_run_pods(context: RestoreContext) -> bool:
    return any(has_started(context, action) for action in _LET_PODS_RUN)


def _new_nodes(context: RestoreContext) -> list[Node]:
    """Return the new machines on which k3s may have started."""
    machines = context.shared(TargetMachines)
    started = [
        name for name in machines.created if f"join {name}" in context.started or f"start {name}" in context.started
    ]

    return [machines.node(name) for name in started if not repair_of(context).kept_server]


class _RevertStep(Step):
    category = StepCategory.CLUSTER
    stakes: ClassVar[tuple[Stake, ...]] = (NEWER_DATA,)
    instead_of_done = "run the command again"


class NoWayBack(_RevertStep):
    """Stands for a change that cannot be taken back. It refuses the entire revert before that begins."""

    action = "no-way-back"
    title = "refuse the revert"

    reason: str

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        (step,) = context.plan.steps_of(cls)
        raise PreflightFailed(
            f"the repair cannot be taken back, because {step.reason}; nothing was changed",
            "finish it with drkit restore; if the replaced node answers, the next backup saves its files",
        )

    def run(self, call: StepCall) -> None:
        self.preflight(call.context)


class RestoreSettings(_RevertStep):
    """``settings`` has the earlier value of each key, or None if it was not set."""

    action = "restore-settings"
    title = "put the earlier nodes into drkit.yaml"

    settings: tuple[tuple[KeyPath, Any], ...]

    def run(self, call: StepCall) -> None:
        file = config_file(call.context)
        loader.update_config(file, dict(self.settings))

        # An earlier node may get its address back from its replacement, and has another host key.
        call.context.config = loader.load_config(file)


class RebindClaim(_RevertStep):
    """Both fields are the objects from before the repair. The files of the newer volume stay where they are."""

    action = "rebind-claim"
    title = "give the claim its earlier volume"

    claim: Object
    volume: Object

    @property
    def subject(self) -> str:
        return str(claim_key(self.claim))

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        ref = claim_key(self.claim)
        name = fields.name(self.volume)

        current = get_if_exists(api, claim_path(ref))
        newer_volume = fields.text(current, "spec", "volumeName")
        if current and newer_volume == name and not restorable.is_being_deleted(current):
            return

        if newer_volume not in {"", name}:
            patch_if_exists(api, f"{VOLUMES}/{newer_volume}", RETAIN)
            api.delete(f"{VOLUMES}/{newer_volume}")  # it stays until its claim is gone

        patch_if_exists(api, f"{VOLUMES}/{name}", RETAIN)
        for path in (claim_path(ref), f"{VOLUMES}/{name}"):
            api.delete(path)
            await_deletion(api, path, f"the deletion of {path}")

        reserved = {**self.volume["spec"], "claimRef": {"namespace": ref.namespace, "name": ref.name}}
        api.create(VOLUMES, {**self.volume, "spec": reserved})
        api.apply(claim_path(ref), unbound_claim(self.claim, volume=name), dry_run=False)


class ReadmitNodes(_RevertStep):
    """``nodes`` has the objects of the lost nodes, with the labels that their kubelets would not set again."""

    action = "readmit-nodes"
    title = "remove the new nodes, and admit the earlier ones again"

    nodes: tuple[Object, ...]

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        """Refuse to strand a claim that has got its first volume on a new node."""
        api = context.shared(AdminApi).reader()
        new_names = context.shared(TargetMachines).planned.keys()
        lost_volumes = {claim["spec"]["volumeName"] for claim in repair_of(context).data.claims}

        volumes = list_if_served(api, VOLUMES)
        on_new_nodes = {fields.name(volume) for volume in volumes if new_names & affinity_hostnames(volume["spec"])}
        bound_there = [
            claim_key(claim)
            for claim in list_if_served(api, CLAIMS.path)
            if fields.text(claim, "spec", "volumeName") in on_new_nodes - lost_volumes
        ]

        if newer := sorted(set(bound_there) - set(map(claim_key, repair_of(context).data.claims))):
            raise PreflightFailed(
                f"the earlier node does not have {', '.join(map(str, newer))}; nothing was changed",
                f"to move all volumes to another machine: drkit restore --node {next(iter(new_names))}",
            )

    def run(self, call: StepCall) -> None:
        context = call.context
        api = admin_api(call)
        lost = repair_of(context).lost
        new_names = context.shared(TargetMachines).planned

        for name in new_names:
            present = get_if_exists(api, NODES.object_path("", name))
            if present and present["metadata"]["uid"] not in {node.uid for node in lost}:
                remove_node(api, name, has_controllers=True)

        update_fenced_nodes(api, admit=[node.name for node in lost])
        for node in self.nodes:
            wait_for(f"the Node {fields.name(node)}", partial(_create_node, api, node), seconds=60, error=RestoreFailed)


def _create_node(api: KubeApi, node: Object) -> None:
    """Leave out the pod network's range, which another node may have by now."""
    spec = {key: value for key, value in node["spec"].items() if not key.startswith("podCIDR")}

    try:
        if get_if_exists(api, NODES.object_path("", fields.name(node))) is None:
            api.create(NODES.path, {**node, "spec": spec})
    except KubeRefused as error:  # the API server needs a moment to notice that the name is admitted
        raise NotReady(error.message) from error


class RestoreServerSetting(_RevertStep):
    """``server`` is the URL through which the node has joined before."""

    action = "restore-server-setting"
    title = "let the node join through {server} again"

    node: ExaminedNode
    server: str

    @property
    def subject(self) -> str:
        return self.node.name

    def run(self, call: StepCall) -> None:
        editor = K3sConfigEditor(call.context.shared(NodeSetups).live_files(self.node), UNITS[self.node.role])
        editor.set("server", self.server)

        write_configuration(living_node(call, self.node), editor)


class BringBackDatastore(_RevertStep):
    """``directory`` has the earlier datastore, unless the repair has ended before it could set that aside."""

    action = "bring-back-datastore"
    title = "set the datastore aside, and copy the earlier one back from {directory}"

    node: ExaminedNode
    directory: str

    def run(self, call: StepCall) -> None:
        context = call.context
        node = living_node(call, self.node)

        was_set_aside = node.run(["test", "-d", self.directory], deadline=REMOVAL_SECONDS).status == 0
        is_own_work = has_started(context, RestoreDatastore.action) or repair_of(context).damage is Damage.QUORUM
        is_fixed_by_user = not is_own_work and has_working_api(context.config, context.topology)
        if is_fixed_by_user or not was_set_aside:
            return

        set_aside(call, self.node)
        copy_datastore_back(node, context.shared(NodeSetups).live_settings(self.node), self.directory)


class GiveUpNewMachines(_RevertStep):
    """The provider also gives the earlier machines their names, addresses and load balancers back."""

    action = "give-up-machines"
    title = "delete the new machines, or release the spare ones"
    stakes = (NEWER_DATA, _NewMachines())

    def run(self, call: StepCall) -> DeletedResources:
        context = call.context
        if context.target.creates_machines:
            provider = context.shared(Infrastructure).provider
            return DeletedResources(resources=delete_resources(context.config, provider, context.restore_id))

        machines = context.shared(TargetMachines)
        used = {node.name for node in _new_nodes(context)}
        for name in machines.created:
            if name in used or has_started(context, RestoreDatastore.action):
                call.warn(f"reinstall {name} before you use it as a spare again")
            else:
                install_k3s.remove_marker(machines.node(name), context.restore_id)

        return DeletedResources()


class StartOldNodes(_RevertStep):
    """If the datastore has changed, the other nodes restart k3s, so that they forget what they have seen of it."""

    action = "start-old-nodes"
    title = "start the earlier nodes again"

    def run(self, call: StepCall) -> None:
        context = call.context
        repair = repair_of(context)

        if context.target.creates_machines:
            infrastructure = context.shared(Infrastructure)
            infrastructure.provider.power_on_old_machines(infrastructure.desired)

        stopped = {saved.node for saved in context.saves} | {node.name for node in repair.lost if node.is_readable}
        for node in repair.lost:
            forget_leftover(context.config.cluster.name, node)
            if node.name in stopped:
                self._start(call, node)

        for node in repair.survivors if repair.needs_api else ():
            if node.role == "agent" and has_started(context, "stop-agents"):
                install_k3s.stop_k3s(living_node(call, node), node.role)
            self._start(call, node)

        if _has_run_pods(context):
            self._name_unready(call)
        else:
            await_nodes(context.config, context.topology)

        if dumps := repair.copied_dumps:
            allow_writes(discover_dumps(context.config, dumps))

    def _name_unready(self, call: StepCall) -> None:
        """Let the revert go on, because only a further repair can replace a node that is still broken."""
        context = call.context
        earlier = [node.name for node in repair_of(context).lost]

        for node in await_nodes(context.config, context.topology, booting=earlier):
            if node.condition is not NodeCondition.READY:
                call.partial(f"the node {node.name}", reason="it is not ready", retry="drkit restore")

    def _start(self, call: StepCall, node: ExaminedNode) -> None:
        cluster = call.context.config.cluster
        seconds = BOOT_SECONDS if call.context.target.creates_machines else 0

        if poll(lambda: look_at(cluster, node).is_readable, seconds=seconds, interval=2):
            install_k3s.enable_k3s(living_node(call, node), node.role)
        elif _has_run_pods(call.context):
            raise RestoreFailed(
                f"{node.name} does not answer", "start it, and run again: drkit restore teardown", explains_resume=True
            )
        else:
            call.warn(
                f"{node.name} does not answer; once it does, run there: systemctl enable --now {UNITS[node.role]}"
            )


class ReleaseLostData(_RevertStep):
    """The data is on the earlier nodes again."""

    action = "release-lost-data"
    title = "let the pods start that have waited for the lost data"

    def run(self, call: StepCall) -> None:
        gatekeeper(call).change(lambda gate: gate.without(awaited_data(call.context)))
