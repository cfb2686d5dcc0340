"""The steps that only a repair needs, in the order in which they run. The new nodes are built by those of a rebuild."""

import logging
from collections.abc import Collection, Iterable
from functools import partial
from operator import not_
from typing import Final
from urllib.parse import urlsplit

from drkit.cluster.k3s import API_PORT
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served, patch_if_exists
from drkit.cluster.kube.resources import CLAIMS, CLUSTERS, NODES, PODS, SECRETS
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.cluster.workloads.claims import VOLUMES, affinity_hostnames, claim_key
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.common.text_format import join_host_port
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.restore.cutover.fencing import FencedCluster
from drkit.restore.cutover.floating_ips import move_floating_ips
from drkit.restore.rebuild import cluster_api, install_k3s
from drkit.restore.rebuild.datastore import reset_membership, set_datastore_aside, start_all_components
from drkit.restore.rebuild.install_k3s import UNITS
from drkit.restore.rebuild.node_setups import MachineStep, NodeSetups, read_live_token
from drkit.restore.rebuild.provision import wait_for_addresses
from drkit.restore.repair.examine import ask_systemd
from drkit.sources.k3s.config_editor import K3sConfigEditor
from drkit.sources.volumes.steps import REPLACES_ANNOTATION, claim_path
from drkit.steps.base import RESULT_IS_NEEDED, RestoreContext, Step, StepCall, StepCategory
from drkit.steps.repair import Damage, ExaminedNode, NodeCondition, Repair
from drkit.target.admin_api import admin_api
from drkit.target.fenced_nodes import update_fenced_nodes
from drkit.target.gate.keeper import gatekeeper
from drkit.target.gate.model import AwaitedData, Gate, GateStage
from drkit.target.infrastructure import Infrastructure
from drkit.target.machines import CreatedMachine, TargetMachines
from drkit.target.providers.base import ProvisionedMachine
from drkit.target.ready_nodes import NODE_READY_SECONDS, wait_for_nodes

_log = logging.getLogger(__name__)

_REMOVAL_SECONDS: Final = 300.0
_ENDPOINT_SECONDS: Final = 60.0
"""The entry of an API server expires after 15 s, and the others look every 10 s."""
_API_ENDPOINTS: Final = "/api/v1/namespaces/default/endpoints/kubernetes"
_ATTACHMENTS: Final = "/apis/storage.k8s.io/v1/volumeattachments"
_NO_FINALIZERS: Final = {"metadata": {"finalizers": None}}


def repair_of(context: RestoreContext) -> Repair:
    """Return what the plan of a repair has found."""
    assert context.survey.repair is not None  # noqa: S101 - no other plan has the steps that ask
    return context.survey.repair


class FenceNodes(Step):
    """Makes sure that no lost node writes again: by its power, or by stopping k3s on it.

    A worker that drkit can reach in neither way is shut out by name; see ``drkit.target.fenced_nodes``. That cannot
    work if its replacement takes the name, or for a k3s server that would run a cluster of its own.
    """

    action = "fence"
    instead_of_done = "power off the lost machines, then continue with --resume --old-is-dead"
    title = "power off {nodes}, or stop k3s there"
    category = StepCategory.MACHINES

    nodes: str

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        if context.started:
            return

        infrastructure = context.shared(Infrastructure)
        statuses = infrastructure.provider.old_machine_statuses(infrastructure.desired)
        under_control = {status.name for status in statuses if status.off or status.exists}
        reused = infrastructure.provider.machine_addresses(infrastructure.desired)

        for node in repair_of(context).lost:
            is_certain = context.request.old_is_dead or node.name in under_control or node.address in reused
            if not is_certain and _must_be_off(context, node) and not _answers(context, node):
                raise PreflightFailed(
                    f"{node.name} does not answer, but drkit cannot make sure that it stays off; if it came back,"
                    " it would run the applications a second time",
                    "power it off at its provider, then add --old-is-dead",
                )

    def run(self, call: StepCall) -> FencedCluster:
        context = call.context
        repair = repair_of(context)
        if repair.has_api:
            # This waits for the lease of a drill, which may have cut the power on purpose.
            ready = {node.name for node in NodeView.read_all(admin_api(call)) if node.ready}
            if (returned := [node.name for node in repair.lost if node.name in ready]) and not context.request.nodes:
                raise PreflightFailed(f"{', '.join(returned)} is back, so nothing was changed", explains_resume=True)

        infrastructure = context.shared(Infrastructure)
        statuses = infrastructure.provider.fence(infrastructure.desired)
        off = {status.name for status in statuses if status.off}
        reused = infrastructure.provider.machine_addresses(infrastructure.desired)

        for node in repair.lost:
            if node.name in off:
                call.note(f"{node.name} is powered off or deleted")
            elif _answers(context, node):
                connection = context.shared(TargetMachines).existing_node(node)
                install_k3s.disable_k3s(connection, node.role)
                call.note(f"k3s is stopped and disabled on {node.name}, which keeps its files")
            elif node.address not in reused:
                call.warn(f"{node.name} could not be reached; reinstall it before you use it again")

        return FencedCluster.of(statuses)


