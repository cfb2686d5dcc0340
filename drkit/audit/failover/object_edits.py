"""All changes to one object: as a declared patch with its revert, or as a diff if another tool owns the object."""

from __future__ import annotations

import difflib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import reduce
from typing import Any

from drkit.audit.failover.object_tuning import Tuning
from drkit.audit.failover.profiles import SettingChange
from drkit.audit.rules.base import spec_fix
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.common.values import Value
from drkit.common.yaml_writer import dump_yaml
from drkit.config.patch_section import ObjectPatch, merge_fields

_OWNER_KEYS = {
    "kustomize.toolkit.fluxcd.io/name": "Flux",
    "helm.toolkit.fluxcd.io/name": "Flux",
    "argocd.argoproj.io/tracking-id": "Argo CD",
    "argocd.argoproj.io/instance": "Argo CD",
    "meta.helm.sh/release-name": "Helm",
}
_OWNER_MANAGERS = {
    "argocd-controller": "Argo CD",
    "argocd-application-controller": "Argo CD",
    "kustomize-controller": "Flux",
}


class OriginalFields(Value):
    """The earlier values of the changed fields of ``spec``. None stands for a missing field, or a missing object."""

    subject: str
    path: str
    spec: Object | None

    def restore(self, api: KubeApi) -> None:
        """Revert these fields, and keep what the user has changed in others since."""
        if self.spec is None:
            api.delete(self.path)
        elif live := get_if_exists(api, self.path):
            api.patch(self.path, {"spec": _merge_patch(live.get("spec"), self.spec)})


@dataclass(frozen=True)
class ObjectEdit:
    """``owner`` is the tool that deploys the object and would revert the patch; empty if there is none."""

    patch: ObjectPatch
    original: OriginalFields
    owner: str
    lines: tuple[SettingChange, ...]

    @property
    def diff(self) -> str:
        """The changed fields, as a unified diff."""
        after = self.patch.desired_object
        before = after | {"spec": _without_none(self.original.spec)}
        old, new = (dump_yaml(document).splitlines() for document in (before, after))
        subject = self.original.subject
        return "\n".join(difflib.unified_diff(old, new, f"{subject} ({self.owner})", subject, n=len(new), lineterm=""))


def plan_edits(api: KubeApi, tunings: Iterable[Tuning]) -> Iterator[ObjectEdit]:
    """Yield one edit for each object, so that its pods are replaced only once."""
    by_path: dict[str, list[Tuning]] = defaultdict(list)
    for tuning in tunings:
        by_path[tuning.target.resource.object_path(*tuning.target.ref)].append(tuning)
    for path, group in by_path.items():
        target = group[0].target
        live = get_if_exists(api, path)
        spec = reduce(merge_fields, (tuning.spec for tuning in group))
        patch = ObjectPatch.model_validate(
            {**spec_fix(target, "", spec).patch, "take_over" if live else "create": True}
        )
        original = OriginalFields(subject=target.subject, path=path, spec=_select(fields.at(live, "spec"), spec))
        yield ObjectEdit(patch, original, find_owner(live or {}), tuple(tuning.line for tuning in group))


def find_owner(live: Object) -> str:
    """Return Helm, Flux, Argo CD or the controller that generates an object, or an empty string."""
    metadata = fields.mapping(live, "metadata")
    keys = {*fields.mapping(metadata, "labels"), *fields.mapping(metadata, "annotations")}
    owners = [tool for key, tool in _OWNER_KEYS.items() if key in keys]
    owners += [_OWNER_MANAGERS.get(entry.get("manager"), "") for entry in fields.items(metadata, "managedFields")]
    references = fields.items(metadata, "ownerReferences")
    owners += [f"{owner['kind']} {owner['name']}" for owner in references if owner.get("controller")]
    return next(filter(None, owners), "")


def _select(live: Any, changes: Any, key: str = "") -> Any:
    """Return the live values of the fields that ``changes`` sets."""
    if isinstance(live, dict) and isinstance(changes, dict):
        return {name: _select(live.get(name), value, name) for name, value in changes.items()}
    if key == "containers" and live:
        return [_select(old, new) for old in live for new in changes if old["name"] == new["name"]]
    return live


def _merge_patch(live: Any, original: Any, key: str = "") -> Any:
    """Repeat the live containers, because a merge patch replaces a list entirely."""
    if isinstance(original, dict):
        return {name: _merge_patch(fields.at(live, name), value, name) for name, value in original.items()}
    if key == "containers" and live and original:
        by_name = {container["name"]: container for container in original}
        return [_without_none(merge_fields(container, by_name.get(container["name"], {}))) for container in live]
    return original


def _without_none(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_none(item) for name, item in value.items() if item is not None}
    return [_without_none(item) for item in value] if isinstance(value, list) else value
