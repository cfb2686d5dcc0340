"""The rules that explain why a restored object may differ from the backup, and the losses that no field shows.

The rules (docs/guides/objects.md) are deliberately not derived from the code that strips fields, so that a field that
is stripped by mistake is reported.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.restorable import (
    is_account_token,
    is_finished_job,
    is_status_rebuilt,
    stores_on_nodes,
    was_set_by_client,
)
from drkit.common.text_format import printable
from drkit.sources.objects.restore.apply_object import has_controller_status

READDRESSED_ANNOTATION: Final = "drkit.dev/readdressed"
"""The id of the restore that has put new addresses into the configuration of the cluster autoscaler."""
_POD_COUNTS: Final = {
    ("apps", "Deployment"): ("replicas", "updatedReplicas"),
    ("apps", "StatefulSet"): ("replicas", "updatedReplicas"),
    ("apps", "DaemonSet"): ("currentNumberScheduled", "updatedNumberScheduled"),
    ("apps", "ReplicaSet"): ("replicas", "replicas"),
    ("", "ReplicationController"): ("replicas", "replicas"),
    ("batch", "Job"): ("active", "active"),
}
"""The status fields that count all pods of a workload, and those of its newest template."""
_VOLUME_FAILURES: Final = frozenset({"ProvisioningFailed", "FailedBinding", "VolumeMismatch"})
_MAX_REASON_LENGTH: Final = 300


@dataclass(frozen=True)
class ObjectPair:
    """One object as exported and as restored. ``lost_volumes`` names the volumes that were on the old nodes."""

    kind: Resource
    old: Object
    new: Object
    lost_volumes: Collection[str] = ()


@dataclass(frozen=True)
class DifferenceRule:
    """Explains the fields at or below ``paths`` in objects of ``kinds``. Both are regular expressions."""

    name: str
    kinds: str
    paths: str
    condition: Callable[[ObjectPair], object] = lambda _: True


def _metadata_keys(pattern: str) -> str:
    return rf'metadata\.(annotations|labels)\["({pattern})"\]'


def _needs_new_volume(pair: ObjectPair) -> bool:
    volume = fields.text(pair.old, "spec", "volumeName")
    provisioner = fields.text(pair.old, "metadata", "annotations", "volume.kubernetes.io/storage-provisioner")
    return not volume or volume in pair.lost_volumes or stores_on_nodes(provisioner)


def _names_old_snapshot(pair: ObjectPair) -> bool:
    recorded = [fields.at(pair.old, "status", key) for key in ("boundVolumeSnapshotContentName", "snapshotHandle")]
    return any(value in recorded for value in fields.strings(pair.new, "spec", "source").values())


def _was_readdressed(pair: ObjectPair) -> bool:
    old, new = (fields.text(obj, "metadata", "annotations", READDRESSED_ANNOTATION) for obj in (pair.old, pair.new))
    return bool(new) and new != old


def _was_assigned(key: str) -> Callable[[ObjectPair], bool]:
    return lambda pair: not was_set_by_client(pair.old, key) and fields.at(pair.old, "spec", key) != "None"


FIELD_RULES: Final = (
    DifferenceRule(
        "object-identity",
        ".*",
        r"metadata\.(uid|resourceVersion|generation|creationTimestamp|selfLink|ownerReferences\[.*\]\.uid)",
    ),
    DifferenceRule(
        "observed-status", ".*", "status", lambda pair: is_status_rebuilt(pair.kind) or has_controller_status(pair.new)
    ),
    DifferenceRule(
        "rollout-revision",
        "Deployment|ReplicaSet|DaemonSet",
        _metadata_keys("deployment.kubernetes.io/revision|deprecated.daemonset.template.generation"),
    ),
    DifferenceRule("job-selector", "Job", r'.*[lL]abels(\.controller-uid|\["batch.kubernetes.io/controller-uid"\])'),
    DifferenceRule("assigned-address", "Service", r"spec\.clusterIPs?", _was_assigned("clusterIP")),
    DifferenceRule(
        "assigned-address",
        "Service",
        r"spec\.ports\[.*\]\.nodePort",
        lambda pair: (
            fields.at(pair.old, "spec", "type") == "LoadBalancer" and not was_set_by_client(pair.old, "nodePort")
        ),
    ),
    DifferenceRule("assigned-address", "Service", r"spec\.healthCheckNodePort", _was_assigned("healthCheckNodePort")),
    DifferenceRule("pod-placement", "Pod", r"spec\.nodeName", _was_assigned("nodeName")),
    DifferenceRule(
        "reissued-token",
        "Secret",
        r'data(\.token|\.namespace|\["ca.crt"\])|'
        + _metadata_keys("kubernetes.io/(service-account.uid|legacy-token-.*)"),
        lambda pair: is_account_token(pair.old) and fields.text(pair.new, "data", "token"),
    ),
    DifferenceRule(
        "binding-record",
        "PersistentVolume(Claim)?",
        _metadata_keys(
            r"(pv|volume|volume.beta).kubernetes.io/(bind-completed|bound-by-controller|selected-node|storage-provisioner)"
        ),
    ),
    DifferenceRule(
        "binding-record",
        "PersistentVolume",
        r"spec\.claimRef\.(uid|resourceVersion|kind|apiVersion)",
        lambda pair: fields.text(pair.old, "status", "phase") not in {"Released", "Failed"},
    ),
    DifferenceRule(
        "binding-record",
        "PersistentVolumeClaim",
        r"spec\.storageClassName",
        lambda pair: not any(fields.text(obj, "spec", "storageClassName") for obj in (pair.old, pair.new)),
    ),
    DifferenceRule(
        "new-volume", "PersistentVolumeClaim", r"spec\.(volumeName|dataSource|dataSourceRef)", _needs_new_volume
    ),
    DifferenceRule(
        "existing-snapshot",
        "VolumeSnapshot(Content)?",
        r"spec\.(source|volumeSnapshotRef\.(uid|resourceVersion))",
        _names_old_snapshot,
    ),
    DifferenceRule("lease-holder", "Lease", "spec", lambda pair: fields.text(pair.new, "spec", "renewTime")),
    DifferenceRule(
        "node-addresses",
        "ConfigMap",
        r"data\.NodeHosts",
        lambda pair: fields.qualified_name(pair.old) == "kube-system/coredns",
    ),
    DifferenceRule(
        "node-addresses",
        "ConfigMap|Secret|Deployment",
        rf"data|spec\.template\.spec\.containers\[.*\]\.env|{_metadata_keys(READDRESSED_ANNOTATION)}",
        _was_readdressed,
    ),
    DifferenceRule("aggregated-role", "ClusterRole", "rules", lambda pair: pair.old.get("aggregationRule")),
)


def explain_difference(pair: ObjectPair, path: str) -> str:
    """Return the name of the rule that explains a differing field, or an empty string."""
    for rule in FIELD_RULES:
        if (
            re.fullmatch(rule.kinds, pair.kind.kind)
            and re.match(rf"({rule.paths})($|[.\[])", path)
            and rule.condition(pair)
        ):
            return rule.name
    return ""


def find_losses(pair: ObjectPair, list_events: Callable[[str], Iterable[Object]]) -> Iterator[str]:
    """Yield what an object had in the old cluster and its controller does not recreate, although the spec is equal.

    Args:
        list_events: returns the Events in a namespace of the new cluster.
    """
    kind = (pair.kind.group, pair.kind.kind)
    name = fields.qualified_name(pair.old)
    old = fields.mapping(pair.old, "status")
    new = fields.mapping(pair.new, "status")
    if kind == ("", "PersistentVolumeClaim"):
        is_waiting = (old.get("phase"), new.get("phase")) == ("Bound", "Pending")
        if is_waiting and (reason := _find_failure(pair.new, _VOLUME_FAILURES, list_events)):
            yield f"the volume of {name} ({reason})"
    if kind not in _POD_COUNTS:
        return
    pods, updated = (fields.integer(old, key) for key in _POD_COUNTS[kind])
    running = fields.integer(new, _POD_COUNTS[kind][0])
    if running < pods and (reason := _describe_refused_pods(pair.new, running, list_events)):
        yield f"the pods of {name} ({reason})"
    if fields.at(pair.old, "metadata", "uid") == fields.at(pair.new, "metadata", "uid"):
        return  # not recreated, so it has its history
    if updated < pods and not (pair.kind.kind == "Deployment" and fields.at(pair.old, "spec", "paused")):
        yield f"the earlier revision of {name} ({pods - updated} of {pods} pods still ran it; all now use the newest)"
    if fields.integer(old, "succeeded") and not is_finished_job(pair.old):
        yield f"the progress of {name} (the pods that had succeeded run again)"


def _describe_refused_pods(workload: Object, running: int, list_events: Callable[[str], Iterable[Object]]) -> str:
    if fields.has_condition(workload, "ReplicaFailure"):
        return _format_reason(fields.condition(workload, "ReplicaFailure"))
    # The other controllers only record an Event, which remains after the cause is fixed.
    return "" if running else _find_failure(workload, {"FailedCreate"}, list_events)


def _find_failure(obj: Object, reasons: Collection[str], list_events: Callable[[str], Iterable[Object]]) -> str:
    uid = fields.text(obj, "metadata", "uid")
    for event in list_events(fields.namespace(obj)):
        if fields.text(event, "involvedObject", "uid") == uid and fields.text(event, "reason") in reasons:
            return _format_reason(event)
    return ""


def _format_reason(record: Object) -> str:
    return printable(fields.text(record, "message") or "no reason given")[:_MAX_REASON_LENGTH]
