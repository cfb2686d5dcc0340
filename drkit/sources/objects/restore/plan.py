"""Planning the restore of Kubernetes objects, and extracting them.

The steps depend on the mode of the restore:

- ``manifests`` rebuilds a cluster by applying all exported objects.
- ``etcd`` rebuilds it from a snapshot of the datastore, which has the objects already. The export is optional there.
- ``partial`` applies the objects that ``--only`` selects to a running cluster.

Steps run in the order of their phases, not in the order in which they are added here: ``OBJECTS``, the phases that load
data, ``OWNERS``, ``FINAL_STATE``, ``HANDOVER``.
"""

from __future__ import annotations

from collections.abc import Mapping

from drkit.cluster.kube import fields, restorable
from drkit.common.errors import NoSuchPoint, VerificationFailed
from drkit.common.yaml_writer import dump_yaml
from drkit.sources.interfaces.extraction import ExtractCall
from drkit.sources.interfaces.restorer import Contents, DescriptorReader, Restorer
from drkit.sources.objects import partial_manifests, read_export
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.export import manifest_path
from drkit.sources.objects.restore.backed_up_objects import (
    entire_namespaces,
    object_selectors,
    read_objects,
    selected_namespaces,
)
from drkit.sources.objects.restore.confirm_changes import ConfirmChanges
from drkit.sources.objects.restore.delete_added import DeleteAddedObjects
from drkit.sources.objects.restore.handover_steps import AwaitWorkloadReplicas, ReturnFields
from drkit.sources.objects.restore.isolate_clone import IsolateClone
from drkit.sources.objects.restore.selection import parse_selector, select_objects
from drkit.sources.objects.restore.steps import (
    ApplyManifests,
    ApplyPatches,
    ApplySelectedObjects,
    RestoreOwners,
    VerifyObjects,
)
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.target.live_objects import MANIFESTS_SOURCE
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.selection import SelectedSource


class ObjectRestorer(Restorer):
    """Applies the exported objects or, in mode ``etcd``, compares the restored datastore with them."""

    rebuilds = RestoreMode.MANIFESTS
    describes_cluster = True
    unpacks = True

    def plan(self, draft: PlanDraft) -> None:
        if draft.mode is not RestoreMode.ETCD:
            if draft.mode.is_rebuild:
                draft.add(RestorePhase.OBJECTS, ApplyManifests())
            else:
                _plan_selected_objects(draft)
            draft.add(RestorePhase.OWNERS, RestoreOwners())

        if MANIFESTS_SOURCE in draft.sources:
            draft.add(RestorePhase.HANDOVER, ReturnFields())

        if draft.mode.is_rebuild:
            _plan_end_of_rebuild(draft)

    def source_selector(self, selector: str) -> str:
        """Return ``manifests`` for a selector such as ``manifests/shop/Service/web``."""
        source, _, _objects = selector.partition("/")
        return source

    def entire_namespace(self, selector: str) -> str:
        return parse_selector(selector).entire_namespace

    def require_items(self, vaults: Mapping[str, Vault], source: SourceEntry, request: RestoreRequest) -> Contents:
        """Return the objects, as ``KIND/NAME``, under each selector that stands for more than one object.

        Raises:
            NoSuchPoint: a selector matches nothing, or a selected namespace was being deleted during the backup.
        """
        selectors = [parse_selector(text) for text in object_selectors(request)]
        namespaces = selected_namespaces(request)
        contents = {selector: set[str]() for selector in selectors if not selector.name}

        objects = read_objects(vaults, source, warn=lambda _: None)
        for kind, obj in select_objects(objects, selectors):
            is_selected_namespace = kind.kind == "Namespace" and fields.name(obj) in namespaces
            if is_selected_namespace and fields.at(obj, "metadata", "deletionTimestamp"):
                raise NoSuchPoint(f"namespace {fields.name(obj)} was being deleted during the backup")

            name = f"{kind.kind}/{fields.name(obj)}"
            is_in_every_namespace = name == "ServiceAccount/default"
            if is_selected_namespace or is_in_every_namespace or restorable.skip_reason(obj, kind):
                continue

            for selector, names in contents.items():
                if selector.matches(kind, obj):
                    names.add(name)

        return {str(selector): names for selector, names in contents.items()}

    def complete(self, entry: SourceEntry, choice: SelectedSource, backups: DescriptorReader) -> SourceEntry:
        """Return the entry of a partial export, with the older exports that supply the kinds it could not read."""
        earlier = []
        for older in partial_manifests.select_earlier(choice, backups.catalog.points, backups.vaults):
            try:
                descriptor = backups.descriptor(older.point)
            except VerificationFailed as error:
                backups.warnings.append(f"cannot complete the manifests from {older.point.id}: {error.message}")
                continue

            for source in descriptor.sources:
                if source.name == entry.name and source.vault == older.source.vault:
                    earlier.append(source)

        return partial_manifests.with_earlier(entry, earlier)

    def extract(self, extraction: ExtractCall) -> None:
        """Write the selected objects as YAML files to this machine or, without a selection, the entire export."""
        if extraction.items:
            _extract_selected(extraction)
            return

        source = extraction.source
        earlier = partial_manifests.earlier_files(extraction.vaults, source, extraction.warn)
        with open_checked(extraction.vault, source) as reader:
            read_export.extract_export(reader.read, ExportDetails.of(source), extraction.output, earlier)


