"""What the steps for objects have to know about the CloudNativePG Clusters that a restore recreates."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from drkit.cluster.cnpg import BARMAN_PLUGIN
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.restorable import strip_generated_fields
from drkit.common.values import Ref
from drkit.sources.objects.restore.refused_objects import AppliedObjects
from drkit.steps.base import RestoreContext

APPLIED_AFTER_LOAD: Final = frozenset(
    ("postgresql.cnpg.io", kind) for kind in ("Database", "Publication", "Subscription", "ScheduledBackup")
)
"""The group and kind of objects that must wait for the data: the operator would act on them in the empty Cluster."""
_BLOCKING_ANNOTATIONS: Final = {
    "cnpg.io/hibernation": "hibernation is turned off",
    "cnpg.io/fencedInstances": "instances are no longer fenced",
    "cnpg.io/reconciliationLoop": "reconciliation is enabled again",
}
"""Annotations that keep instances from running, and the warning given when each is removed."""
_RESTORE_SUFFIX: Final = re.compile(r"-drkit-[0-9a-z-]+$")


def restored_cluster(original: Object, restore_id: str) -> tuple[Object, list[str]]:
    """Return a Cluster as a finished restore leaves it, and a warning for each difference from the original."""
    manifest = strip_generated_fields(original)
    metadata = dict(manifest["metadata"])
    spec = dict(fields.mapping(manifest, "spec"))
    metadata.pop("finalizers", None)  # they applied to the old Cluster only

    annotations = fields.mapping(metadata, "annotations")
    metadata["annotations"] = {key: value for key, value in annotations.items() if key not in _BLOCKING_ANNOTATIONS}
    changes = [text for key, text in _BLOCKING_ANNOTATIONS.items() if key in annotations]

    if spec.pop("replica", None) is not None:
        changes.append("no longer a replica of another cluster")
    changes += _rename_archives(metadata["name"], spec, restore_id.lower())

    warnings = [f"{change}; change that in your own manifest before you apply it" for change in changes]
    cluster = {"apiVersion": manifest["apiVersion"], "kind": manifest["kind"], "metadata": metadata, "spec": spec}
    return cluster, warnings


def _rename_archives(name: str, spec: Object, restore_id: str) -> Iterator[str]:
    """Give ``spec`` a new ``serverName`` so that the old cluster's backups are never written to, and yield warnings."""

    def new_name(settings: Mapping[str, Any]) -> str:
        old_name = str(settings.get("serverName") or name)
        without_earlier_restore = _RESTORE_SUFFIX.sub("", old_name)
        return f"{without_earlier_restore}-drkit-{restore_id}"

    backup = fields.mapping(spec, "backup")
    store = fields.mapping(backup, "barmanObjectStore")
    if store:
        spec["backup"] = {**backup, "barmanObjectStore": {**store, "serverName": new_name(store)}}
        yield _describe_rename(store, new_name(store), name)

    plugins = spec.get("plugins")
    if isinstance(plugins, list):
        spec["plugins"] = list(plugins)
        for index, plugin in enumerate(plugins):
            if fields.at(plugin, "isWALArchiver") or fields.at(plugin, "name") == BARMAN_PLUGIN:
                parameters = fields.mapping(plugin, "parameters")
                spec["plugins"][index] = {**plugin, "parameters": {**parameters, "serverName": new_name(parameters)}}
                yield _describe_rename(parameters, new_name(parameters), name)


def _describe_rename(settings: Mapping[str, Any], new_name: str, name: str) -> str:
    return f"new backups and WAL go to serverName {new_name}, not to {settings.get('serverName') or name}"


class CreatedCluster(AppliedObjects):
    """The result of the step that recreates a CloudNativePG cluster. With ``skipped``, the Cluster existed already."""

    unmasked = ("cluster",)

    cluster: Ref


def recreated_clusters(context: RestoreContext) -> list[Ref]:
    """Return the CloudNativePG clusters that this restore has created so far."""
    return [created.cluster for created in context.results_of(CreatedCluster) if not created.skipped]
