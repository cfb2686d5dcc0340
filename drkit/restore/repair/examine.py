"""Find out which nodes are alive, and which repair is the smallest. Nothing here changes anything.

There are two witnesses: the API server, and each node's own systemd, over SSH. A node is lost only if neither vouches
for it. So a firewall that keeps drkit out never makes a working node look lost, as long as the API server answers.
"""

import logging
from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass

from drkit.cluster import node_pools
from drkit.cluster.k3s import KUBECONFIG, DatastoreType
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.connect import bound_to, connect_cluster
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.nodes import inventory
from drkit.cluster.topology import ClusterTopology, recorded_pools
from drkit.cluster.views.nodes import ETCD_LABEL, HOSTNAME_LABEL, NodeView, eligible_nodes
from drkit.cluster.workloads.cluster_pods import ClusterPods, split_workload, workload_of
from drkit.common import process
from drkit.common.errors import (
    ConfigurationError,
    DrkitError,
    NodeUnreachable,
    OtherCluster,
    PreflightFailed,
    RestoreFailed,
    SourceFailed,
    UsageError,
)
from drkit.common.waiting import poll
from drkit.config.model import Config
from drkit.config.sections import ClusterConfig
from drkit.restore.cutover.old_cluster import recorded_nodes
from drkit.restore.rebuild.install_k3s import BLANK, UNITS, read_k3s_state
from drkit.steps.repair import Damage, ExaminedNode, NodeAccess, NodeCondition, Repair, spare_command
from drkit.target.admin_api import ApiMachine, open_api_access
from drkit.target.fenced_nodes import read_fenced_nodes
from drkit.target.machines import connect_examined
from drkit.target.providers.base import SSH_PORT

_log = logging.getLogger(__name__)

BOOT_SECONDS = 180.0
"""How long a machine that was powered on may take until its node is ready."""
_EMBEDDED = {DatastoreType.EMBEDDED_ETCD, DatastoreType.SQLITE}


class ClusterIsLost(PreflightFailed):
    """No node is left, so there is nothing to repair."""


class _OnlyKubeconfigWorks(PreflightFailed):
    """The API server answers, but not over SSH."""


@dataclass(frozen=True, kw_only=True)
class ClusterState:
    """The nodes, and a client for the API server if it works."""

    nodes: tuple[ExaminedNode, ...]
    api: KubeApi | None
    api_error: DrkitError | None = None
    """Why the last k3s server that runs had no usable API."""


def examine_cluster(config: Config, topology: ClusterTopology, stack: ExitStack) -> ClusterState:
    """Ask the API server and every node that it, the backup or ``drkit.yaml`` knows. ``stack`` closes the client.

    Raises:
        PreflightFailed: the API server works, but not over SSH.
    """
    cluster = config.cluster
    pools = recorded_pools(topology)
    recorded = [node for node in recorded_nodes(topology) if not node_pools.is_autoscaled(node.name, pools)]
    known = {node.name: node for node in _log_in(cluster, inventory.merge_members(cluster.servers, recorded))}

    running = [node for node in known.values() if node.role == "server" and node.condition is NodeCondition.RUNNING]
    api_error = None

    for server in running:
        try:
            api = _connect_api(cluster, server, stack)
            listed = inventory.list_nodes(api)
        except (SourceFailed, RestoreFailed, OtherCluster) as error:
            _log.info("the API server on %s does not work: %s", server.name, error.message)
            api_error = error
        else:
            return ClusterState(nodes=_combine(cluster, known, listed, read_fenced_nodes(api)), api=api)

    if _answers_to_kubeconfig(cluster):
        raise _OnlyKubeconfigWorks(
            "the API server works, but drkit cannot reach it as an administrator over SSH; nothing was changed",
            "check the firewall, the SSH key and AllowTcpForwarding on the k3s servers: drkit setup check",
        )

    return ClusterState(nodes=tuple(known.values()), api=None, api_error=api_error)


def has_working_api(config: Config, topology: ClusterTopology) -> bool:
    """Return whether a k3s server answers for this cluster, in any way."""
    try:
        with ExitStack() as stack:
            return examine_cluster(config, topology, stack).api is not None
    except _OnlyKubeconfigWorks:
        return True


def _answers_to_kubeconfig(cluster: ClusterConfig) -> bool:
    try:
        api = connect_cluster(cluster, FAIL_FAST_LIMITS)
        if api is None:
            return False
        with closing(api):
            inventory.list_nodes(api)
    except (SourceFailed, ConfigurationError, OtherCluster) as error:
        _log.info("the API server does not answer to cluster.kubeconfig: %s", error.message)
        return False

    return True


