"""Admin access to the restored cluster's API: bring up its nodes and workloads, and report failed image pulls.

The admin credentials are read over SSH and kept in memory only.
"""

from __future__ import annotations

import json
import shlex
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import KW_ONLY, dataclass, replace
from datetime import datetime
from functools import partial
from operator import not_
from typing import Any, Final

from drkit.cluster import lease
from drkit.cluster.k3s import api_port
from drkit.cluster.kube import api_errors, fields
from drkit.cluster.kube.api import (
    KubeApi,
    Object,
    Resource,
    get_if_exists,
    list_if_served,
    list_items,
    patch_if_exists,
    perform_operation,
)
from drkit.cluster.kube.client import HttpApi, connect
from drkit.cluster.kube.kubeconfig import ApiAccess
from drkit.cluster.kube.transport import BULK_LIMITS, FAIL_FAST_LIMITS
from drkit.cluster.nodes.inventory import is_port_open
from drkit.cluster.nodes.node import Node
from drkit.common import process
from drkit.common.errors import ClusterBusy, DrkitError, KubeRefused, KubeUnreachable, RestoreFailed
from drkit.common.text_format import join_host_port, join_truncated, printable
from drkit.common.waiting import poll
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import PARTIAL
from drkit.sources.k3s.restore import install_k3s, stale_objects
from drkit.sources.k3s.restore.stale_objects import CleanupPlan, CleanupRequest, ObjectsByKind
from drkit.sources.objects.restore.readiness import PollBackoff
from drkit.sources.objects.restore.suspend_workloads import is_deployment_replica_set, resume_patch, unannotate_patch
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.step_graph import RestorePlan

_CLEANUP_ROUNDS: Final = 5
_NO_NETWORK: Final = "container runtime network not ready"
_POLL_SECONDS: Final = 1.0
_WEBHOOK_DOWN: Final = "failed calling webhook"
_WEBHOOK_SECONDS: Final = 120.0
_KUBE_SYSTEM: Final = "/api/v1/namespaces/kube-system"


_PULL_FAILURE_REASONS = frozenset({"ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"})
_STARTING_REASONS = frozenset({"ContainerCreating", "PodInitializing"})
_PULL_WAIT_SECONDS = 10.0
"""How long the last step waits for starting pods. A registry refuses a pull much sooner than it completes one."""
_PULL_POLL_SECONDS = 0.5
_MAX_LISTED_PODS = 5
_MAX_LINE_CHARS = 600
_PULL_HINT = "push the image again or fix the pull secret; Kubernetes retries by itself"


@dataclass(frozen=True)
class ApiHost:
    """A k3s server, its address as seen from this machine, and the path of its kubeconfig."""

    node: Node
    address: str
    kubeconfig: str
    _: KW_ONLY
    direct: bool = False
    """Whether ``address`` is known to lead to this server from here. Otherwise only SSH is used: the live cluster may
    have the same address, and after an etcd restore it also has the same CA, so TLS cannot tell the two apart."""