def _extract_selected(extraction: ExtractCall) -> None:
    objects = read_objects(extraction.vaults, extraction.source, extraction.warn)
    selected = select_objects(objects, [parse_selector(text) for text in extraction.items])

    with extraction.directory() as directory:
        for kind, obj in read_export.restorable_objects(selected):
            file = directory / manifest_path(kind, fields.namespace(obj), fields.name(obj))
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch(mode=0o600)
            file.write_text(dump_yaml(obj), encoding="utf-8")


def _plan_selected_objects(draft: PlanDraft) -> None:
    selectors = [parse_selector(text) for text in object_selectors(draft.request)]

    new_names = dict(draft.request.namespaces)
    for namespace in selected_namespaces(draft.request):
        draft.namespaces.append(new_names.get(namespace, namespace))

    names = [str(selector).removeprefix(f"{MANIFESTS_SOURCE}/") for selector in selectors]
    if draft.policies.follows_git:
        names = ["what Git and the installer do not have"]

    apply_step = ApplySelectedObjects(objects=", ".join(names))
    if new_names:
        network = draft.add(RestorePhase.OBJECTS, IsolateClone())
        draft.add(RestorePhase.OBJECTS, apply_step, network)
        return

    if not draft.policies.swaps_live_data:
        draft.add(RestorePhase.OBJECTS, apply_step)
        return

    deletions = [
        draft.add(RestorePhase.OBJECTS, DeleteAddedObjects(namespace=namespace))
        for namespace in entire_namespaces(draft.request)
    ]
    draft.add(RestorePhase.OBJECTS, apply_step, *deletions)
    draft.add(RestorePhase.FINAL_STATE, ConfirmChanges())


def _plan_end_of_rebuild(draft: PlanDraft) -> None:
    before_comparison: list[str] = []
    if draft.config.all_patches:
        patch_step = draft.add(RestorePhase.FINAL_STATE, ApplyPatches())
        before_comparison.append(patch_step)

    if MANIFESTS_SOURCE in draft.sources:
        draft.add(RestorePhase.FINAL_STATE, VerifyObjects(), *before_comparison)
        if not draft.policies.isolates_workloads:  # some never become ready there, and the rehearsal judges all
            draft.add(RestorePhase.HANDOVER, AwaitWorkloadReplicas())
    else:
        draft.warn(
            "no manifests were backed up: object counts are not compared, and the next server-side apply may need"
            " --force-conflicts"
        )
