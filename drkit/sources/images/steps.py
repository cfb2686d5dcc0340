"""Restoring the saved images. Every node gets all of them, because a pod may start anywhere.

A new node gets them as a file that k3s imports before it starts the kubelet (docs.k3s.io/installation/airgap), so even
the network plugin finds its image. This is called *staging*. The file is removed afterwards, because k3s would
import it at every start and so move tags back to the backed-up images.

A rebuild therefore runs ``StageImages``, starts the nodes, and then runs ``RemoveStagedImages`` and ``ImportImages``.
``restore/rebuild/stage_images.py`` has the first two. A restore into a running cluster runs only ``ImportImages``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack

from drkit.cluster.nodes.base import Node
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import RestoreFailed
from drkit.common.text_format import join_truncated
from drkit.sources.images.containerd import NodeImages
from drkit.sources.images.details import ImageDetails
from drkit.sources.images.oci_archive import select_images
from drkit.sources.interfaces.restorer import Restorer
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.volumes.direct_reads import NodeFeed
from drkit.steps.base import Step, StepCall
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.target.admin_api import admin_api
from drkit.target.cluster_nodes import connect_target_node
from drkit.target.machines import TargetMachines
from drkit.vault.points.archive_reader import open_checked

_log = logging.getLogger(__name__)


IMAGES = "images"
_PARALLEL_NODES = 3
"""Each one reads from the vault, and a Storage Box allows about ten connections."""
_MAX_LISTED = 5

_IMPORT_COMMAND = ("sh", "-c", "k3s ctr images import - >/dev/null")


class ImageRestorer(Restorer):
    """Plans the import, and names the images that still need their registry."""

    describes_cluster = True

    def plan(self, draft: PlanDraft) -> None:
        for source in draft.of_kind(IMAGES):
            details = ImageDetails.of(source)
            draft.warn(*_describe_needed_registries(details))

            # A rebuild has planned the import together with its nodes.
            if details.saved and not draft.mode.is_rebuild and source.name in draft.selected:
                draft.add(RestorePhase.NODES, ImportImages())


def _describe_needed_registries(details: ImageDetails) -> Iterable[str]:
    if details.not_saved:
        yield f"not saved, so their registry must be up: {join_truncated(sorted(details.not_saved), _MAX_LISTED)}"

    if details.always_pulled:
        yield (
            f"pods with imagePullPolicy: Always ignore the saved {join_truncated(details.always_pulled, _MAX_LISTED)};"
            " if the registry is gone, they need IfNotPresent, and the restore prints the commands"
        )


class ImportImages(Step):
    """Imports what a running node is missing. That includes staged images: if their import fails, k3s only logs it."""

    action = "images"
    title = "import the saved container images on the nodes that do not have them"
    stakes = (LIVE_DATA,)

    source: str = IMAGES

    def run(self, call: StepCall) -> None:
        saved = ImageDetails.of(call.source).saved
        machines = call.context.shared(TargetMachines)
        architectures = {view.name: view.architecture for view in NodeView.read_all(admin_api(call))}

        def import_on(name: str) -> None:
            expected = {image for image, saved_for in saved.items() if architectures[name] in saved_for}
            _import_missing(call, name, architectures[name], expected)

        # A restore into a running cluster sets up no machines, and imports on all of its nodes.
        on_each_node(import_on, list(machines.planned or architectures))

        target_architectures = set(architectures.values())
        unusable = [image for image, saved_for in saved.items() if target_architectures.isdisjoint(saved_for)]
        if unusable:
            call.warn(f"saved only for another CPU architecture: {join_truncated(unusable, _MAX_LISTED)}")


def _import_missing(call: StepCall, node_name: str, architecture: str, expected: set[str]) -> None:
    with ExitStack() as stack:
        node = connect_target_node(node_name, call.context, admin_api(call), stack)
        if node is None:
            raise RestoreFailed(f"no SSH access configured for node {node_name}")

        present = NodeImages(node).images.keys()
        if expected.issubset(present):
            _log.info("importing no images on %s: it has all %d", node_name, len(expected))
            return

        send_images(call, node, _IMPORT_COMMAND, architecture, without=present)

        missing = sorted(expected - NodeImages(node).images.keys())
        if missing:
            raise RestoreFailed(f"{node_name} did not import {join_truncated(missing, _MAX_LISTED)}")


def send_images(
    call: StepCall, node: Node, argv: Sequence[str], architecture: str, without: Collection[str] = ()
) -> None:
    """Pipe the saved images of one architecture, except those in ``without``, into a program on a node."""
    saved = ImageDetails.of(call.source).saved
    needs_all = all(saved_for == [architecture] and image not in without for image, saved_for in saved.items())

    with call.context.reporter.task(f"sending the images to {node.name}"):
        if needs_all and (feed := NodeFeed.on(call, node)):
            feed.pipe(argv)
            return

        with open_checked(call.vault, call.source) as reader:
            node.pipe(argv, select_images(reader, architecture, without=without), size=call.source.size)


def on_each_node(work: Callable[[str], None], names: Sequence[str]) -> None:
    """Do the work for each of the nodes, a few at a time."""
    with process.thread_pool(_PARALLEL_NODES, "images") as pool:
        list(pool.map(work, names))
