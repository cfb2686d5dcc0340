"""All changes to one object: as a declared patch with its revert, or as a diff if another tool owns the object.

``drkit drill harden --failover`` uses this while it plans. Each ``Tuning`` is one desired change, such as a second
replica. Those of one object are merged into a *declared patch*: an entry for drkit.yaml, which ``drkit drill harden``
keeps in effect. Only ``OriginalFields.restore`` changes the cluster.
"""

from __future__ import annotations

import difflib
import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import reduce
from typing import Any

from drkit.availability.audit.failover.object_tuning import Tuning
from drkit.availability.audit.rules.base import spec_fix
from drkit.availability.failover_profiles import SettingChange
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.common.values import Value
from drkit.common.yaml_writer import dump_yaml
from drkit.config.patch_section import ObjectPatch, merge_fields

_log = logging.getLogger(__name__)

_OWNER_KEYS = {
    "kustomize.toolkit.fluxcd.io/name": "Flux",
    "helm.toolkit.fluxcd.io/name": "Flux",
    "argocd.argoproj.io/tracking-id": "Argo CD",
    "argocd.argoproj.io/instance": "Argo CD",
    "meta.helm.sh/release-name": "Helm",
}
"""The labels and annotations with which deployment tools mark their objects."""
_OWNER_MANAGERS = {
    "argocd-controller": "Argo CD",
    "argocd-application-controller": "Argo CD",
    "kustomize-controller": "Flux",
}
"""The names of deployment tools in ``metadata.managedFields``."""


class OriginalFields(Value):
    """What an edit overwrites in one object. It is stored for ``drkit drill harden --revert``.

    Attributes:
        path: the object's path in the API.
        spec: the earlier values of only the changed fields, with None for a field that was not set:
            ``{"replicas": 1, "template": {"spec": {"tolerations": None}}}``. None if the edit creates the object.
    """

    subject: str
    path: str
    spec: Object | None

    def restore(self, api: KubeApi) -> None:
        """Revert these fields, and keep what the user has changed in others since.

        If the edit created the object, delete it.
        """
        if self.spec is None:
            api.delete(self.path)
        elif live := get_if_exists(api, self.path):
            api.patch(self.path, {"spec": _reverting_patch(live.get("spec"), self.spec)})


@dataclass(frozen=True)
class ObjectEdit:
    """All changes to one object, as a single patch.

    Attributes:
        owner: the tool that deploys the object and would revert the patch; empty if there is none.
        lines: the changes as the plan describes them.
    """

    patch: ObjectPatch
    original: OriginalFields
    owner: str
    lines: tuple[SettingChange, ...]

    @property
    def diff(self) -> str:
        """The changed fields, as a unified diff."""
        after = self.patch.desired_object
        before = after | {"spec": _without_none(self.original.spec)}
        old_lines = dump_yaml(before).splitlines()
        new_lines = dump_yaml(after).splitlines()

        diff_lines = difflib.unified_diff(
            old_lines,
            new_lines,
            fromfile=f"{self.original.subject} ({self.owner})",
            tofile=self.original.subject,
            n=len(new_lines),  # all unchanged lines are context
            lineterm="",
        )
        return "\n".join(diff_lines)


def plan_edits(api: KubeApi, tunings: Iterable[Tuning]) -> Iterator[ObjectEdit]:
    """Yield one edit for each object, so that its pods are replaced only once. Rollout settings get their own."""
    groups: dict[tuple[str, bool], list[Tuning]] = defaultdict(list)
    for tuning in tunings:
        path = tuning.target.resource.object_path(*tuning.target.ref)
        groups[path, tuning.governs_rollout].append(tuning)

    for (path, _), group in groups.items():
        yield _plan_edit(api, path, group)


def _plan_edit(api: KubeApi, path: str, tunings: list[Tuning]) -> ObjectEdit:
    target = tunings[0].target
    live = get_if_exists(api, path)
    spec = reduce(merge_fields, (tuning.spec for tuning in tunings))

    # spec_fix only adds apiVersion, kind and metadata. take_over lets the patch override other field managers.
    document = dict(spec_fix(target, advice="", spec=spec).patch)
    if live:
        document["take_over"] = True
    else:
        document["create"] = True

    owner = find_owner(live or {})
    if owner:
        _log.info("showing only a diff for %s: %s would revert a patch", target.subject, owner)

    return ObjectEdit(
        patch=ObjectPatch.model_validate(document),
        original=OriginalFields(subject=target.subject, path=path, spec=_live_values(fields.at(live, "spec"), spec)),
        owner=owner,
        lines=tuple(tuning.line for tuning in tunings),
    )


def find_owner(live: Object) -> str:
    """Return Helm, Flux, Argo CD or the controller that generates an object, or an empty string."""
    metadata = fields.mapping(live, "metadata")

    keys = {*fields.mapping(metadata, "labels"), *fields.mapping(metadata, "annotations")}
    for key, tool in _OWNER_KEYS.items():
        if key in keys:
            return tool

    for entry in fields.items(metadata, "managedFields"):
        manager = entry.get("manager")
        if manager in _OWNER_MANAGERS:
            return _OWNER_MANAGERS[manager]

    for reference in fields.items(metadata, "ownerReferences"):
        if reference.get("controller"):
            return f"{reference['kind']} {reference['name']}"

    return ""


def _live_values(live: Any, changes: Any, field_name: str = "") -> Any:
    """Return the live values of the fields that ``changes`` sets, with None for those that are not set.

    Containers are matched by name. Any other list counts as a single value.
    """
    if isinstance(live, dict) and isinstance(changes, dict):
        return {name: _live_values(live.get(name), value, name) for name, value in changes.items()}

    if field_name == "containers" and live:
        changes_by_name = {container["name"]: container for container in changes}
        changed = [container for container in live if container["name"] in changes_by_name]
        return [_live_values(container, changes_by_name[container["name"]]) for container in changed]

    return live


def _reverting_patch(live: Any, original: Any, field_name: str = "") -> Any:
    """Return the JSON merge patch that restores the original values. In such a patch, None removes a field.

    A merge patch replaces a list entirely. So it repeats all live containers, with the original values filled in.
    """
    if isinstance(original, dict):
        return {name: _reverting_patch(fields.at(live, name), value, name) for name, value in original.items()}

    if field_name == "containers" and live and original:
        original_by_name = {container["name"]: container for container in original}
        reverted = [merge_fields(container, original_by_name.get(container["name"], {})) for container in live]
        return _without_none(reverted)

    return original


def _without_none(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_none(item) for name, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_without_none(item) for item in value]
    return value
