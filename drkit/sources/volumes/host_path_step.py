"""The step that restores a ``hostPath``: a directory of a node that pods mount without a claim."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from drkit.cluster.nodes import inventory
from drkit.common.errors import RestoreFailed
from drkit.sources.volumes.agent.protocol import STAGING
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.disk import require_disk
from drkit.sources.volumes.steps import MergeFiles, choose_node, has_files
from drkit.steps.base import ConcurrencyLimit, RestoreContext, StepCall
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.steps.request import FROM_BACKUP
from drkit.target.admin_api import admin_api
from drkit.target.cluster_nodes import connect_target_node
from drkit.target.machines import TargetMachines


class RestoreHostPath(MergeFiles):
    """Restores the files at their old path, on the node that had them or on its replacement.

    Even a new node may have files there, so this merges like a restore into a volume in use.
    """

    action = "restore-host-path"
    # One hostPath may be inside another. And the loads of claims may wait for a storage server that needs this step.
    limit = ConcurrencyLimit("host paths", 1)

    path: str

    def describe(self) -> str:
        return f"restore {self.files} into {self.path} on its node; read them back"

    def data_location(self, context: RestoreContext) -> DataLocation:  # noqa: ARG002 - the path is a field
        return DataLocation(claims=(self.claim,), host_path=self.path)

    def live_source(self, context: RestoreContext) -> str:
        refill = context.request.refill
        name, _, old_node = self.source.partition("@")  # a path that several nodes have is named after its node
        return f"{name}@{refill.host_path_nodes[self.source]}" if refill and old_node else self.source

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        refill = context.request.refill
        if refill and self.source in refill.empty_host_paths:
            yield PlannedChange(f"restore {self.files} into {self.path} on {refill.host_path_nodes[self.source]}")
            return

        # Without its pods, a backup cannot tell which node's directory this is.
        yield self.describe_overwrite(context, needs_pods=True)

    @contextmanager
    def open_claim(self, call: StepCall) -> Iterator[VolumeDirectory]:
        details = VolumeDetails.of(call.source)
        nodes = inventory.list_nodes(admin_api(call))
        successor = call.context.shared(TargetMachines).successors().get(details.node, details.node)
        refill = call.context.request.refill
        node_name = refill.host_path_nodes[self.source] if refill else choose_node(nodes, successor)

        with ExitStack() as connections:
            node = connect_target_node(node_name, call, connections)
            if node is None:
                raise RestoreFailed(f"no SSH access configured for node {node_name}")

            node.pipe(["mkdir", "-p", "--", self.path], (), size=0)
            directory = VolumeDirectory(node=node, path=self.path)
            require_disk(directory)
            yield directory

        if details.is_unpinned and len(nodes) > 1:
            call.warn(f"{self.source} is a hostPath with its files only on {node_name}: pin its pods to that node")

    def preferred_side(self, call: StepCall, directory: VolumeDirectory) -> str:
        """Prefer the backup in an empty directory, which then also gets its old owner and mode."""
        if has_files(directory, ignoring=STAGING):
            return super().preferred_side(call, directory)
        return FROM_BACKUP