def _log_in(cluster: ClusterConfig, members: Sequence[NodeView]) -> list[ExaminedNode]:
    def examine(member: NodeView) -> ExaminedNode:
        node = ExaminedNode(
            name=member.name,
            role=member.role,
            condition=NodeCondition.LOST,
            address=inventory.ssh_address(cluster, member),
            ips=tuple(dict.fromkeys(member.ips)),
            hostname=member.labels.get(HOSTNAME_LABEL, member.name),
            uid=member.uid,
        )
        return look_at(cluster, node)

    with process.thread_pool(max(len(members), 1), "examine") as pool:
        return list(pool.map(examine, members))


def look_at(cluster: ClusterConfig, node: ExaminedNode) -> ExaminedNode:
    """Return a node with what it says itself of k3s now. One that refuses the login is not lost: it runs."""
    silent = node.replace(condition=NodeCondition.LOST, access=NodeAccess.NONE)

    port = cluster.ssh.port or SSH_PORT
    is_probed = not cluster.ssh.jump and not inventory.is_local_address(node.address)
    if is_probed and not inventory.is_port_open(node.address, port):
        return silent

    try:
        with connect_examined(cluster, node) as connection:
            state = read_k3s_state(connection, node.role)
    except (NodeUnreachable, process.DeadlineExceeded) as error:
        _log.info("cannot log in to %s: %s", node.name, error)
        return node.replace(condition=NodeCondition.RUNNING, access=NodeAccess.REFUSED) if is_probed else silent

    if state == BLANK:
        return silent.replace(access=NodeAccess.BLANK)

    condition = NodeCondition.STOPPED if state == "inactive" else NodeCondition.RUNNING
    return node.replace(condition=condition, access=NodeAccess.READABLE)


def await_nodes(config: Config, topology: ClusterTopology, booting: Collection[str] = ()) -> tuple[ExaminedNode, ...]:
    """Return the nodes once each on which k3s runs is ready and the ``booting`` ones answer, or after a time limit."""

    def examine() -> tuple[ExaminedNode, ...]:
        with ExitStack() as stack, suppress(_OnlyKubeconfigWorks):  # the API server has come up between two looks
            return examine_cluster(config, topology, stack).nodes
        return ()

    def has_settled(nodes: tuple[ExaminedNode, ...]) -> bool:
        are_starting = any(node.condition is NodeCondition.RUNNING for node in nodes)
        are_silent = any(node.name in booting and node.is_lost for node in nodes)
        return bool(nodes) and not (are_starting or are_silent)

    return poll(examine, until=has_settled, seconds=BOOT_SECONDS, interval=2)


def _connect_api(cluster: ClusterConfig, server: ExaminedNode, stack: ExitStack) -> KubeApi:
    """Return a client that raises ``OtherCluster`` if k3s has lost its datastore, and so has started as a new one."""
    connection = stack.enter_context(connect_examined(cluster, server))
    access, _tunnel = open_api_access(ApiMachine(connection, server.address, KUBECONFIG), stack)

    return bound_to(cluster, connect(access, FAIL_FAST_LIMITS))


def _combine(
    cluster: ClusterConfig, known: dict[str, ExaminedNode], listed: Iterable[Object], fenced: Collection[str]
) -> tuple[ExaminedNode, ...]:
    """Return the nodes as the API server lists them, and those that it no longer lists although they are lost."""
    objects = {fields.name(node): node for node in listed}
    members = inventory.merge_members(cluster.servers, map(NodeView.of, objects.values()))

    nodes = {name: node for name, node in known.items() if node.is_lost and name not in fenced}
    for member, node in zip(members, _log_in(cluster, members), strict=True):
        nodes[node.name] = node.replace(condition=NodeCondition.READY) if member.ready else node

    return tuple(nodes.values())


def find_stranded(api: KubeApi, lost: Sequence[ExaminedNode]) -> tuple[str, ...]:
    """Return the workloads that can run on a lost node, and on no other one; none if they cannot be listed."""
    try:
        nodes = NodeView.read_all(api)
        pods = list(ClusterPods(api).expected())
    except SourceFailed as error:  # an operator's webhook may have been lost with the node
        _log.info("cannot list the workloads: %s", error.message)
        return ()

    lost_names = {node.name for node in lost}
    stranded = set()

    for pod in pods:
        workload = workload_of(pod)
        kind, _name = split_workload(workload)
        eligible = {node.name for node in eligible_nodes(fields.mapping(pod, "spec"), nodes)}

        if kind in {"Deployment", "StatefulSet"} and eligible and eligible <= lost_names:
            stranded.add(str(workload))

    return tuple(sorted(stranded))