class AdminApi:
    """A lazily opened admin connection to the target cluster. Thread-safe.

    The API is reached directly if that is safe (``ApiHost.direct``) and its port is open, otherwise through SSH.

    Args:
        locate: returns the first server. It is called only once k3s is running there.
        stack: closes the SSH tunnels.
        needs_lease: the cluster is live, so acquire its lease on first use.
    """

    def __init__(self, locate: Callable[[StepCall], ApiHost], stack: ExitStack, *, needs_lease: bool) -> None:
        self._locate, self._stack, self._needs_lease = locate, stack, needs_lease
        self._lock = threading.Lock()
        self._api: HttpApi | None = None
        self._tunnel: tuple[str, int] | None = None
        self._lease: lease.HeldLease | None = None

    def api(self, call: StepCall) -> HttpApi:
        """Return the API client, reconnecting if the SSH tunnel has dropped.

        Raises:
            RestoreFailed: the server has no kubeconfig.
            NodeUnreachable: the server does not respond.
            ClusterBusy: a drill or another restore holds the lease, or has taken it over.
        """
        with self._lock:
            tunnel_is_down = self._tunnel is not None and not is_port_open(*self._tunnel)
            if self._api is None or tunnel_is_down:
                access, self._tunnel = open_api_access(self._locate(call), self._stack)
                if self._lease is not None:
                    self._lease.reconnect(connect(access, FAIL_FAST_LIMITS))
                elif self._needs_lease:
                    acquisition = lease.acquire_lease(
                        connect(access, FAIL_FAST_LIMITS), f"restore {call.restore}", on_wait=call.note
                    )
                    self._lease = self._stack.enter_context(acquisition)
                self._api = connect(access, BULK_LIMITS)
            if self._lease is not None and self._lease.lost:
                raise ClusterBusy(
                    "the restore stopped because the cluster's lease was lost: " + self._lease.lost,
                    "wait until no other drill or restore is using the cluster",
                )
            return self._api

    def diagnostic_api(self, call: StepCall) -> HttpApi | None:
        """Return a client that gives up quickly and needs no lease, or None if the API has not come up yet."""
        if self._api is None and cluster_plan.LABELS not in call.results:
            return None
        with self._lock:
            return connect(open_api_access(self._locate(call), self._stack)[0], FAIL_FAST_LIMITS)


def open_api_access(server: ApiHost, stack: ExitStack) -> tuple[ApiAccess, tuple[str, int] | None]:
    """Return the admin credentials and, if an SSH tunnel had to be opened, its local host and port.

    Raises:
        RestoreFailed: the server has no kubeconfig.
        NodeUnreachable: the server does not respond.
    """
    host, port, tunnel = server.address, api_port(server.node.read(server.kubeconfig) or b""), None
    if not (server.direct and is_port_open(host, port)):
        host, port = tunnel = stack.enter_context(server.node.forward("127.0.0.1", port))
    return install_k3s.read_admin_access(
        server.node, server.kubeconfig, f"https://{join_host_port(host, port)}"
    ), tunnel


def read_restore_id(api: KubeApi) -> str:
    """Return the id of the restore that created the cluster, or an empty string."""
    return fields.text(get_if_exists(api, stale_objects.RESTORE_RECORD_PATH), "data", "restore")


def require_restored_datastore(api: KubeApi, backup_time: datetime) -> None:
    """Check that the cluster predates the backup: k3s starts a new cluster if it finds no datastore.

    Raises:
        RestoreFailed: the cluster is a new one.
    """
    namespace = get_if_exists(api, _KUBE_SYSTEM)
    if namespace is None or datetime.fromisoformat(namespace["metadata"]["creationTimestamp"]) > backup_time:
        raise RestoreFailed(
            "k3s started a new cluster instead of using the restored datastore",
            "check journalctl -u k3s, then remove the cluster (--destroy, or on the server: k3s-uninstall.sh;"
            " rm /etc/rancher/node/password /etc/drkit/restore*) and restore again",
        )


def remove_stale_objects(api: KubeApi, request: CleanupRequest) -> CleanupPlan:
    """Delete the old nodes' objects and suspend the workloads that must wait for their data. Idempotent.

    Returns:
        The cleanup plan of the first round, including the lost volumes.

    Raises:
        RestoreFailed: stale objects keep reappearing.
        KubeRefused: the API server rejects a request.
    """
    first = cleanup = stale_objects.plan_cleanup(_list_for_cleanup(api), request)
    for _ in range(_CLEANUP_ROUNDS):
        if not cleanup.operations:
            return first
        for operation in cleanup.operations:
            perform_operation(api, operation)
        cleanup = stale_objects.plan_cleanup(_list_for_cleanup(api), request)
    if not cleanup.operations:
        return first
    raise RestoreFailed(
        f"{cleanup.operations[0].description} keeps reappearing ({len(cleanup.operations)} changes pending)",
        "find out what recreates these objects: k3s must run without controllers during this step",
    )


