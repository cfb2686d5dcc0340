"""The check that pods reach each other across nodes, and that they resolve the names of Services.

A rebuild runs it before traffic moves to the new cluster.

Each node gets a pod with containerd's pause image, the only one that it is sure to have. That image has no tools,
so the node's own ``ping`` and ``getent`` run in the pod's network namespace, with the pod's resolv.conf.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import not_

from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_items
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.k3s_settings import read_k3s_settings
from drkit.cluster.nodes.pause_pods import build_pause_pod, read_pause_image
from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.workloads import WORKLOAD_VIEWS
from drkit.common import process
from drkit.common.errors import DrkitError, KubeRefused, RestoreFailed
from drkit.common.text_format import first_lines
from drkit.common.waiting import poll
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.target.admin_api import admin_api
from drkit.target.machines import TargetMachines

READY_SECONDS = 300.0
"""Includes the time to pull the images of the network plugin and of CoreDNS."""
_PODS = "/api/v1/namespaces/kube-system/pods"
_LABEL = "drkit.dev/network-check"
_PARALLEL_NODES = 16
_COMMAND_SECONDS = 60.0
_POLL_SECONDS = 0.3
_INGRESS_SECONDS = 15.0
"""This wait only saves time. The steps that move the traffic judge the result."""
_MAX_LISTED = 10
_NOT_CHECKED_STATUS = 3
# Arguments: the pod's uid, the address of its peer, the API's cluster IP, the data directory, and the peer's node.
# The script finds the pod's process by its cgroup, pings the peer, and resolves the name of the API's Service.
# The packets are almost as large as the pod's route or link allows: a tunnel with a wrong MTU passes small ones.
_PROBE_SCRIPT = rf"""
uid=$(echo "$1" | sed 's/-/[-_]/g') peer=$2 api=$3 PATH=$PATH:$4/data/current/bin
for program in nsenter unshare ping getent ip; do
    command -v "$program" >/dev/null || {{ echo "$program not found"; exit {_NOT_CHECKED_STATUS}; }}
done
for pid in $(grep -l "pod$uid" /proc/[0-9]*/cgroup 2>/dev/null | cut -d / -f 3); do
    resolver=$(cat "/proc/$pid/root/etc/resolv.conf" 2>/dev/null) && [ "$resolver" ] && break
done
[ "$resolver" ] || {{ echo 'the process of the pod is not running'; exit 1; }}
mtu=$(nsenter -t "$pid" -n sh -c 'ip route; ip link show eth0' | sed -n 's/.* mtu \([0-9]*\).*/\1/p' | head -n 1)
if [ "$peer" ] && ! nsenter -t "$pid" -n ping -c 1 -W 1 -s "$((${{mtu:-1280}} - 48))" "$peer" >/dev/null 2>&1; then
    echo "no answer from the pod $peer on $5"; exit 1
fi
file=$(mktemp) || exit 1
trap 'rm -f "$file"' EXIT
printf '%s\noptions timeout:1 attempts:1\n' "$resolver" >"$file"
lookup='mount --bind "$1" /etc/resolv.conf && getent -s dns ahosts kubernetes.default.svc'
nsenter -t "$pid" -n unshare -m sh -c "$lookup" sh "$file" | grep -q -w -F "$api" ||
    {{ echo "cluster DNS does not resolve kubernetes.default.svc to $api"; exit 1; }}