def diagnose(
    state: ClusterState, chosen: Collection[str], datastore: DatastoreType | None, *, rolls_back: bool = False
) -> Repair | None:
    """Return the smallest repair, or None if all nodes are ready. This only chooses what is proposed.

    Args:
        chosen: the nodes that the user wants replaced.
        rolls_back: the user wants the datastore from the backup.

    Raises:
        ClusterIsLost: no node is left.
        UsageError: a chosen node does not exist.
        PreflightFailed: the cluster is broken in a way that replacing nodes would not fix.
    """
    names = [node.name for node in state.nodes]
    if unknown := sorted(set(chosen).difference(names)):
        raise UsageError(f"--node {unknown[0]}: expected one of {', '.join(names)}")

    _refuse_shared_machine(state.nodes)

    server_count = sum(node.role == "server" for node in state.nodes)
    if rolls_back and (server_count > 1 or datastore not in _EMBEDDED):
        raise UsageError(
            "--roll-back-datastore needs a cluster with one k3s server, which has its datastore itself",
            "to bring back objects: drkit undo NAME",
        )

    nodes = tuple(node.replace(condition=NodeCondition.LOST) if node.name in chosen else node for node in state.nodes)
    if state.api and chosen:  # the other nodes are left alone, whatever their state
        nodes = tuple(node for node in nodes if node.name in chosen or not node.is_lost)

    has_api = state.api is not None and not rolls_back
    damage = _find_damage(nodes, datastore, has_api=has_api, is_chosen=bool(chosen) or rolls_back)
    if damage is None:
        return None

    # While a k3s server can still come back by itself, nothing is known about the other nodes. The next repair asks it.
    keeps_server = damage is Damage.DATASTORE and any(node.role == "server" and not node.is_lost for node in nodes)
    if keeps_server or damage is Damage.STOPPED:
        nodes = tuple(node for node in nodes if not node.is_lost)

    working = tuple(node.name for node in state.nodes if node.condition is NodeCondition.READY)
    return Repair(damage=damage, nodes=nodes, working=working)


def _refuse_shared_machine(nodes: Sequence[ExaminedNode]) -> None:
    """Refuse a node whose address leads to a ready one, as after a new hostname. Its fence would stop that one."""
    ready = {node.address: node.name for node in nodes if node.condition is NodeCondition.READY}
    for node in nodes:
        if node.condition is not NodeCondition.READY and (other := ready.get(node.address)):
            # Both nodes name one member of etcd. k3s removes that with a node, unless the node has lost this label.
            unlabel = f"kubectl label node {other} {ETCD_LABEL}- && " if node.role == "server" else ""

            raise PreflightFailed(
                f"{node.name} is not ready, and the node {other} now has its address {node.address}",
                f"if that machine was renamed, it still has the data: set node-name: {node.name} in its"
                f" /etc/rancher/k3s/config.yaml, restart k3s, and run: {unlabel}kubectl delete node {other}\n"
                f"if {other} is another machine: kubectl delete node {node.name}, and drkit undo each of its"
                " applications",
            )


def _find_damage(
    nodes: Sequence[ExaminedNode], datastore: DatastoreType | None, *, has_api: bool, is_chosen: bool
) -> Damage | None:
    servers = [node for node in nodes if node.role == "server"]
    surviving_servers = [node for node in servers if not node.is_lost]
    conditions = {node.condition for node in nodes}

    if conditions <= {NodeCondition.LOST}:
        message = f"no {'other ' if is_chosen else ''}node of the cluster answers and has k3s"
        raise ClusterIsLost(message, "rebuild it: drkit restore --to new-cluster")

    # Starting a worker helps only if it finds an API server.
    startable = nodes if has_api else servers
    if not is_chosen and any(node.condition is NodeCondition.STOPPED for node in startable):
        return Damage.STOPPED

    has_embedded_etcd = datastore is DatastoreType.EMBEDDED_ETCD
    has_only_datastore = len(servers) == 1 and datastore in _EMBEDDED
    if not surviving_servers or (has_only_datastore and not has_api):
        return Damage.DATASTORE

    has_lost_quorum = has_embedded_etcd and len(surviving_servers) <= len(servers) // 2
    if has_lost_quorum and len(surviving_servers) == 1:
        return Damage.QUORUM

    if has_api and not has_lost_quorum:
        if NodeCondition.LOST in conditions:
            return Damage.NODES

        _refuse_unready(nodes)
        return None

    raise PreflightFailed(
        f"k3s runs on {', '.join(node.name for node in surviving_servers)}, but the cluster has no working datastore",
        "find the reason with journalctl -u k3s on those nodes\n"
        "to give up each k3s server whose data is damaged: drkit restore --node NAME\n"
        "to give up all nodes: drkit restore --to new-cluster --switch-off",
    )


def _refuse_unready(nodes: Iterable[ExaminedNode]) -> None:
    for node in nodes:
        if node.condition is not NodeCondition.READY:
            raise PreflightFailed(
                f"{node.name} is not ready, but a machine runs at its address, and may still have its data",
                f"find the reason with journalctl -u {UNITS[node.role]} on it\n"
                f"if that machine was reinstalled: {spare_command(node.address)}; drkit restore --node {node.name}\n"
                f"to replace it, and copy its files: drkit restore --node {node.name}",
            )
