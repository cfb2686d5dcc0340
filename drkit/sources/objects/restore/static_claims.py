"""Refusing to fill a claim that can never get a volume. The restore would wait for one while its pods are held back.

A claim that is restored without its PersistentVolume needs another one. For a static volume, no provisioner makes that.
"""

from __future__ import annotations

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, list_items
from drkit.cluster.kube.resources import STORAGE_CLASSES, VOLUMES
from drkit.common.errors import PreflightFailed
from drkit.common.values import Ref
from drkit.config.sections import LIVE_TARGET
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.replaced_classes import NO_PROVISIONER
from drkit.steps.base import RestoreContext
from drkit.target.live_objects import LiveObjects


def require_volumes_for_claims(context: RestoreContext) -> None:
    """Raise ``PreflightFailed`` if the plan loads data into a claim that has no volume, and that nothing gives one."""
    live = context.shared(LiveObjects)
    objects = context.shared(BackedUpObjects).load()
    filled = {claim for location in context.data_locations().values() for claim in location.claims}

    for entry in objects.entries:
        ref = Ref(entry.namespace, entry.name)
        gets_old_volume = bool(context.survey.data_of(f"volumes/{ref}").old_volume)
        if not entry.unbound or ref not in filled or gets_old_volume:
            continue

        claim = live.get(ref.namespace, entry.path) or objects.load(entry)
        if not _can_get_volume(context, claim):
            raise PreflightFailed(
                f"the claim {ref} had a static volume, and no other one is available for it; nothing was changed",
                _hint(context),
            )


def _can_get_volume(context: RestoreContext, claim: Object) -> bool:
    api = context.shared(LiveObjects).api
    class_name = fields.at(claim, "spec", "storageClassName")

    is_bound = bool(fields.text(claim, "spec", "volumeName"))
    gets_default_class = class_name is None
    if is_bound or gets_default_class or class_name in context.target.storage_classes:
        return True

    classes = [*list_items(api, STORAGE_CLASSES.path), *context.shared(BackedUpObjects).of_kinds(STORAGE_CLASSES)]
    if any(fields.name(other) == class_name and other["provisioner"] != NO_PROVISIONER for other in classes):
        return True

    available = [obj for obj in list_items(api, VOLUMES.path) if fields.text(obj, "status", "phase") == "Available"]
    return any(fields.text(volume, "spec", "storageClassName") == class_name for volume in available)


def _hint(context: RestoreContext) -> str:
    is_in_old_place = context.plan.target == LIVE_TARGET and not context.request.namespaces
    if is_in_old_place and not context.policies.swaps_live_data:
        return f"an undo gives it its old volume: {context.undo_command(context.request.only)}"

    return "create a PersistentVolume for it, and repeat the command"
