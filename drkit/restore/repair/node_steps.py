"""The steps that only a repair needs, in the order in which they run. The new nodes are built by those of a rebuild."""

from collections.abc import Collection
from functools import partial
from operator import not_
from typing import Final
from urllib.parse import urlsplit

from drkit.cluster.k3s import API_PORT
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served
from drkit.cluster.kube.resources import CLAIMS, CLUSTERS, NODES, PODS
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.cluster.workloads.claims import VOLUMES, affinity_hostnames, claim_key
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.common.text_format import join_host_port
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.restore.cutover.fencing import FencedCluster, power_off_old_machines
from drkit.restore.cutover.floating_ips import move_floating_ips
from drkit.restore.rebuild import cluster_api, install_k3s
from drkit.restore.rebuild.datastore import (
    copy_datastore_back,
    has_restored_datastore,
    previous_datastore,
    reset_membership,
    start_all_components,
)
from drkit.restore.rebuild.install_k3s import UNITS
from drkit.restore.rebuild.node_setups import MachineStep, NodeSetups, read_live_token
from drkit.restore.rebuild.node_steps import RestoreDatastore
from drkit.restore.rebuild.provision import CreateMachine, wait_for_addresses
from drkit.restore.repair.examine import await_nodes
from drkit.restore.repair.leftovers import record_replaced_node
from drkit.restore.repair.living_nodes import living_node, remove_node, repair_of, set_aside, write_configuration
from drkit.restore.repair.newer_state import end_unknown_pods
from drkit.restore.repair.revert_steps import (
    NoWayBack,
    RestoreServerSetting,
    hold_lost_data,
    record_datastore,
    record_fence,
    record_removal,
)
from drkit.restore.repair.stakes import LIVING_DATASTORE, LOST_NODES, SURVIVING_DATA
from drkit.sources.k3s.config_editor import K3sConfigEditor
from drkit.sources.volumes.steps import REPLACES_ANNOTATION, claim_path
from drkit.sources.volumes.surviving_steps import RETAIN
from drkit.steps.base import RESULT_IS_NEEDED, RestoreContext, Step, StepCall, StepCategory
from drkit.steps.repair import Damage, ExaminedNode, NodeCondition
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.fenced_nodes import update_fenced_nodes
from drkit.target.infrastructure import Infrastructure
from drkit.target.machines import CreatedMachine, TargetMachines
from drkit.target.providers.base import ProvisionedMachine
from drkit.target.ready_nodes import NODE_READY_SECONDS, wait_for_nodes

_ENDPOINT_SECONDS: Final = 60.0
"""The entry of an API server expires after 15 s, and the others look every 10 s."""
_API_ENDPOINTS: Final = "/api/v1/namespaces/default/endpoints/kubernetes"


class RestartedMachines(StepResult):
    """The machines that have not come back."""

    unmasked = ("silent",)

    silent: tuple[str, ...]


class RestartMachines(Step):
    """A machine that is only off, or that hangs, has newer data than the backup."""

    action = "power-on"
    title = "power on or reset {nodes}; wait until Ready"
    category = StepCategory.MACHINES
    stakes = (LOST_NODES,)

    nodes: str

    def run(self, call: StepCall) -> RestartedMachines:
        context = call.context
        infrastructure = context.shared(Infrastructure)

        restarted = infrastructure.provider.restart_old_machines(infrastructure.desired)
        refused = [node.name for node in repair_of(context).lost if node.name not in restarted]

        nodes = await_nodes(context.config, context.topology, restarted) if restarted else ()
        silent = [node.name for node in nodes if node.name in restarted and node.is_lost]
        return RestartedMachines(silent=(*refused, *silent))


