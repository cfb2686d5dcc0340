"""Describing the volumes that have no backup, with the workloads that use them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.workloads.claims import claim_key, pod_claims
from drkit.common.values import Ref
from drkit.vault.points.descriptor import UncoveredVolume


def describe_claims(
    claims: Iterable[Object], pods: Iterable[Object], stateful_sets: Iterable[Object]
) -> list[UncoveredVolume]:
    """Return the bound claims with their sizes and users, sorted.

    Args:
        stateful_sets: needed because a scaled-down StatefulSet keeps claims that no pod mounts.
    """
    users_by_claim = _users_by_claim(pods)
    templates = list(_claim_templates(stateful_sets))

    described = []
    for claim in claims:
        key = claim_key(claim)
        spec = claim.get("spec") or {}
        if spec.get("volumeName"):
            users = users_by_claim.get(key) or {template.owner for template in templates if template.matches(key)}
            described.append(_describe_uncovered(key, claim, spec, used_by=users))

    return sorted(described)


def find_released_volumes(volumes: Iterable[Object], claims: Collection[Ref]) -> Iterator[UncoveredVolume]:
    """Yield the volumes that have outlived their claim. They keep their data, but no pod can mount them."""
    for volume in volumes:
        former_claim = _former_claim(volume)
        if former_claim is not None and former_claim not in claims:
            described = _describe_uncovered(former_claim, volume, volume["spec"], used_by=())
            reason = f"its claim was deleted, and only {fields.name(volume)} is left"
            yield replace(described, reason=reason, has_lost_its_claim=True)


def _users_by_claim(pods: Iterable[Object]) -> dict[Ref, set[str]]:
    """Return the controllers, or standalone pods, that mount each claim, as ``KIND/NAME``."""
    users: dict[Ref, set[str]] = {}
    for pod in pods:
        namespace, name = fields.namespaced_name(pod)
        owners = pod["metadata"].get("ownerReferences") or []
        controller = next((owner for owner in owners if owner.get("controller")), None)
        user = f"{controller['kind']}/{controller['name']}" if controller else f"Pod/{name}"

        for claim in pod_claims(pod).values():
            users.setdefault(Ref(namespace, claim), set()).add(user)

    return users


class _ClaimTemplate(NamedTuple):
    """A template of a StatefulSet. Its claims are named ``TEMPLATE-STATEFULSET-ORDINAL``, such as ``data-db-0``."""

    owner: str
    namespace: str
    name_prefix: str

    def matches(self, claim: Ref) -> bool:
        if claim.namespace != self.namespace or not claim.name.startswith(self.name_prefix):
            return False
        return claim.name.removeprefix(self.name_prefix).isdecimal()


def _claim_templates(stateful_sets: Iterable[Object]) -> Iterator[_ClaimTemplate]:
    for stateful_set in stateful_sets:
        namespace, name = fields.namespaced_name(stateful_set)
        for template in fields.items(stateful_set, "spec", "volumeClaimTemplates"):
            name_prefix = f"{template['metadata']['name']}-{name}-"
            yield _ClaimTemplate(owner=f"StatefulSet/{name}", namespace=namespace, name_prefix=name_prefix)


def _former_claim(volume: Object) -> Ref | None:
    """Return the deleted claim of a released volume, or None for any other volume."""
    if fields.text(volume, "status", "phase") != "Released":
        return None

    claim = volume["spec"].get("claimRef")
    return Ref(claim.get("namespace", ""), claim["name"]) if claim else None


def _describe_uncovered(
    claim: Ref, claim_or_volume: Object, spec: Mapping[str, Any], used_by: Iterable[str]
) -> UncoveredVolume:
    # A claim has its capacity in its status, and a volume in its spec.
    capacity = fields.mapping(claim_or_volume, "status", "capacity") or spec.get("capacity")
    resources = capacity or fields.mapping(spec, "resources", "requests")

    return UncoveredVolume(
        namespace=claim.namespace,
        claim=claim.name,
        size=str(resources.get("storage", "")),
        storage_class=str(spec.get("storageClassName") or ""),
        used_by=tuple(sorted(used_by)),
    )
