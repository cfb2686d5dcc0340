"""The step that restores a ``hostPath``: a directory of a node that pods mount without a claim."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from drkit.cluster.nodes import inventory
from drkit.common.errors import RestoreFailed
from drkit.sources.volumes.agent.protocol import STAGING
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.disk import has_entries, has_file_before, require_disk
from drkit.sources.volumes.steps import MergeFiles
from drkit.steps.base import ConcurrencyLimit, RestoreContext, StepCall
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.steps.request import FROM_BACKUP
from drkit.target.admin_api import admin_api
from drkit.target.cluster_nodes import connect_target_node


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

    def data_location(self, context: RestoreContext) -> DataLocation:
        return replace(super().data_location(context), host_path=self.path)

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        node = context.survey.node_of(self.source)
        yield self.describe_overwrite(context, f"{self.path} on {node or 'a remaining node'}")

    def may_have_files(self, call: StepCall) -> bool:
        with self._locate(call) as directory:
            return has_file_before(directory, None)

    @contextmanager
    def open_claim(self, call: StepCall) -> Iterator[VolumeDirectory]:
        with self._locate(call) as directory:
            directory.node.pipe(["mkdir", "-p", "--", self.path], (), size=0)
            require_disk(directory)
            yield directory

    @contextmanager
    def _locate(self, call: StepCall) -> Iterator[VolumeDirectory]:
        api = admin_api(call)
        node_name = call.context.survey.node_of(self.source) or self.preferred_node(call, inventory.list_nodes(api))
        is_unpinned = VolumeDetails.of(call.source).is_unpinned

        with ExitStack() as connections:
            node = connect_target_node(node_name, call.context, api, connections)
            if node is None:
                raise RestoreFailed(f"no SSH access configured for node {node_name}")

            yield VolumeDirectory(node=node, path=self.path, is_unpinned=is_unpinned)

    def preferred_side(self, call: StepCall, directory: VolumeDirectory) -> str:
        """Prefer the backup in an empty directory, which then also gets its old owner and mode."""
        if has_entries(directory, ignoring=STAGING):
            return super().preferred_side(call, directory)
        return FROM_BACKUP
