"""The named rules that explain why a field of a restored object may differ from the raw export.

They are deliberately not derived from the code that strips fields, so that a field that is stripped by mistake is
reported. docs/guides/objects.md explains each rule.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from drkit.cluster.kube import fields
from drkit.cluster.manifests.restorable import is_account_token, is_status_rebuilt, stores_on_nodes, was_chosen
from drkit.restore.objects.apply_object import has_controller_status

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from drkit.cluster.kube.api import Object, Resource


REQUESTED: Final = "requested"
CLUSTER_MANAGED: Final = "cluster-managed"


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


def _keys(pattern: str) -> str:
    return rf'metadata\.(annotations|labels)\["({pattern})"\]'


def _needs_new_volume(pair: ObjectPair) -> bool:
    volume = fields.text(pair.old, "spec", "volumeName")
    provisioner = fields.text(pair.old, "metadata", "annotations", "volume.kubernetes.io/storage-provisioner")
    return not volume or volume in pair.lost_volumes or stores_on_nodes(provisioner)


def _assigned(field: str) -> Callable[[ObjectPair], bool]:
    return lambda pair: not was_chosen(pair.old, field) and fields.at(pair.old, "spec", field) != "None"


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
        _keys("deployment.kubernetes.io/revision|deprecated.daemonset.template.generation"),
    ),
    DifferenceRule("job-selector", "Job", r'.*[lL]abels(\.controller-uid|\["batch.kubernetes.io/controller-uid"\])'),
    DifferenceRule("assigned-address", "Service", r"spec\.clusterIPs?", _assigned("clusterIP")),
    DifferenceRule(
        "assigned-address",
        "Service",
        r"spec\.ports\[.*\]\.nodePort",
        lambda pair: fields.at(pair.old, "spec", "type") == "LoadBalancer" and not was_chosen(pair.old, "nodePort"),
    ),
    DifferenceRule("assigned-address", "Service", r"spec\.healthCheckNodePort", _assigned("healthCheckNodePort")),
    DifferenceRule("pod-placement", "Pod", r"spec\.nodeName", _assigned("nodeName")),
    DifferenceRule(
        "reissued-token",
        "Secret",
        r'data(\.token|\.namespace|\["ca.crt"\])|' + _keys("kubernetes.io/(service-account.uid|legacy-token-.*)"),
        lambda pair: is_account_token(pair.old) and fields.text(pair.new, "data", "token"),
    ),
    DifferenceRule(
        "binding-record",
        "PersistentVolume(Claim)?",
        _keys(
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
