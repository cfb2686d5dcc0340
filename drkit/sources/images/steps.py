"""Restoring the saved images. Every node gets all of them, because a pod may start anywhere.

A new node gets them as a file that k3s imports before it starts the kubelet (docs.k3s.io/installation/airgap), so even
the network plugin finds its image. k3s would import that file at every start, and move tags back: it is removed again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack

from drkit.cluster.nodes.base import Node
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import RestoreFailed
from drkit.common.text_format import join_truncated
from drkit.interfaces.restorer import Restorer
from drkit.sources.images.containerd import NodeImages
from drkit.sources.images.details import ImageDetails
from drkit.sources.images.oci_archive import select_images
from drkit.sources.k3s.restore.install_k3s import run_script
from drkit.sources.k3s.restore.node_setups import NodeSetups, WriteNodeFiles
from drkit.sources.k3s.restore.node_steps import LabelNodes
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.target.admin_api import admin_api
from drkit.target.cluster_nodes import connect_target_node
from drkit.target.machines import TargetMachines, kubernetes_architecture
from drkit.vault.points.archive_reader import open_checked

IMAGES = "images"
_PARALLEL_NODES = 3
"""Each one reads from the vault, and a Storage Box allows about ten connections."""
_MAX_LISTED = 5
_STAGE_SCRIPT = """
umask 077
mkdir -p "${1%/*}" && cat >"$2" && [ "$(wc -c <"$2")" -eq "$3" ] && mv -f "$2" "$1" && exit
rm -f "$2"
exit 1
"""
_IMPORT_COMMAND = ("sh", "-c", "k3s ctr images import - >/dev/null")


class ImageRestorer(Restorer):
    """Plans the import, and names the images that still need their registry."""

    describes_cluster = True

    def plan(self, draft: PlanDraft) -> None:
        for source in draft.of_kind(IMAGES):
            details = ImageDetails.of(source)
            draft.warn(*_describe_needed_registries(details))
            if not details.saved:
                continue
            if draft.mode.is_rebuild:
                _stage_before_pods(draft)
                removed = draft.add(RestorePhase.NODES, RemoveStagedImages(), LabelNodes().id)
                draft.add(RestorePhase.NODES, ImportImages(), removed)
            elif source.name in draft.selected:
                draft.add(RestorePhase.NODES, ImportImages())


def _describe_needed_registries(details: ImageDetails) -> Iterable[str]:
    if details.not_saved:
        yield f"not saved, so their registry must be up: {join_truncated(sorted(details.not_saved), _MAX_LISTED)}"
    if details.always_pulled:
        yield (
            f"pods with imagePullPolicy: Always ignore the saved {join_truncated(details.always_pulled, _MAX_LISTED)};"
            " if the registry is gone, they need IfNotPresent, and the restore prints the commands"
        )


def _stage_before_pods(draft: PlanDraft) -> None:
    steps = draft.steps[RestorePhase.NODES]
    stage = StageImages(needs=tuple(step.id for step in steps if isinstance(step, WriteNodeFiles)))
    position, first = next((position, step) for position, step in enumerate(steps) if step.starts_pods)
    steps[position : position + 1] = [stage, first.replace(needs=(*first.needs, stage.id))]


class StageImages(Step):
    """Runs before k3s starts pods on any machine."""

    action = "stage-images"
    title = "copy the saved container images to every machine"

    source: str = IMAGES

    def run(self, call: StepCall) -> None:
        machines = call.context.shared(TargetMachines)

        def stage(name: str) -> None:
            node = machines.node(name)
            argv = ["sh", "-c", _STAGE_SCRIPT, "sh", *_staged_paths(call, name), str(call.source.size)]
            _send(call, node, argv, kubernetes_architecture(run_script(node, "uname -m").strip()))

        _on_each(stage, list(machines.planned))


class RemoveStagedImages(Step):
    """Has no source, so that it also runs in a restore that has given up the images."""

    action = "unstage-images"
    title = "remove the file with the container images from every machine"
    category = StepCategory.CLUSTER

    def run(self, call: StepCall) -> None:
        machines = call.context.shared(TargetMachines)

        def remove(name: str) -> None:
            run_script(machines.node(name), 'rm -f -- "$@"', *_staged_paths(call, name))

        _on_each(remove, list(machines.planned))


class ImportImages(Step):
    """Also repeats an import that has failed, which k3s only logs."""

    action = "images"
    title = "import the saved container images on the nodes that do not have them"

    source: str = IMAGES

    def run(self, call: StepCall) -> None:
        saved = ImageDetails.of(call.source).saved
        machines = call.context.shared(TargetMachines)
        architectures = {view.name: view.architecture for view in NodeView.read_all(admin_api(call))}

        def import_on(name: str) -> None:
            expected = {image for image, own in saved.items() if architectures[name] in own}
            with ExitStack() as stack:
                node = connect_target_node(name, call, stack)
                if node is None:
                    raise RestoreFailed(f"no SSH access configured for node {name}")
                if expected - (present := NodeImages(node).images.keys()):
                    _send(call, node, _IMPORT_COMMAND, architectures[name], present)
                    if missing := sorted(expected - NodeImages(node).images.keys()):
                        raise RestoreFailed(f"{name} did not import {join_truncated(missing, _MAX_LISTED)}")

        _on_each(import_on, list(machines.node_names().values() or architectures))
        if unusable := [image for image, own in saved.items() if set(own).isdisjoint(architectures.values())]:
            call.warn(f"saved only for another CPU architecture: {join_truncated(unusable, _MAX_LISTED)}")


def _staged_paths(call: StepCall, machine: str) -> tuple[str, str]:
    """Return the paths of the complete and the partial file. k3s also imports a file that appears while it runs."""
    directory = call.context.shared(NodeSetups).for_node(machine).settings.data_directory
    return f"{directory}/agent/images/drkit-restore.tar", f"{directory}/agent/images.drkit"


def _send(call: StepCall, node: Node, argv: Sequence[str], architecture: str, without: Collection[str] = ()) -> None:
    with (
        call.context.reporter.task(f"sending the images to {node.name}"),
        open_checked(call.vault, call.source) as reader,
    ):
        node.pipe(argv, select_images(reader, architecture, without=without), size=call.source.size)


def _on_each(work: Callable[[str], None], names: Sequence[str]) -> None:
    with process.thread_pool(_PARALLEL_NODES, "images") as pool:
        list(pool.map(work, names))
