"""What an upgrade does to objects: edits that k3s reverts, API versions that are no longer served, and other changes.

``metadata.managedFields`` tells which client has set which field, and through which API version (Kubernetes,
"Server-Side Apply"). The backup has production's entries, which the restored copy has only in part.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import FIELD_MANAGER, KubeApi, Object, Resource, get_if_exists, list_items
from drkit.cluster.kube.object_diff import REMOVED, ObjectChange, TypedObject, diff_objects
from drkit.cluster.kube.restorable import SKIPPED_KINDS, skip_reason
from drkit.common.errors import KubeRefused
from drkit.common.findings import Finding, Severity
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.sources.objects.read_export import restorable_objects
from drkit.sources.objects.restore.apply_object import with_type_meta
from drkit.sources.objects.restore.isolation import RehearsalFilter, find_backup_secrets
from drkit.sources.objects.restore.readiness import read_k3s_components
from drkit.sources.objects.restore.selection import client_entries, managed_reason

# The codes of the findings.
LOST_PATCH = "lost patch"
REMOVED_API = "removed API"
CHANGED_OBJECT = "object"

_MAX_LISTED = 3


@dataclass(frozen=True)
class _Edit:
    """The fields that one client has set in an object of the backup."""

    kind: Resource
    original: Object
    entry: Object

    @property
    def path(self) -> str:
        return self.kind.object_path(fields.namespace(self.original), fields.name(self.original))

    def part_of(self, obj: Object) -> Object:
        part = extract_fields(obj, fields.mapping(self.entry, "fieldsV1"))
        metadata = {**part.get("metadata", {}), "name": fields.name(self.original)}
        return {**part, "apiVersion": self.kind.api_version, "kind": self.kind.kind, "metadata": metadata}


class UpgradeEffects:
    """The objects of one backup, before and after the upgrade of a rehearsal cluster that was restored from it.

    Attributes:
        k3s_versions: the versions that the backup's nodes ran.
    """

    def __init__(self, objects: Iterable[TypedObject]) -> None:
        self._backup = list(objects)
        nodes = (obj for kind, obj in self._backup if (kind.group, kind.kind) == ("", "Node"))
        self.k3s_versions = {fields.text(node, "status", "nodeInfo", "kubeletVersion") for node in nodes} - {""}
        self._secrets = find_backup_secrets(obj for _, obj in self._backup)
        self._edits: list[_Edit] = []
        self._before: list[TypedObject] = []
        self._served: set[tuple[str, str]] = set()

    def isolate(self, obj: Object, provider_labels: Mapping[str, str]) -> Object | None:
        """Return a new object in a form that cannot affect the live cluster, or None if it has no such form."""
        return RehearsalFilter(self._secrets, provider_labels=tuple(provider_labels.items()))(obj)

    def repeat_edits(self, api: KubeApi) -> list[Finding]:
        """Repeat the user's edits of the objects that k3s deploys, which a restore leaves out. Return what fails."""
        failures = []
        for number, edit in enumerate(self._find_edits(api)):
            try:
                api.apply(edit.path, edit.part_of(edit.original), dry_run=False, manager=f"rehearsed-edit-{number}")
            except KubeRefused as error:
                message = f"not tested, because the edit could not be repeated: {error.message}"
                subject = _subject(edit.kind, edit.original)
                failures.append(Finding(severity=Severity.WARNING, code=LOST_PATCH, subject=subject, message=message))
            else:
                self._edits.append(edit)
        return failures

    def _find_edits(self, api: KubeApi) -> Iterator[_Edit]:
        """Leave out drkit's own patches, which the restore has applied."""
        components = read_k3s_components(api)
        for kind, obj in self._backup:
            entries = [entry for entry in client_entries(obj) if entry.get("manager") != FIELD_MANAGER]
            managers = {fields.text(entry, "manager") for entry in fields.items(obj, "metadata", "managedFields")}
            by_k3s = any(name.startswith("deploy@") for name in managers) or managed_reason(kind, obj, None, components)
            if entries and by_k3s and not skip_reason(obj, kind) and (isolated := self.isolate(obj, {})):
                yield from (_Edit(kind, isolated, entry) for entry in entries)

    def capture(self, api: KubeApi) -> None:
        """Record the state before the upgrade."""
        self._before = list(restorable_objects(_list_live(api)))
        self._served = _find_served(api, self._users_by_api())

    def compare(self, api: KubeApi) -> Iterator[Finding]:
        """Yield an error for each lost edit and removed API, and a remark for each other change."""
        for edit in self._edits:
            before, after = (edit.part_of(obj) for obj in (edit.original, get_if_exists(api, edit.path) or {}))
            for change in diff_objects([(edit.kind, before)], [(edit.kind, after)]):
                yield Finding(
                    code=LOST_PATCH,
                    subject=_subject(edit.kind, edit.original),
                    message=f"the edit by {edit.entry.get('manager')} was reverted: {_describe(change)}",
                    hint="declare it under patches in drkit.yaml with own: true, then: drkit harden",
                )
        users = self._users_by_api()
        for version, kind in sorted(self._served - _find_served(api, self._served)):
            yield Finding(
                code=REMOVED_API,
                subject=f"{kind} in {version}",
                message=f"no longer served, but used for {join_truncated(sorted(users[version, kind]), 10)}",
                hint="change the apiVersion in their manifests or charts before you upgrade",
            )
        for change in diff_objects(self._before, restorable_objects(_list_live(api))):
            severity = Severity.WARNING if change.change == REMOVED else Severity.NOTE
            subject = f"{change.kind} {Ref(change.namespace, change.name)}"
            yield Finding(severity=severity, code=CHANGED_OBJECT, subject=subject, message=_describe(change))

    def _users_by_api(self) -> Mapping[tuple[str, str], set[str]]:
        """Return the objects by API version and kind with which the user's tools, Helm included, have written them."""
        users = defaultdict(set)
        for kind, obj in self._backup:
            by_helm = [item for item in fields.items(obj, "metadata", "managedFields") if item.get("manager") == "helm"]
            for entry in () if skip_reason(obj, kind) else (*client_entries(obj), *by_helm):
                version = fields.text(entry, "apiVersion")
                if re.fullmatch(r"([\w.-]+/)?\w+", version):  # it becomes a path
                    users[version, kind.kind].add(str(Ref(fields.namespace(obj), fields.name(obj))))
        return users


