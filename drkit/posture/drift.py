"""The patches declared in drkit.yaml: drift detection, server-side apply, and the report of the results."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit import bounded_yaml
from drkit.manifests.diff import compare

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.cluster.kube import Object, Resource
    from drkit.manifests.diff import ObjectChange

_CLUSTERS_OWN: Final = frozenset({"creationTimestamp", "generation", "managedFields", "resourceVersion", "uid"})

_REVISION: Final = "deployment.kubernetes.io/revision"
"""The controller increments this annotation shortly after a Deployment changes."""

_VALUES: Final = "valuesContent"
"""The field of HelmChart and HelmChartConfig that holds YAML as text."""

KEPT, DRIFTED, APPLIED, CONFLICT, REFUSED, FORBIDDEN = (
    "kept",
    "drifted",
    "applied",
    "conflict",
    "refused",
    "forbidden",
)


@dataclass(frozen=True)
class Found:
    """The result of checking or applying a patch.

    Attributes:
        number: zero-based index under ``patches``.
        subject: the object, such as ``Deployment kube-system/coredns``.
        state: ``kept`` (unchanged), ``drifted``, ``applied``, ``conflict`` (other managers own the fields and
            ``take_over`` is not set), ``refused``, or ``forbidden`` (denied by RBAC).
        change: the difference; None if there is none or it is unknown.
        owners: the conflicting field managers, such as ``kubectl: .spec.replicas``.
        reason: why the patch was refused.
        note: a warning, for example about a controller that will revert the patch.
    """

    number: int
    what: str
    state: str
    change: ObjectChange | None = None
    owners: str = ""
    why: str = ""
    note: str = ""

    @property
    def is_right(self) -> bool:
        return self.state in {KEPT, APPLIED}

    @property
    def fields(self) -> tuple[str, ...]:
        """The paths of the fields that differ; empty if the object is missing."""
        return tuple(field.path for field in self.change.fields) if self.change else ()

    def as_json(self) -> dict[str, Any]:
        return {
            "patch": self.number,
            "object": self.what,
            "state": self.state,
            "change": self.change.as_json() if self.change else None,
            "owners": self.owners,
            "why": self.why,
            "note": self.note,
        }


def drift(kind: Resource, live: Object | None, wished: Object) -> ObjectChange | None:
    """Return the change that a patch would make to an object, or None.

    Args:
        live: the current object; None if it does not exist.
        desired: the result of a server-side apply dry run, including defaults.
    """
    before = [] if live is None else [(kind, _declarable(live))]
    return next(iter(compare(before, [(kind, _declarable(wished))])), None)


def undone_by(live: Object) -> str:
    """Return a warning if a controller or a Helm chart would revert a patch, else an empty string."""
    metadata = live.get("metadata") or {}
    for owner in metadata.get("ownerReferences") or []:
        if owner.get("controller"):
            return f"{owner.get('kind')} {owner.get('name')} controls this object and reverts patches: patch the owner"
    release = (metadata.get("annotations") or {}).get("meta.helm.sh/release-name")
    if release:
        return f"upgrading the chart {release} reverts this patch: if k3s deploys it, declare {{chart: {release}}}"
    return ""


def drifted(found: Iterable[Found]) -> tuple[Found, ...]:
    """Return the results of the patches that are not in effect."""
    return tuple(result for result in found if not result.is_right)


def _declarable(obj: Object) -> Object:
    metadata: Mapping[str, Any] = obj.get("metadata") or {}
    declared = {name: value for name, value in metadata.items() if name not in _CLUSTERS_OWN}
    annotations = {name: value for name, value in (declared.pop("annotations", None) or {}).items() if name != _REVISION}
    if annotations:
        declared["annotations"] = annotations
    stripped = {**{name: value for name, value in obj.items() if name != "status"}, "metadata": declared}
    spec = stripped.get("spec")
    if isinstance(spec, dict) and isinstance(spec.get(_VALUES), str):
        stripped["spec"] = {**spec, _VALUES: _values(spec[_VALUES])}
    return stripped


def _values(text: str) -> Any:
    """Parse chart values, so that a diff can show single fields and mask secret ones."""
    try:
        return json.loads(json.dumps(bounded_yaml.load(text, YAML(typ="safe", pure=True)), default=str))
    except (YAMLError, TypeError, ValueError, RecursionError):
        return f"invalid YAML, {hashlib.sha256(text.encode()).hexdigest()[:16]}"