"""
_HINT = (
    "check the pods of the network plugin and of CoreDNS, and that firewalls pass the traffic between the nodes"
    " (VXLAN: 8472/udp, WireGuard: 51820/udp); a network policy in kube-system can also fail this check"
)


class _CannotCheck(DrkitError):
    """The check itself cannot run here, which says nothing about the network."""


@dataclass(frozen=True)
class _Prober:
    """The connection to a node that has a pod for the check, and the data directory of its k3s."""

    node: Node
    data_directory: str


class CheckPodNetwork(Step):
    """A node is Ready as soon as its network plugin has a configuration, even if no packet leaves it."""

    action = "pod-network"
    title = "check that pods reach each other across nodes, and cluster DNS"
    category = StepCategory.VERIFICATION

    def reason_to_wait(self, call: StepCall) -> str:  # noqa: ARG002 - the network needs no data
        return ""

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        context = call.context
        try:
            problems = _find_problems(api, context.shared(TargetMachines))
        except _CannotCheck as error:
            call.warn(f"the pod network was not checked: {error.message}")
            return
        finally:
            with process.cleaning_up(), suppress(DrkitError):
                _delete_pods(api)

        if problems:
            message = "\n".join([f"the pod network does not work after {READY_SECONDS:.0f} s:", *problems])
            raise RestoreFailed(message, _HINT)

        _wait_for_ingress(api)


def _wait_for_ingress(api: KubeApi) -> None:
    """Wait before traffic moves: a load balancer whose first check fails needs several intervals to trust a node."""
    cluster = ClusterView().read(api, WORKLOAD_VIEWS)
    controllers = [workload for workload in cluster.workloads if workload.is_ingress]

    def are_all_ready() -> bool:
        view = cluster.read(api, [PodView])
        return all(pod.ready for controller in controllers for pod in view.pods_of(controller))

    poll(are_all_ready, seconds=_INGRESS_SECONDS, interval=_POLL_SECONDS)


def _find_problems(api: KubeApi, machines: TargetMachines) -> list[str]:
    """Let each pod reach the one on the next node, and repeat that for those that have failed.

    Returns:
        The problems that remain after ``READY_SECONDS``; empty if the network works.
    """
    api_service = get_if_exists(api, "/api/v1/namespaces/default/services/kubernetes")
    api_address = fields.text(api_service, "spec", "clusterIP")
    _delete_pods(api)  # an interrupted attempt may have left some

    # The nodes form a ring, so each one sends and receives.
    ring = list(machines.planned)
    peers = dict(zip(ring, ring[1:] + ring[:1], strict=True))
    pending = list(ring)

    with process.thread_pool(_PARALLEL_NODES, "network") as pool:
        started = pool.map(partial(_start_pod, api, machines), ring)
        probers = dict(zip(ring, started, strict=True))

        def probe_pending() -> list[str]:
            pods = {fields.text(pod, "spec", "nodeName"): pod for pod in list_items(api, _PODS, selector=_LABEL)}
            probes = {
                name: pool.submit(_probe, probers[name], pods, name, peers[name], api_address) for name in pending
            }

            problems = []
            for name, probe in probes.items():
                if reason := probe.result():
                    problems.append(f"{name}: {reason}")
                else:
                    pending.remove(name)

            return first_lines(problems, _MAX_LISTED)

        return poll(probe_pending, until=not_, seconds=READY_SECONDS, interval=_POLL_SECONDS)


def _start_pod(api: KubeApi, machines: TargetMachines, machine: str) -> _Prober:
    node = machines.node(machine)
    is_server = machines.planned[machine].role == "server"
    directory = read_k3s_settings(node, k3s.SERVER_UNIT if is_server else k3s.AGENT_UNIT).data_directory

    image = read_pause_image(node, directory)
    if not image:
        raise _CannotCheck(f"{node.name} does not use the containerd of k3s")

    pod = build_pause_pod("drkit-network-check-", {_LABEL: "true"}, machine, image)
    try:
        api.create(_PODS, pod)
    except KubeRefused as error:
        if error.transient:
            raise
        raise _CannotCheck(f"its pod was refused: {error.reason}") from error

    return _Prober(node, directory)


def _probe(prober: _Prober, pods: Mapping[str, Object], name: str, peer: str, api_address: str) -> str:
    """Return what does not work from the pod on the node ``name``; empty if all does. ``pods`` are by node."""
    addresses = {node: fields.text(pods.get(node), "status", "podIP") for node in (name, peer)}
    if waiting := [node for node, address in addresses.items() if not address]:
        return f"the pod on {waiting[0]} has no address"

    uid = fields.text(pods[name], "metadata", "uid")
    peer_address = addresses[peer] if peer != name else ""  # on a single node, the script skips the ping
    argv = ["sh", "-c", _PROBE_SCRIPT, "sh", uid, peer_address, api_address, prober.data_directory, peer]
    try:
        result = prober.node.run(argv, deadline=_COMMAND_SECONDS)
    except process.DeadlineExceeded as error:
        return str(error)

    reason = process.tail(f"{result.stdout.decode(errors='replace')}{result.stderr}")
    if result.status == _NOT_CHECKED_STATUS:
        raise _CannotCheck(f"{name}: {reason}")
    if result.status == 0:
        return ""
    return reason or f"exit status {result.status}"


def _delete_pods(api: KubeApi) -> None:
    for pod in list_items(api, _PODS, selector=_LABEL):
        api.delete(f"{_PODS}/{fields.name(pod)}", grace=0)
