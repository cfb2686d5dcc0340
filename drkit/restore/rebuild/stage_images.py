"""Giving the saved images to the nodes of a rebuild, before they start pods."""

from __future__ import annotations

from drkit.restore.rebuild.install_k3s import run_script
from drkit.restore.rebuild.node_setups import NodeSetups, WriteNodeFiles
from drkit.restore.rebuild.node_steps import LabelNodes
from drkit.sources.images.details import ImageDetails
from drkit.sources.images.steps import IMAGES, ImportImages, on_each_node, send_images
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.target.machines import TargetMachines, kubernetes_architecture

# Arguments: the final path, the path of the partial file, and the expected size in bytes.
_STAGE_SCRIPT = """
umask 077
mkdir -p "${1%/*}" && cat >"$2" && [ "$(wc -c <"$2")" -eq "$3" ] && mv -f "$2" "$1" && exit
rm -f "$2"
exit 1
"""


def plan_staged_images(draft: PlanDraft) -> None:
    """Add the steps that give the saved images to the nodes of a rebuild, if the backup has any."""
    if not any(ImageDetails.of(source).saved for source in draft.of_kind(IMAGES)):
        return

    _stage_before_pods(draft)
    removed = draft.add(RestorePhase.NODES, RemoveStagedImages(), LabelNodes().id)
    draft.add(RestorePhase.NODES, ImportImages(), removed)


def _stage_before_pods(draft: PlanDraft) -> None:
    """Insert ``StageImages`` after the nodes' files are written, and before the first step that starts pods."""
    steps = draft.steps[RestorePhase.NODES]
    stage = StageImages(needs=tuple(step.id for step in steps if isinstance(step, WriteNodeFiles)))

    position = next(position for position, step in enumerate(steps) if step.starts_pods)
    starting_step = steps[position]

    steps[position] = starting_step.replace(needs=(*starting_step.needs, stage.id))
    steps.insert(position, stage)


class StageImages(Step):
    """Puts the archive where k3s imports it, before k3s starts pods on any machine."""

    action = "stage-images"
    title = "copy the saved container images to every machine"

    source: str = IMAGES

    def run(self, call: StepCall) -> None:
        machines = call.context.shared(TargetMachines)

        def stage(name: str) -> None:
            node = machines.node(name)
            argv = ["sh", "-c", _STAGE_SCRIPT, "sh", *_staged_paths(call, name), str(call.source.size)]
            architecture = kubernetes_architecture(run_script(node, "uname -m").strip())
            send_images(call, node, argv, architecture)

        on_each_node(stage, list(machines.planned))


class RemoveStagedImages(Step):
    """Removes the staged archive. The step names no ``source``, so that ``--give-up images`` does not skip it."""

    action = "unstage-images"
    title = "remove the file with the container images from every machine"
    category = StepCategory.CLUSTER

    def run(self, call: StepCall) -> None:
        machines = call.context.shared(TargetMachines)

        def remove(name: str) -> None:
            run_script(machines.node(name), 'rm -f -- "$@"', *_staged_paths(call, name))

        on_each_node(remove, list(machines.planned))


def _staged_paths(call: StepCall, machine: str) -> tuple[str, str]:
    """Return the paths of the complete and the partial file.

    The partial file is outside ``images/``, because k3s also imports a file that appears there while it runs.
    """
    directory = call.context.shared(NodeSetups).for_node(machine).settings.data_directory
    return f"{directory}/agent/images/drkit-restore.tar", f"{directory}/agent/images.drkit"