class FenceNodes(Step):
    """Makes sure that no lost node writes again: by its power, or by stopping k3s on it.

    A worker that drkit can reach in neither way is shut out by name; see ``drkit.target.fenced_nodes``. That cannot
    work if its replacement takes the name, or for a k3s server that would run a cluster of its own.
    """

    action = "fence"
    instead_of_done = "power off the lost machines, then continue with --resume --old-is-dead"
    title = "power off {nodes}, or stop k3s there"
    category = StepCategory.MACHINES
    stakes = (LOST_NODES, LIVING_DATASTORE)
    previews_preflight = True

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
            if not is_certain and _must_be_off(context, node) and not node.is_readable:
                raise PreflightFailed(
                    f"{node.name} does not answer, but drkit cannot make sure that it stays off; if it came back,"
                    " it would run the applications a second time",
                    "power it off at its provider, then add --old-is-dead",
                )

    def run(self, call: StepCall) -> FencedCluster:
        context = call.context
        record_fence(call)

        statuses = power_off_old_machines(call)
        off = {status.name for status in statuses if status.off}

        infrastructure = context.shared(Infrastructure)
        reused = infrastructure.provider.machine_addresses(infrastructure.desired)
        stopped = {saved.node for saved in context.saves}

        for node in repair_of(context).lost:
            if node.name in off:
                call.note(f"{node.name} is powered off or deleted")
            elif node.name not in stopped and node.address not in reused:
                call.warn(f"{node.name} could not be reached; if it answers again, the next backup saves its files")

        return FencedCluster.of(statuses)


def _must_be_off(context: RestoreContext, node: ExaminedNode) -> bool:
    gives_up_its_name = any(machine.name == node.name for machine in context.plan.machines)

    return gives_up_its_name or (node.role == "server" and not repair_of(context).has_api)


class ReplaceMachine(CreateMachine):
    """The new machine may take the name and the addresses of a lost one."""

    stakes = (LOST_NODES,)


class KeepServer(MachineStep):
    """Takes the place of a new machine, if only the datastore of the k3s server is lost."""

    action = "server"
    instead_of_done = RESULT_IS_NEEDED
    title = "stop k3s, and keep its database and configuration in another directory"
    stakes = (LIVING_DATASTORE, SURVIVING_DATA)

    def run(self, call: StepCall) -> CreatedMachine:
        (server,) = (node for node in repair_of(call.context).nodes if node.name == self.machine.name)
        connection = living_node(call, server)

        internal = tuple(call.context.shared(NodeSetups).old_nodes()[self.machine.name].internal)
        public = tuple(address for address in server.ips if address not in internal)
        machine = ProvisionedMachine(server.name, server.name, server.address, public=public, private=internal)
        node = wait_for_addresses(connection, "server", machine)

        record_datastore(call, server)
        set_aside(call, server)
        install_k3s.replace_marker(connection, call.context.restore_id)

        return CreatedMachine(server=machine, node=node)


class ReplaceDatastore(RestoreDatastore):
    """On a k3s server that stays, it first sets aside what k3s or the user has put there since ``KeepServer``."""

    stakes = (LIVING_DATASTORE, SURVIVING_DATA)

    def run(self, call: StepCall) -> None:
        server = repair_of(call.context).kept_server
        if server and not has_restored_datastore(self.node(call), call.context.restore_id):
            set_aside(call, server)

        super().run(call)


class ResetQuorum(Step):
    """Makes the surviving k3s server the only member of etcd. Nothing comes from a backup."""

    action = "reset-etcd"
    title = "reset etcd on {server} from its own data, and start k3s"
    category = StepCategory.CLUSTER
    stakes = (LOST_NODES, LIVING_DATASTORE)
    starts_pods = True

    server: str

    def run(self, call: StepCall) -> None:
        server = repair_of(call.context).server
        assert server is not None  # noqa: S101 - a quorum is reset only on a survivor

        setups = call.context.shared(NodeSetups)
        connection = living_node(call, server)
        restore_id = call.context.restore_id
        settings = setups.live_settings(server)

        # The reset works on a copy. A later attempt starts from the first state again.
        if not has_restored_datastore(connection, restore_id):
            record_datastore(call, server)
            set_aside(call, server)
            copy_datastore_back(connection, settings, previous_datastore(settings, restore_id))

        # k3s refuses a reset while it has a server to join.
        editor = K3sConfigEditor(setups.live_files(server), UNITS["server"])
        if editor.value("server") is not None:
            editor.remove("server")
            editor.set("cluster-init", value=True)
            write_configuration(connection, editor)

        reset_membership(connection, settings, restore_id, token=read_live_token(connection, settings))
        start_all_components(connection, settings)