def _list_for_cleanup(api: KubeApi) -> ObjectsByKind:
    return {kind: _list_objects(api, kind) for kind in stale_objects.CLEANUP_KINDS}


def _list_objects(api: KubeApi, kind: Resource) -> list[Object]:
    # List responses omit apiVersion and kind from their items.
    return [{"apiVersion": kind.api_version, "kind": kind.kind, **item} for item in list_if_served(api, kind.path)]


@dataclass(frozen=True, kw_only=True)
class RefusedWorkload:
    """A workload that admission control keeps suspended, and the command that resumes it."""

    name: str
    reason: str
    command: str


def resume_workloads(api: KubeApi) -> tuple[list[str], list[RefusedWorkload]]:
    """Resume all suspended workloads, Jobs and CronJobs last. Return their names, and the refused ones. Idempotent."""
    resumed: list[str] = []
    backoff = PollBackoff(_WEBHOOK_SECONDS)
    while True:
        refused = _resume_once(api, resumed)
        # The backend of a webhook may be among the workloads that have just been resumed.
        if backoff.has_expired() or not any(_WEBHOOK_DOWN in workload.reason for workload in refused):
            return resumed, refused
        backoff.wait()


def _resume_once(api: KubeApi, resumed: list[str]) -> list[RefusedWorkload]:
    refused = []
    for kind in sorted(stale_objects.SUSPENDABLE_KINDS, key=lambda kind: kind.kind in {"CronJob", "Job"}):
        for workload in _list_objects(api, kind):
            is_owned = is_deployment_replica_set(workload)
            patch = unannotate_patch(workload) if is_owned else resume_patch(workload)
            namespace, name = fields.namespace(workload), fields.name(workload)
            try:
                if patch and patch_if_exists(api, kind.object_path(namespace, name), patch) and not is_owned:
                    resumed.append(_describe(kind, workload))
            except KubeRefused as error:
                if error.status not in api_errors.DENIALS and _WEBHOOK_DOWN not in error.server_message:
                    raise
                argv = ["kubectl", "patch", "-n", namespace, f"{kind.plural}.{kind.group}", name, "--type=merge", "-p"]
                command, reason = shlex.join([*argv, json.dumps(patch)]), error.reason
                refused.append(RefusedWorkload(name=_describe(kind, workload), reason=reason, command=command))
    return refused


def _describe(kind: Resource, obj: Object) -> str:
    return f"{kind.kind} {fields.qualified_name(obj)}"


def set_labels(api: KubeApi, node: str, labels: Mapping[str, str]) -> None:
    """Set labels that a kubelet may not set on its own node.

    Raises:
        RestoreFailed: the node does not exist.
    """
    path = stale_objects.NODES.object_path("", node)
    if labels and not patch_if_exists(api, path, {"metadata": {"labels": dict(labels)}}):
        raise RestoreFailed(f"node {node} not found", "check that k3s is running on it: journalctl -u k3s-agent")


def wait_for_nodes(api: KubeApi, names: Iterable[str], seconds: float, *, network: bool = True) -> None:
    """Wait up to ``seconds`` until the named nodes exist and are ready.

    Old nodes with the same names must already be deleted; see ``remove_stale_objects``.

    Args:
        network: if false, also accept a node that is only waiting for the pod network.

    Raises:
        RestoreFailed: the wait timed out.
    """
    expected = list(names)
    unready = poll(
        lambda: _unready_nodes(api, expected, network=network), until=not_, seconds=seconds, interval=_POLL_SECONDS
    )
    if unready:
        raise RestoreFailed(
            f"after {seconds:.0f} s these nodes are not ready: {', '.join(unready)}",
            "check the logs on these nodes: journalctl -u k3s, or -u k3s-agent",
        )


def _unready_nodes(api: KubeApi, names: Iterable[str], *, network: bool) -> list[str]:
    try:
        nodes = {node["metadata"]["name"]: node for node in _list_objects(api, stale_objects.NODES)}
    except KubeUnreachable as error:
        return [error.message]
    return [name for name in names if not is_node_ready(nodes.get(name), network=network)]