def extract_fields(value: Any, tree: Mapping[str, Any]) -> Any:
    """Return the part of a value that a ``FieldsV1`` tree names."""
    if not tree or not isinstance(value, dict | list):
        return value
    if isinstance(value, dict):
        return {key: extract_fields(item, tree[f"f:{key}"]) for key, item in value.items() if f"f:{key}" in tree}
    items = []
    for selector, subtree in tree.items():
        if selector.startswith("v:"):
            items += [item for item in value if item == json.loads(selector[2:])]
        elif selector.startswith("k:"):
            key = json.loads(selector[2:])
            items += [key | extract_fields(item, subtree) for item in value if key.items() <= item.items()]
    return items


def _list_live(api: KubeApi) -> Iterator[TypedObject]:
    for kind in api.discover().resources:
        if {"list", "create"} <= kind.verbs and (kind.group, kind.plural) not in SKIPPED_KINDS:
            with suppress(KubeRefused):  # its objects then count as removed
                yield from ((kind, with_type_meta(item, kind)) for item in list_items(api, kind.path))


def _find_served(api: KubeApi, candidates: Iterable[tuple[str, str]]) -> set[tuple[str, str]]:
    wanted = set(candidates)
    served = set[tuple[str, str]]()
    for version in {version for version, _ in wanted}:
        with suppress(KubeRefused):
            resources = fields.items(api.get(f"/{'apis' if '/' in version else 'api'}/{version}"), "resources")
            served |= {(version, fields.text(resource, "kind")) for resource in resources}
    return wanted & served


def _subject(kind: Resource, obj: Object) -> str:
    return f"{kind.kind} {Ref(fields.namespace(obj), fields.name(obj))}"


def _describe(change: ObjectChange) -> str:
    paths = dict.fromkeys(re.sub(r"\[\d+\].*", "", field.path) for field in change.fields)
    return join_truncated(list(paths), _MAX_LISTED) or change.change
