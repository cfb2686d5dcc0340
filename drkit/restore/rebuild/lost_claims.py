"""Describing the claims that a rebuild leaves empty, with the workloads that use them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.workloads.claims import claim_key, pod_claims
from drkit.common.values import Ref


class LostClaim(NamedTuple):
    """A claim whose data is gone."""

    namespace: str
    claim: str
    size: str
    """A Kubernetes quantity, such as ``10Gi``."""
    storage_class: str
    used_by: tuple[str, ...]
    """The workloads that mount the volume, such as ``StatefulSet/name``."""

    def __str__(self) -> str:
        facts = [fact for fact in (self.size, self.storage_class, *self.used_by) if fact]
        return f"{self.namespace}/{self.claim} ({', '.join(facts)})"


def describe_claims(
    claims: Iterable[Object], pods: Iterable[Object], stateful_sets: Iterable[Object]
) -> list[LostClaim]:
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
            resources = fields.mapping(claim, "status", "capacity") or fields.mapping(spec, "resources", "requests")
            size = str(resources.get("storage", ""))
            described.append(LostClaim(*key, size, fields.text(spec, "storageClassName"), tuple(sorted(users))))

    return sorted(described)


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