def _must_be_off(context: RestoreContext, node: ExaminedNode) -> bool:
    gives_up_its_name = any(machine.name == node.name for machine in context.plan.machines)

    return gives_up_its_name or (node.role == "server" and not repair_of(context).has_api)


def _answers(context: RestoreContext, node: ExaminedNode) -> bool:
    return ask_systemd(context.config.cluster, node) is not NodeCondition.LOST


class KeepServer(MachineStep):
    """Takes the place of a new machine, if only the datastore of the k3s server is lost."""

    action = "server"
    instead_of_done = RESULT_IS_NEEDED
    title = "stop k3s, and keep its database and configuration in another directory"

    def run(self, call: StepCall) -> CreatedMachine:
        (server,) = (node for node in repair_of(call.context).nodes if node.name == self.machine.name)
        connection = call.context.shared(TargetMachines).existing_node(server)
        settings = call.context.shared(NodeSetups).settings()

        internal = tuple(call.context.shared(NodeSetups).old_nodes()[self.machine.name].internal)
        public = tuple(address for address in server.ips if address not in internal)
        machine = ProvisionedMachine(server.name, server.name, server.address, public=public, private=internal)
        node = wait_for_addresses(connection, "server", machine)

        directory = set_datastore_aside(connection, settings, call.context.restore_id)
        call.note(f"the previous datastore of {server.name} is in {directory}")
        return CreatedMachine(server=machine, node=node)


class ResetQuorum(Step):
    """Makes the surviving k3s server the only member of etcd. Nothing comes from a backup."""

    action = "reset-etcd"
    title = "reset etcd on {server} from its own data, and start k3s"
    category = StepCategory.CLUSTER
    starts_pods = True

    server: str

    def run(self, call: StepCall) -> None:
        server = repair_of(call.context).server
        assert server is not None  # noqa: S101 - a quorum is reset only on a survivor

        setups = call.context.shared(NodeSetups)
        connection = call.context.shared(TargetMachines).existing_node(server)

        # k3s refuses a reset while it has a server to join.
        editor = K3sConfigEditor(setups.live_files(server), UNITS["server"])
        if editor.value("server") is not None:
            editor.remove("server")
            editor.set("cluster-init", value=True)
            _write_configuration(connection, editor)

        settings = setups.live_settings(server)
        reset_membership(connection, settings, call.context.restore_id, token=read_live_token(connection, settings))
        start_all_components(connection, settings)


def _write_configuration(node: Node, editor: K3sConfigEditor) -> None:
    install_k3s.run_script(node, install_k3s.UNPACK_SCRIPT, stdin=install_k3s.pack_files(editor.files()))


class HoldLostData(Step):
    """Closes the gate for the lost data. It stays closed until the undo that follows the repair has loaded that."""

    action = "hold-pods"
    title = "keep the pods of the lost data from starting without it"
    category = StepCategory.OBJECTS
    always_run = True  # each attempt needs its gatekeeper

    def run(self, call: StepCall) -> None:
        keeper = gatekeeper(call)
        if self.id in call.context.results:
            return

        awaited = [
            AwaitedData(source=item.source, location=item.location, retry=call.context.plan.command)
            for item in repair_of(call.context).data.sources
        ]
        gate = keeper.read() or Gate(stage=GateStage.WAITING)
        keeper.close(gate.awaiting(awaited))


