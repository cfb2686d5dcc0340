"""The step that deletes the objects which were added to a namespace since the backup, in the undo of all of it.

``added_objects`` decides which those are. They go before the backup is applied, because they may hold a node port, a
host name or a quota that a restored object needs.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, list_if_served
from drkit.cluster.kube.resources import TypedObject
from drkit.cluster.kube.restorable import SKIPPED_KINDS, SkipRule
from drkit.cluster.workloads.cluster_pods import ClusterPods, as_workloads
from drkit.common.errors import KubeRefused
from drkit.common.values import Ref
from drkit.sources.interfaces.saved_state import LIVE_DATA, SavedState
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.export import exportable_kinds
from drkit.sources.objects.partial_manifests import has_failed
from drkit.sources.objects.restore.added_objects import AddedObject, find_added
from drkit.sources.objects.restore.apply_object import with_type_meta
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.cluster_managed import helm_release
from drkit.sources.objects.restore.running_cluster import find_saved_uids
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.gate.required_pods import find_api_backends
from drkit.target.live_objects import MANIFESTS_SOURCE, LiveObjects, wait_for_deletions

_log = logging.getLogger(__name__)


class DeletedObjects(StepResult):
    """What an undo has deleted."""

    unmasked = ("paths",)

    paths: dict[str, str] = {}
    """The API path of each object, by a name such as ``ConfigMap shop/debug``."""


class DeleteAddedObjects(Step):
    """Deletes only what the undo has saved. Each added object that stays is named, and counts as a difference."""

    action = "delete-added"
    title = "delete the objects that were added to {namespace} since the backup"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    source: str = MANIFESTS_SOURCE
    namespace: str

    @property
    def subject(self) -> str:
        return self.namespace

    def find_added(self, context: RestoreContext) -> list[AddedObject]:
        """Return the added objects before the first step runs, including those that stay."""
        live = context.shared(LiveObjects)
        return self._list_added(live.api, context) if live.has_namespace(self.namespace) else []

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        for item in self.find_added(context):
            if warning := describe_kept(item, context):
                yield PlannedChange(warning, is_warning=True)
            else:
                selector = f"{MANIFESTS_SOURCE}/{self.namespace}"
                description = f"delete {item}, which was added since"
                yield PlannedChange(description, overwrites=selector, ends_pods_of=as_workloads(item.obj))

    def run(self, call: StepCall) -> DeletedObjects:
        wait_for_deletions(call)
        api = admin_api(call)
        added = self._list_added(api, call.context)

        to_delete = []
        for item in added:
            if warning := describe_kept(item, call.context):
                call.warn(warning)
            else:
                to_delete.append(item)

        deleted = self._delete_saved(api, call, to_delete) if to_delete else {}
        return DeletedObjects(paths=deleted, differing_objects=len(added) - len(deleted))

    def _delete_saved(self, api: KubeApi, call: StepCall, items: list[AddedObject]) -> dict[str, str]:
        context = call.context
        saved = context.shared(SavedState).entries.get(MANIFESTS_SOURCE)
        saved_uids = find_saved_uids(call)

        retry = context.retry_command(MANIFESTS_SOURCE, selector=f"{MANIFESTS_SOURCE}/{self.namespace}")
        deleted = {}
        for item in items:
            if item.uid in saved_uids:
                try:
                    api.delete(item.path, uid=item.uid)
                except KubeRefused as error:
                    if error.transient:
                        raise
                    call.partial(f"the deletion of {item}", reason=error.reason, retry=retry)
                else:
                    deleted[str(item)] = item.path
            elif saved and has_failed(item.kind, ExportDetails.of(saved)):
                call.partial(f"the deletion of {item}", reason="its kind could not be saved", retry=retry)
            else:
                call.warn(f"{item} was added during the undo, and stays")

        return deleted

    def _list_added(self, api: KubeApi, context: RestoreContext) -> list[AddedObject]:
        backup = context.shared(BackedUpObjects)
        objects = backup.load()
        entries = [entry for entry in (*objects.entries, *objects.skipped) if entry.namespace == self.namespace]

        names = {(entry.kind.group, entry.kind.kind, entry.name) for entry in entries}
        releases = {helm_release(objects.load_raw(entry)) for entry in entries}
        api_backends = find_api_backends(ClusterPods(api))
        added = find_added(list(_list_namespace(api, self.namespace)), names, releases, api_backends)

        # The backup does not show what existed of a kind that it could not read.
        export = ExportDetails.of(backup.source)
        return [item for item in added if not has_failed(item.kind, export) and not _gets_data(item, context)]


def _gets_data(item: AddedObject, context: RestoreContext) -> bool:
    """Return whether the undo loads data into the object, which a later backup than that of the objects has."""
    pending = context.plan.pending
    name = Ref(*fields.namespaced_name(item.obj))

    is_claim = item.kind.kind == "PersistentVolumeClaim" and name in pending.claims
    is_workload = item.kind.group == "apps" and name in pending.workloads
    return is_claim or is_workload


def describe_kept(item: AddedObject, context: RestoreContext) -> str:
    """Return the warning for an added object that stays, or an empty string for one that is deleted."""
    if item.reason_to_keep:
        return f"{item} was added since the backup, and stays: {item.reason_to_keep}; delete it if you do not need it"
    if not context.plan.deletes_added:
        return f"{item} was added since the backup, and stays"
    return ""


def _list_namespace(api: KubeApi, namespace: str) -> Iterator[TypedObject]:
    """Yield the raw objects of a namespace, without Events and the custom resources that cannot be listed."""
    for kind in exportable_kinds(api.discover().resources):
        if not kind.namespaced or SKIPPED_KINDS.get((kind.group, kind.plural)) == SkipRule.HISTORY:
            continue

        try:
            items = list(list_if_served(api, kind.collection_path(namespace)))
        except KubeRefused as error:
            is_built_in = "." not in kind.group
            if is_built_in:  # without the claims, for example, the deletion of their owner would seem harmless
                raise
            _log.info("not looking for added %s: %s", kind.plural, error.reason)
            continue

        yield from ((kind, with_type_meta(item, kind)) for item in items)