def is_node_ready(node: Object | None, *, network: bool = True) -> bool:
    """Return whether a Node exists and is ready.

    Args:
        network: if false, also accept a node that is only waiting for the pod network. The kubelet reports that in the
            condition's message (k8s.io/kubernetes, pkg/kubelet/kubelet.go).
    """
    ready = fields.condition(node, "Ready")
    return ready.get("status") == "True" or (not network and fields.text(ready, "message").startswith(_NO_NETWORK))


def report_image_pulls(
    actions: Mapping[str, StepAction], plan: RestorePlan, connect: Callable[[StepCall], KubeApi | None]
) -> dict[str, StepAction]:
    """Return the actions, extended so that a failing step and the plan's last step name the failed pulls.

    Args:
        connect: returns the target's API, or None if it has not come up yet.
    """

    def run(action: StepAction, call: StepCall) -> Mapping[str, Any] | None:
        try:
            result = action.run(call)
        except DrkitError as error:
            if error.transient or process.is_stopping():
                raise
            if failures := _find_pull_failures(partial(connect, call), plan, seconds=0):
                error.message = "\n".join((error.message, *failures))
                error.hint = "\n".join(filter(None, (error.hint, _PULL_HINT)))
            raise
        if call.step == plan.steps[-1]:
            for failure in _find_pull_failures(partial(connect, call), plan, seconds=_PULL_WAIT_SECONDS):
                call.warn(f"{failure}; {_PULL_HINT}")
        return result

    return {name: replace(action, run=partial(run, action)) for name, action in actions.items()}


def _find_pull_failures(connect: Callable[[], KubeApi | None], plan: RestorePlan, *, seconds: float) -> list[str]:
    is_full, namespaces = plan.mode != PARTIAL, _selected_namespaces(plan)
    deadline = time.monotonic() + seconds
    try:
        api = connect() if is_full or namespaces else None
        while api is not None:
            pods = [pod for pod in list_items(api, "/api/v1/pods") if is_full or fields.namespace(pod) in namespaces]
            starting = any(reason in _STARTING_REASONS for pod in pods for _, reason, _ in _waiting_containers(pod))
            if not starting or time.monotonic() >= deadline:
                return describe_pull_failures(pods)
            process.pause(_PULL_POLL_SECONDS)
    except (DrkitError, process.DeadlineExceeded):
        pass  # a diagnosis must neither hide the step's own error nor fail a finished restore
    return []


def _selected_namespaces(plan: RestorePlan) -> set[str]:
    renamed = dict(plan.request.namespaces)
    names = (selector.partition("/")[0] for selector in plan.request.objects)
    return {renamed.get(name, name) for name in names}


def describe_pull_failures(pods: Iterable[Object]) -> list[str]:
    """Return one line for each image that cannot be pulled, with its pods and the kubelet's reason."""
    users: dict[str, set[str]] = {}
    reasons: dict[str, str] = {}
    for pod in pods:
        for image, reason, message in _waiting_containers(pod):
            if reason in _PULL_FAILURE_REASONS:
                users.setdefault(image, set()).add(f"{fields.namespace(pod)}/{fields.name(pod)}")
                reasons[image] = f"{reason}: {message}" if message else reason
    lines = (
        f"cannot pull the image {image} for {join_truncated(sorted(names), _MAX_LISTED_PODS)}: {reasons[image]}"
        for image, names in sorted(users.items())
    )
    # Image names and registry messages are untrusted.
    return [printable(line)[:_MAX_LINE_CHARS] for line in lines]


def _waiting_containers(pod: Object) -> Iterator[tuple[str, str, str]]:
    for key in ("initContainerStatuses", "containerStatuses"):
        for status in fields.items(pod, "status", key):
            if waiting := fields.mapping(status, "state", "waiting"):
                yield status.get("image", ""), waiting.get("reason", ""), waiting.get("message", "")