class RemoveNodes(Step):
    """Deletes the objects of the lost nodes. k3s removes the etcd member of a deleted Node (pkg/etcd/controller.go)."""

    action = "remove-nodes"
    title = "remove {nodes} from the cluster, with their pods, passwords and etcd members"
    category = StepCategory.CLUSTER

    nodes: str

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        repair = repair_of(call.context)
        lost = [node.name for node in repair.lost]
        has_controllers = repair.damage is not Damage.DATASTORE

        update_fenced_nodes(api, refuse=lost, admit=call.context.shared(TargetMachines).planned)

        for name in lost:
            path = NODES.object_path("", name)
            if not has_controllers:
                patch_if_exists(api, path, _NO_FINALIZERS)

            api.delete(path)
            hint = "k3s removes its etcd member first: check journalctl -u k3s on the other k3s servers"
            wait_for(
                f"the removal of {name}",
                partial(_check_deleted, api, path),
                seconds=_REMOVAL_SECONDS,
                error=RestoreFailed,
                hint=hint,
            )
            api.delete(SECRETS.object_path("kube-system", f"{name}.node-password.k3s"))

        delete_pods(api, [pod for pod in list_if_served(api, PODS.path) if _node_of(pod) in lost])
        for attachment in list_if_served(api, _ATTACHMENTS):
            if _node_of(attachment) in lost:
                api.delete(f"{_ATTACHMENTS}/{fields.name(attachment)}")


def _node_of(obj: Object) -> str:
    return fields.text(obj, "spec", "nodeName")


def _check_deleted(api: KubeApi, path: str) -> None:
    if get_if_exists(api, path) is not None:
        raise NotReady


def delete_pods(api: KubeApi, pods: Iterable[Object]) -> None:
    """Delete pods that no kubelet will confirm as stopped."""
    for pod in pods:
        api.delete(PODS.object_path(*fields.namespaced_name(pod)), uid=pod["metadata"]["uid"], grace=0)


class RestartNodes(Step):
    """Starts k3s on surviving nodes. One that has joined through a lost k3s server gets the address of a living one."""

    action = "restart"
    title = "start k3s on the surviving nodes; wait until Ready"
    category = StepCategory.CLUSTER

    def run(self, call: StepCall) -> None:
        context = call.context
        repair = repair_of(context)

        api = admin_api(call)
        _wait_until_api_has_moved(api, context)

        # A kubelet must not keep what it has seen of a datastore that is newer than the restored one.
        restarted = []
        heartbeats = _read_heartbeats(api) if repair.damage is Damage.DATASTORE else {}
        for node in repair.survivors:
            connection = context.shared(TargetMachines).existing_node(node)
            has_new_server = self._point_at_living_server(call, node)
            has_older_datastore = repair.damage is Damage.DATASTORE and node.role == "agent"
            needs_restart = has_older_datastore or (has_new_server and node.role == "agent")

            if needs_restart or node.condition is NodeCondition.STOPPED:
                install_k3s.run_script(connection, 'systemctl restart --no-block "$1"', UNITS[node.role])
                restarted.append(node.name)

        wait_for_nodes(api, restarted, NODE_READY_SECONDS)

        # The restored Nodes are ready even before their kubelets are back.
        def check_reported() -> None:
            current = _read_heartbeats(api)
            if silent := [name for name in restarted if name in heartbeats and current.get(name) == heartbeats[name]]:
                raise NotReady(f"{', '.join(silent)} has not reported since")

        if heartbeats:
            wait_for("the workers to rejoin", check_reported, seconds=NODE_READY_SECONDS, error=RestoreFailed)

    def _point_at_living_server(self, call: StepCall, node: ExaminedNode) -> bool:
        """Return whether the node's setting ``server`` has led to a lost node, now or in an earlier attempt."""
        context = call.context
        repair = repair_of(context)
        lost_hosts = {host for lost in repair.lost if lost.role == "server" for host in (lost.address, *lost.ips)}
        if not lost_hosts or repair.damage is Damage.STOPPED:
            return False

        machines = context.shared(TargetMachines)
        living = repair.server.ips[0] if repair.server else machines.created[machines.first].node.internal[0]

        editor = K3sConfigEditor(context.shared(NodeSetups).live_files(node), UNITS[node.role])
        url = urlsplit(editor.text("server"))
        if url.hostname == living or url.hostname not in lost_hosts:
            return call.is_retry and url.hostname == living

        if node == repair.server:  # it cannot join itself, and reads this setting only if it has no datastore
            editor.remove("server")
        else:
            editor.set("server", f"https://{join_host_port(living, url.port or API_PORT)}")
            call.note(f"{node.name} now joins through {living}")

        _write_configuration(machines.existing_node(node), editor)
        return True


