"""Restore owner references, by which operators recognize the objects that they generated.

A restored owner has a new UID, and the garbage collector deletes objects that refer to a missing UID. So objects are
applied without references and get them back once their owners exist. Without this, CloudNativePG ignores a pooler
(internal/controller/cluster_status.go, ``getPgbouncerIntegrationStatus``), and other operators stop updating their
Secrets or deleting them with the owner.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from drkit.cluster.kube import api_errors, fields
from drkit.cluster.kube.api import KubeApi, Object, Resource, get_if_exists
from drkit.common.errors import KubeRefused
from drkit.common.values import Ref
from drkit.common.waiting import poll

FORMER_OWNERS: Final = "drkit.dev/former-owners"
"""Annotation with the references that a restore removed from a live object, as JSON, while it recreates the owner."""
_POLL_SECONDS: Final = 1.0

_ServedKinds = Mapping[tuple[str, str], Resource]
"""The resource types of the cluster, by API group and kind."""


@dataclass(frozen=True, kw_only=True)
class Dependent:
    """An object and the owner references that it had.

    Attributes:
        renamed: whether it is restored into another namespace. It then gets no references to cluster-scoped owners,
            because those generated only the original object.
    """

    kind: Resource
    namespace: str
    name: str
    references: Sequence[Object]
    renamed: bool = False

    def __str__(self) -> str:
        return f"{self.kind.kind} {Ref(self.namespace, self.name)}"

    def has_owner(self, kind: Resource) -> bool:
        """Return whether one of the owners is of this kind."""
        return any(_group_kind(reference) == (kind.group, kind.kind) for reference in self.references)


@dataclass(frozen=True, kw_only=True)
class _Problem:
    reason: str
    transient: bool


def find_annotated(kind: Resource, objects: Iterable[Object]) -> list[Dependent]:
    """Return the live objects that carry ``FORMER_OWNERS``, each with the references in that annotation."""
    dependents = []
    for obj in objects:
        annotation = fields.text(obj, "metadata", "annotations", FORMER_OWNERS)
        try:
            references = fields.items(json.loads(annotation))
        except ValueError:  # the annotation is missing or malformed
            continue

        namespace, name = fields.namespaced_name(obj)
        dependents.append(Dependent(kind=kind, namespace=namespace, name=name, references=references))

    return dependents


def restore_owner_references(api: KubeApi, dependents: Sequence[Dependent], *, seconds: float) -> list[str]:
    """Add the missing references, and return the objects that are left without one, each with the reason.

    Safe to repeat. References that an object has already are kept.

    Args:
        dependents: the objects; those that do not exist are skipped.
        seconds: how long to wait for owners that an operator generates, and for transient refusals to end.

    Raises:
        KubeUnreachable: the API server is unreachable.
    """
    if not dependents:
        return []

    kinds = {(kind.group, kind.kind): kind for kind in api.discover().resources}

    # Dependents are not hashable, so they are tracked by their index.
    problems: dict[int, _Problem | None] = {}
    pending = list(range(len(dependents)))

    def restore_pending() -> bool:
        nonlocal pending
        for index in pending:
            problems[index] = _try_restore(api, kinds, dependents[index])

        pending = [index for index, problem in problems.items() if problem and problem.transient]
        return not pending

    poll(restore_pending, seconds=seconds, interval=_POLL_SECONDS)
    return [f"{dependents[index]} ({problem.reason})" for index, problem in problems.items() if problem]


def _try_restore(api: KubeApi, kinds: _ServedKinds, dependent: Dependent) -> _Problem | None:
    try:
        return _restore_one(api, kinds, dependent)
    except KubeRefused as error:
        return _Problem(reason=error.reason, transient=api_errors.is_transient(error))
    except ValueError:
        return _Problem(reason="invalid name", transient=False)


def _restore_one(api: KubeApi, kinds: _ServedKinds, dependent: Dependent) -> _Problem | None:
    """Add the references whose owners exist. Return None if nothing is left to do for this object."""
    path = dependent.kind.object_path(dependent.namespace, dependent.name)
    live = get_if_exists(api, path)
    if live is None:
        return None

    current = fields.items(live, "metadata", "ownerReferences")
    missing = [reference for reference in dependent.references if not _is_superseded(reference, current)]
    resolved, problem = _resolve_references(api, kinds, dependent, missing)

    metadata_patch: Object = {}
    if resolved:
        metadata_patch["ownerReferences"] = [*current, *resolved]
    if problem is None and FORMER_OWNERS in fields.mapping(live, "metadata", "annotations"):
        metadata_patch["annotations"] = {FORMER_OWNERS: None}

    if metadata_patch:
        # A merge patch replaces the list. The version keeps it from overwriting a reference that was added meanwhile.
        metadata_patch["resourceVersion"] = live["metadata"].get("resourceVersion")
        api.patch(path, {"metadata": metadata_patch})

    return problem


def _resolve_references(
    api: KubeApi, kinds: _ServedKinds, dependent: Dependent, references: Iterable[Object]
) -> tuple[list[Object], _Problem | None]:
    """Return the references to existing owners, with their new UIDs, and the problem of the last missing owner."""
    resolved: list[Object] = []
    problem = None

    for reference in references:
        group, kind_name = _group_kind(reference)
        kind = kinds.get((group, kind_name))
        is_cluster_scoped = kind is not None and not kind.namespaced
        if dependent.renamed and is_cluster_scoped:
            continue

        name = fields.text(reference, "name")
        uid = _read_owner_uid(api, kind, dependent.namespace, name) if kind else ""
        if uid:
            resolved.append({**reference, "uid": uid})
        else:
            # Only custom resources are worth waiting for: a finished Job or a lost Pod does not come back.
            is_custom_resource = kind is not None and "." in group
            problem = _Problem(reason=f"{kind_name} {name} not found", transient=is_custom_resource)

    return resolved, problem


def _read_owner_uid(api: KubeApi, kind: Resource, namespace: str, name: str) -> str:
    """Return an empty string if the owner is missing or is being deleted."""
    owner_namespace = namespace if kind.namespaced else ""
    owner = get_if_exists(api, kind.object_path(owner_namespace, name))

    if fields.at(owner, "metadata", "deletionTimestamp"):
        return ""
    return fields.text(owner, "metadata", "uid")


def _is_superseded(reference: Object, current: Iterable[Object]) -> bool:
    """Return whether the object has this owner already, or another controller: it can have only one."""
    for other in current:
        if _group_kind(other) == _group_kind(reference) and other.get("name") == fields.text(reference, "name"):
            return True
        if other.get("controller") and fields.at(reference, "controller"):
            return True

    return False


def _group_kind(reference: Object) -> tuple[str, str]:
    return fields.api_group(reference), fields.text(reference, "kind")
