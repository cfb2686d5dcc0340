"""The names under which no node may register, because a repair has replaced them.

A machine that was only unreachable still has its credentials and its data. Once its Node is deleted, its kubelet stops
all pods. But at its next start it would register again, and get the pods that select it. An admission policy refuses
that, for as long as the policy exists.
"""

import json
from collections.abc import Collection
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import DRKIT_LABELS, KubeApi, Object, get_if_exists

_API_VERSION: Final = "admissionregistration.k8s.io/v1"
_NAME: Final = "drkit-fenced-nodes"
_POLICY: Final = f"/apis/{_API_VERSION}/validatingadmissionpolicies/{_NAME}"
_BINDING: Final = f"/apis/{_API_VERSION}/validatingadmissionpolicybindings/{_NAME}"
_ANNOTATION: Final = "drkit.dev/fenced-nodes"


def read_fenced_nodes(api: KubeApi) -> set[str]:
    """Return the names that are refused."""
    return set(fields.text(get_if_exists(api, _POLICY), "metadata", "annotations", _ANNOTATION).split())


def update_fenced_nodes(api: KubeApi, *, refuse: Collection[str] = (), admit: Collection[str] = ()) -> None:
    """Change the names that are refused. A name in both collections is admitted: it belongs to a new machine."""
    before = read_fenced_nodes(api)
    names = sorted(before.union(refuse).difference(admit))

    if names:
        api.apply(_POLICY, _build_policy(names), dry_run=False)
        api.apply(_BINDING, _build_binding(), dry_run=False)
    elif before:
        api.delete(_BINDING)
        api.delete(_POLICY)


def _build_policy(names: list[str]) -> Object:
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["nodes"]}
    validation = {
        "expression": f"!(object.metadata.name in {json.dumps(names)})",
        "message": "drkit has replaced this node, and its data is outdated; reinstall it, and give it another name",
    }

    return {
        "apiVersion": _API_VERSION,
        "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": _NAME, "labels": DRKIT_LABELS, "annotations": {_ANNOTATION: " ".join(names)}},
        "spec": {"failurePolicy": "Fail", "matchConstraints": {"resourceRules": [rule]}, "validations": [validation]},
    }


def _build_binding() -> Object:
    return {
        "apiVersion": _API_VERSION,
        "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": {"name": _NAME, "labels": DRKIT_LABELS},
        "spec": {"policyName": _NAME, "validationActions": ["Deny"]},
    }
