"""The step that isolates the clone of a namespace in a running cluster, before the clone gets any object."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_items
from drkit.cluster.kube.resources import PODS
from drkit.cluster.views.base import api_resource
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.workloads.account_permissions import OPERATES_POSTGRES, accounts_with, service_account
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common.errors import RestoreFailed, SourceFailed, TargetNotEmpty
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.delay_start import DELAY_SECONDS, IsolatedClone
from drkit.sources.objects.restore.namespace_clone import creates_pods
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.target.admin_api import admin_api
from drkit.target.cluster_nodes import connect_target_node
from drkit.target.isolation.namespace_policy import POLICY_NAME, build_policy
from drkit.target.isolation.probe_pods import find_pause_image
from drkit.target.isolation.proof import prove_clone
from drkit.target.live_objects import wait_for_deletions

_POLICIES: Final = api_resource("networking.k8s.io/v1", "networkpolicies", "NetworkPolicy")
_API_ENDPOINTS: Final = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
_LIMITS: Final = (
    f"each pod of the clone gets two sidecars, which give its network policy {DELAY_SECONDS} s to take effect;"
    " the pods still reach the API server, and look names up through the cluster's DNS"
)


class IsolateClone(Step):
    """Creates the policy and proves it. A clone without pods needs neither."""

    action = "isolate-clone"
    title = "close the clone's network with a policy; nothing is cloned unless test pods fail to get out"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def is_skipped(self, context: RestoreContext) -> bool:
        return not _clones_with_pods(context)

    def preview_warnings(self, context: RestoreContext) -> list[str]:
        return [_LIMITS] if _clones_with_pods(context) else []

    def run(self, call: StepCall) -> IsolatedClone:
        api = admin_api(call)
        clones = _clones_with_pods(call.context)
        wait_for_deletions(call)

        for namespace in clones:
            _require_unused(api, namespace)

        endpoints = list_items(api, _API_ENDPOINTS, selector="kubernetes.io/service-name=kubernetes")
        policy = build_policy(clones, endpoints, _postgres_operators(api))
        for namespace in clones:
            _ensure_namespace(api, namespace)
            api.apply(_POLICIES.object_path(namespace, POLICY_NAME), policy, dry_run=False)

        try:
            isolated = _prove(call, clones)
        except (RestoreFailed, SourceFailed) as error:
            raise RestoreFailed(
                f"the isolation is not proved, so nothing was cloned: {error.message}",
                "the proof needs SSH to all nodes, and a cluster that enforces network policies",
            ) from error

        call.warn(_LIMITS)
        for namespace in clones:
            call.note(f"{namespace} is isolated; to open it: kubectl delete networkpolicy -n {namespace} {POLICY_NAME}")

        return isolated


def _clones_with_pods(context: RestoreContext) -> list[str]:
    backup = context.shared(BackedUpObjects)
    with_pods = {entry.namespace for entry in backup.load().entries if creates_pods(entry.kind)}
    return sorted(with_pods.intersection(backup.namespaces.values()))


def _require_unused(api: KubeApi, namespace: str) -> None:
    policies = {fields.name(policy) for policy in list_items(api, _POLICIES.collection_path(namespace))}
    hint = "clone into a new namespace"

    # Policies only add to each other, and another one may select pods that the test pod does not resemble.
    if others := sorted(policies - {POLICY_NAME}):
        raise TargetNotEmpty(f"the network policy {namespace}/{others[0]} could open the clone", hint)

    if not policies and list_items(api, PODS.collection_path(namespace)):
        raise TargetNotEmpty(f"{namespace} has pods of its own, which the clone's network policy would block", hint)


def _postgres_operators(api: KubeApi) -> list[Object]:
    """Return the pods of CloudNativePG's operator, which asks each instance for its status."""
    cluster = ClusterPods(api)
    accounts = accounts_with(OPERATES_POSTGRES, cluster)
    return [pod for pod in cluster.existing() if service_account(pod) in accounts]


def _ensure_namespace(api: KubeApi, name: str) -> None:
    path = f"/api/v1/namespaces/{name}"
    if get_if_exists(api, path) is None:
        api.apply(path, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}, dry_run=False)


def _prove(call: StepCall, clones: Collection[str]) -> IsolatedClone:
    api = admin_api(call)
    ready = [node for node in NodeView.read_all(api) if node.ready]

    with ExitStack() as connections:
        connected = {view.name: connect_target_node(view.name, call.context, api, connections) for view in ready}
        nodes = {name: node for name, node in connected.items() if node}
        prove_clone(api, nodes, clones)

        # An agent must not choose the image of other nodes' pods.
        trusted = max((node for node in ready if node.name in nodes), key=lambda node: node.is_server).name
        return IsolatedClone(namespaces=tuple(clones), pause_image=find_pause_image(api, trusted, nodes[trusted]))
