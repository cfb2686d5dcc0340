"""Compare the backup's objects with those of a rebuilt cluster, and choose the ones that a refill restores."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from drkit.cluster.gitops.reconcilers import ObjectKey, name_objects
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_if_served
from drkit.cluster.kube.restorable import is_generated_key
from drkit.cluster.workloads.cluster_pods import WORKLOAD_KINDS
from drkit.cluster.workloads.pod_specs import object_identity
from drkit.common.clock import format_timestamp
from drkit.common.errors import TargetNotEmpty
from drkit.restore.refill.generated_values import GeneratedValues, differing_keys
from drkit.restore.refill.inventory import SECRET, ObjectInventory
from drkit.restore.refill.missing_objects import MissingObjects
from drkit.sources.objects.restore.adapt_to_refill import named_classes, usable_classes
from drkit.sources.objects.restore.apply_object import with_type_meta
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.steps.base import RestoreContext
from drkit.steps.refill import Refill
from drkit.steps.request import KEEP_EXISTING
from drkit.target.gate.data_users import find_data_users
from drkit.target.gate.keeper import planned_data
from drkit.target.live_objects import MANIFESTS_SOURCE, LiveObjects

_KUBE_SYSTEM: Final = ObjectKey("", "Namespace", "", "kube-system")


def survey_objects(context: RestoreContext, refill: Refill) -> Refill:
    """Return the refill with the objects and the values of Secrets that come from the backup. Nothing is changed.

    Raises:
        TargetNotEmpty: the backup was taken from this very cluster.
    """
    api = context.shared(LiveObjects).api
    spooled = context.shared(BackedUpObjects).load()
    entries = {ObjectKey(item.kind.group, item.kind.kind, item.namespace, item.name): item for item in spooled.entries}

    old = ObjectInventory(map(spooled.load_raw, (*spooled.entries, *spooled.skipped)))
    _require_other_cluster(old, refill)

    new = ObjectInventory(_read_live(api, {(key.group, key.kind) for key in entries}))
    missing = MissingObjects(old, new, {key: entry.kind for key, entry in entries.items()}, context.plan.pending)
    values = _generated_values(context, old, new)

    # Data that the user keeps has survived from the old cluster, unless the new one has had the time to write its own.
    keeps_own_data = context.request.volumes == KEEP_EXISTING and refill.created < refill.new_since
    generated = {} if keeps_own_data else values.keys_to_restore(old)

    point = context.plan.point_of(MANIFESTS_SOURCE)
    secret_keys = {}
    warnings = []
    for key in sorted(key for key in entries.keys() & new.by_key.keys() if (key.group, key.kind) == SECRET):
        live = new.by_key[key]
        restored = generated.get(key, [])
        kept = [name for name in differing_keys(old.by_key[key], live) if name not in restored]

        # The accounts of a database get the passwords of all selected Secrets, even of those that do not change.
        if restored or values.is_near_data(live) or is_generated_key(live):
            secret_keys[entries[key].selector] = tuple(restored)

        if kept and values.is_near_data(live):
            warnings.append(
                f"{key} keeps the new value of {', '.join(kept)}; if the data needs the old one, get it with:"
                f" drkit extract {entries[key].selector} --point {point} --output DIR"
            )

    warnings += _describe_missing(missing, old, new)
    warnings += _describe_classes(api, [old.by_key[key] for key in missing.restored], new)

    selectors = sorted({*secret_keys, *(entries[key].selector for key in missing.restored)})
    return refill.replace(objects=tuple(selectors), secret_keys=secret_keys, warnings=(*refill.warnings, *warnings))


def _require_other_cluster(old: ObjectInventory, refill: Refill) -> None:
    if fields.text(old.by_key.get(_KUBE_SYSTEM), "metadata", "uid") == refill.cluster_uid:
        raise TargetNotEmpty(
            f"{refill.kubeconfig} leads to the cluster that the backup was taken from; nothing was changed",
            "to take one of its applications back, run `drkit undo NAMESPACE`\n"
            f"if it is the new cluster, and was backed up while empty, add: --at {format_timestamp(refill.created)}",
        )


def _read_live(api: KubeApi, group_kinds: Collection[tuple[str, str]]) -> Iterator[Object]:
    for kind in api.discover().resources:
        if (kind.group, kind.kind) in group_kinds:
            yield from (with_type_meta(obj, kind) for obj in list_if_served(api, kind.path))


def _generated_values(context: RestoreContext, old: ObjectInventory, new: ObjectInventory) -> GeneratedValues:
    data = planned_data(context)
    pods = [*old.existing(), *old.expected()]
    users = find_data_users(old, pods, data)

    user_pods = [pod for pod in pods if object_identity(pod) in users]
    return GeneratedValues(new, user_pods, {item.location.namespace for item in data})


def _describe_missing(missing: MissingObjects, old: ObjectInventory, new: ObjectInventory) -> Iterator[str]:
    if missing.early_holders:
        yield f"not deployed in the new cluster, but restored for its data: {name_objects(missing.early_holders)}"

    if missing.left_to_installer:
        workloads = [key for key in missing.left_to_installer if key.kind in WORKLOAD_KINDS]
        yield (
            f"left to the installer, which has not deployed it: {name_objects(workloads or missing.left_to_installer)};"
            " if you had added it by hand, deploy it again"
        )

    if undeployed := old.reconcilers.keys() - new.reconcilers.keys() - missing.restored:
        yield f"left to Git, which has not deployed it so far: {name_objects(undeployed)}"

    deployed = [key for key in old.reconcilers.keys() & new.reconcilers.keys() if new.reconcilers[key].revision]
    if changed := [key for key in deployed if old.reconcilers[key].revision != new.reconcilers[key].revision]:
        yield (
            f"{name_objects(changed)} has another revision than during the backup; if a Job migrates the"
            " database of a newer release, run that Job again afterwards"
        )


def _describe_classes(api: KubeApi, restored: Collection[Object], new: ObjectInventory) -> Iterator[str]:
    usable = usable_classes(api, restored)
    deployed = {name for claim in new.of_kind("", "PersistentVolumeClaim") for name in named_classes(claim)}
    named = {name for obj in restored for name in named_classes(obj)}

    for name in sorted(deployed - usable):
        yield f"claims of the new cluster wait for the storage class {name}: create it, or their data cannot be loaded"
    for name in sorted(named - usable):
        yield f"the new cluster has no storage class {name}: the restored claims get its default class"
