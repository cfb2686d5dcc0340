"""How the steps of a repair reach what was there before it. Each function that can change something needs a stake."""

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from drkit.backup.recovery_key.install import move_to_disk
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import (
    KubeApi,
    Object,
    force_deletion,
    get_if_exists,
    list_if_served,
    perform_operation,
)
from drkit.cluster.kube.resources import NODES, PODS, SECRETS
from drkit.cluster.nodes.base import Node
from drkit.common.errors import RestoreFailed
from drkit.common.waiting import NotReady, wait_for
from drkit.config.model import Config
from drkit.restore.rebuild import install_k3s
from drkit.restore.rebuild.datastore import set_datastore_aside
from drkit.restore.rebuild.node_setups import NodeSetups
from drkit.restore.workloads.node_data import open_node_volumes
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import discover_all
from drkit.sources.k3s.config_editor import K3sConfigEditor
from drkit.sources.kinds import discover_sources
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.disk import measure_bytes
from drkit.sources.volumes.source import OpenedVolume
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.leftovers import Leftover, add_leftover
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.repair import ExaminedNode, Repair
from drkit.steps.stakes import require_stake
from drkit.target.machines import TargetMachines
from drkit.vault.points.applications import is_among

REMOVAL_SECONDS: Final = 300.0
_ATTACHMENTS: Final = "/apis/storage.k8s.io/v1/volumeattachments"


def repair_of(holder: RestoreContext | PlanDraft) -> Repair:
    """Return what the survey of a repair has found."""
    assert holder.survey.repair is not None  # noqa: S101 - no other plan has the steps that ask
    return holder.survey.repair


def config_file(context: RestoreContext) -> Path:
    """Return ``drkit.yaml``, in a place where changes to it last."""
    assert context.site is not None  # noqa: S101 - only a context that checks a plan has none
    return move_to_disk(context.site.file)


def has_started(context: RestoreContext, action: str) -> bool:
    """Return whether an earlier attempt has started a step with this action, or this one has completed it."""
    return any(step_id.partition(" ")[0] == action for step_id in (*context.started, *context.results))


def living_node(call: StepCall, node: ExaminedNode) -> Node:
    """Return a lazy connection to a node that the cluster had before the repair."""
    require_stake(call)
    return call.context.shared(TargetMachines).existing_node(node)


def open_volumes(context: RestoreContext, node: Node) -> list[OpenedVolume]:
    """Return the sources that read each volume which a node has now."""
    replaced = context.shared(TargetMachines).successors()
    known = [
        directory.replace(node=node.name)
        for directory in repair_of(context).directories
        if node.name in {directory.node, replaced.get(directory.node)}
    ]

    return open_node_volumes(context, node, known)


def discover_dumps(config: Config, selectors: Collection[str]) -> list[Source]:
    """Return what the selectors name now, also a database that is newer than the backup, and each server's roles."""
    roles = [selector.replace("database/", "globals/", 1).rstrip("/") for selector in selectors]
    sources = discover_sources(discover_all(config))

    return [source for source in sources if is_among(source.name, [*selectors, *roles])]


def set_aside(call: StepCall, server: ExaminedNode) -> None:
    """Disable k3s on a k3s server, and move its datastore into a new directory, which ``drkit status`` lists."""
    node = living_node(call, server)
    settings = call.context.shared(NodeSetups).live_settings(server)

    if directory := set_datastore_aside(node, settings, call.context.restore_id):
        record_directory(call, server, directory)
        call.note(f"the previous datastore of {server.name} is in {directory}")


def record_directory(call: StepCall, node: ExaminedNode, path: str) -> None:
    """Record a directory that nothing uses any more, so that only a prune deletes it."""
    size = measure_bytes(VolumeDirectory(node=living_node(call, node), path=path))
    add_leftover(call.context.config.cluster.name, Leftover(node=node, path=path, size=size))


def write_configuration(node: Node, editor: K3sConfigEditor) -> None:
    """Store the edited configuration of k3s."""
    install_k3s.run_script(node, install_k3s.UNPACK_SCRIPT, stdin=install_k3s.pack_files(editor.files()))


def remove_node(api: KubeApi, name: str, *, has_controllers: bool) -> None:
    """Delete a Node with its password and its pods. k3s then removes its etcd member (pkg/etcd/controller.go)."""
    path = NODES.object_path("", name)

    if has_controllers:
        api.delete(path)
    elif node := get_if_exists(api, path):
        for operation in force_deletion(path, node, f"Node {name}"):
            perform_operation(api, operation)

    hint = "k3s removes its etcd member first: check journalctl -u k3s on the other k3s servers"
    await_deletion(api, path, f"the removal of {name}", hint)
    api.delete(SECRETS.object_path("kube-system", f"{name}.node-password.k3s"))

    delete_pods(api, [pod for pod in list_if_served(api, PODS.path) if _node_of(pod) == name])
    for attachment in list_if_served(api, _ATTACHMENTS):
        if _node_of(attachment) == name:
            api.delete(f"{_ATTACHMENTS}/{fields.name(attachment)}")


def _node_of(obj: Object) -> str:
    """Return the node of a pod or of a VolumeAttachment."""
    return fields.text(obj, "spec", "nodeName")


def await_deletion(api: KubeApi, path: str, subject: str, hint: str = "") -> None:
    """Wait until an object is gone, or raise ``RestoreFailed``."""

    def check_deleted() -> None:
        if get_if_exists(api, path) is not None:
            raise NotReady

    wait_for(subject, check_deleted, seconds=REMOVAL_SECONDS, error=RestoreFailed, hint=hint)


def delete_pods(api: KubeApi, pods: Iterable[Object]) -> None:
    """Delete pods that no kubelet will confirm as stopped."""
    for pod in pods:
        api.delete(PODS.object_path(*fields.namespaced_name(pod)), uid=pod["metadata"]["uid"], grace=0)