class HoldLostData(Step):
    """Closes the gate for the lost data. It stays closed until the undo that follows the repair has loaded that."""

    action = "hold-pods"
    title = "keep the pods of the lost data from starting without it"
    category = StepCategory.OBJECTS
    stakes = (LOST_NODES,)

    def run(self, call: StepCall) -> None:
        hold_lost_data(call)


class RemoveNodes(Step):
    """Deletes the objects of the lost nodes. Their disks stay as they are, and ``drkit status`` lists them."""

    action = "remove-nodes"
    title = "remove {nodes} from the cluster, with their pods, passwords and etcd members"
    category = StepCategory.CLUSTER
    stakes = (LOST_NODES,)

    nodes: str

    def run(self, call: StepCall) -> None:
        context = call.context
        api = admin_api(call)
        repair = repair_of(context)
        record_removal(call, api)

        lost = [node.name for node in repair.lost]
        update_fenced_nodes(api, refuse=lost, admit=context.shared(TargetMachines).planned)

        has_controllers = repair.damage is not Damage.DATASTORE
        for node in repair.lost:
            record_replaced_node(context, node)
            remove_node(api, node.name, has_controllers=has_controllers)


class RestartNodes(Step):
    """Starts k3s on surviving nodes. One that has joined through a lost k3s server gets the address of a living one."""

    action = "restart"
    title = "start k3s on the surviving nodes; wait until Ready"
    category = StepCategory.CLUSTER
    stakes = (SURVIVING_DATA,)

    def run(self, call: StepCall) -> None:
        context = call.context
        repair = repair_of(context)

        api = admin_api(call)
        _wait_until_api_has_moved(api, context)

        # A kubelet must not keep what it has seen of a datastore that is newer than the restored one.
        restarted = []
        heartbeats = _read_heartbeats(api) if repair.damage is Damage.DATASTORE else {}
        if context.plan.steps_of(RestoreDatastore):
            end_unknown_pods(call, [node for node in repair.survivors if node.role == "agent"])

        for node in repair.survivors:
            connection = living_node(call, node)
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

        call.before_change(RestoreServerSetting(node=node, server=editor.text("server")))
        if node == repair.server:  # it cannot join itself, and reads this setting only if it has no datastore
            editor.remove("server")
        else:
            editor.set("server", f"https://{join_host_port(living, url.port or API_PORT)}")
            call.note(f"{node.name} now joins through {living}")

        write_configuration(living_node(call, node), editor)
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
    stakes = (LOST_NODES,)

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
    stakes = (LOST_NODES,)

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        data = repair_of(call.context).data
        hostnames = {node.hostname for node in repair_of(call.context).lost}
        call.before_change(NoWayBack(reason="CloudNativePG has replaced its instances"))

        claims = []
        for claim in list_if_served(api, CLAIMS.path):
            cluster = Ref(fields.namespace(claim), fields.labels(claim).get(CLUSTER_LABEL, ""))
            if claim_key(claim) in data.instance_claims or cluster in data.clusters:
                claims.append(claim)

        # A Cluster takes its claims along, so their volumes are retained first.
        lost = [(claim, volume) for claim in claims if (volume := _lost_volume(api, claim, hostnames))]
        for _claim, volume in lost:
            api.patch(volume, RETAIN)

        for cluster in data.clusters:
            api.delete(CLUSTERS.object_path(*cluster))

        for claim, volume in lost:
            api.delete(volume)  # it stays until its claim is gone
            api.delete(claim_path(claim_key(claim)), uid=claim["metadata"]["uid"])

            if instance := fields.labels(claim).get("cnpg.io/instanceName"):
                api.delete(PODS.object_path(fields.namespace(claim), instance), grace=0)


def _lost_volume(api: KubeApi, claim: Object, lost_hostnames: Collection[str]) -> str:
    """Return the path of a claim's volume if that is on a lost node, and otherwise an empty string."""
    name = fields.text(claim, "spec", "volumeName")
    volume = get_if_exists(api, f"{VOLUMES}/{name}") if name else None

    is_lost = volume is not None and not set(affinity_hostnames(volume["spec"])).isdisjoint(lost_hostnames)
    return f"{VOLUMES}/{name}" if is_lost else ""