def _wait_until_api_has_moved(api: KubeApi, context: RestoreContext) -> None:
    """Wait until no lost address is an endpoint of the API. An agent that starts takes its k3s servers from there."""
    repair = repair_of(context)
    lost = {address for node in repair.lost for address in node.ips} - context.shared(TargetMachines).addresses()

    def find_lost_endpoints() -> set[str]:
        subsets = fields.items(get_if_exists(api, _API_ENDPOINTS), "subsets")
        return lost.intersection(item["ip"] for subset in subsets for item in fields.items(subset, "addresses"))

    if lost:
        poll(find_lost_endpoints, until=not_, seconds=_ENDPOINT_SECONDS)


def _read_heartbeats(api: KubeApi) -> dict[str, str]:
    """Return the time at which each kubelet has last reported its node's status. It does so when it starts."""
    nodes = list_if_served(api, NODES.path)

    return {fields.name(node): fields.text(fields.condition(node, "Ready"), "lastHeartbeatTime") for node in nodes}


class FinishNodes(Step):
    """Gives the new nodes their labels and their traffic."""

    action = "labels"
    title = "restore labels; make the new nodes targets of the load balancers, and move floating IPs"
    category = StepCategory.TRAFFIC

    def run(self, call: StepCall) -> None:
        context = call.context
        api = admin_api(call)
        machines = context.shared(TargetMachines)
        wait_for_nodes(api, machines.planned, NODE_READY_SECONDS)

        for name, machine in machines.planned.items():
            if machine.role == "server":  # backups find the k3s servers by this label, which k3s sets last
                is_labeled = partial(_check_role_label, api, name)
                wait_for(f"the role of {name}", is_labeled, seconds=NODE_READY_SECONDS, error=RestoreFailed)

            cluster_api.set_labels(api, name, context.shared(NodeSetups).for_node(name).labels)
            api.patch(
                NODES.object_path("", name), {"metadata": {"annotations": {REPLACES_ANNOTATION: machine.old_node}}}
            )

        if repair_of(context).lost:
            infrastructure = context.shared(Infrastructure)
            infrastructure.provider.ensure_load_balancers(infrastructure.desired)
            move_floating_ips(call)

        for created in machines.created.values():
            if gone := sorted(set(created.old_addresses) - {*created.node.addresses, created.server.address}):
                call.reissue("DNS records, if any", f"replace {', '.join(gone)} with {created.server.address}")


def _check_role_label(api: KubeApi, name: str) -> None:
    if not NodeView.of(api.get(NODES.object_path("", name))).is_server:
        raise NotReady


class ReplaceInstances(Step):
    """Lets CloudNativePG replace the instances whose volumes are lost, as ``kubectl cnpg destroy`` does.

    A cluster without any instance left is deleted, and the undo that follows the repair creates it again.
    """

    action = "replace-instances"
    title = "delete the lost instances of CloudNativePG, so that it creates new ones"
    category = StepCategory.OBJECTS

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        data = repair_of(call.context).data
        hostnames = {node.hostname for node in repair_of(call.context).lost}

        for cluster in data.clusters:
            api.delete(CLUSTERS.object_path(*cluster))

        for claim in list_if_served(api, CLAIMS.path):
            cluster = Ref(fields.namespace(claim), fields.labels(claim).get(CLUSTER_LABEL, ""))
            if claim_key(claim) in data.instance_claims or cluster in data.clusters:
                _delete_instance(api, claim, hostnames)


def _delete_instance(api: KubeApi, claim: Object, lost_hostnames: Collection[str]) -> None:
    volume_path = f"{VOLUMES}/{fields.text(claim, 'spec', 'volumeName')}"
    volume = get_if_exists(api, volume_path) if fields.text(claim, "spec", "volumeName") else None
    if volume is None or set(affinity_hostnames(volume["spec"])).isdisjoint(lost_hostnames):
        return

    namespace = fields.namespace(claim)
    api.patch(volume_path, {"spec": {"persistentVolumeReclaimPolicy": "Retain"}})
    api.delete(volume_path)  # it stays until its claim is gone
    api.delete(claim_path(claim_key(claim)), uid=claim["metadata"]["uid"])

    if instance := fields.labels(claim).get("cnpg.io/instanceName"):
        api.delete(PODS.object_path(namespace, instance), grace=0)
