"""Why a rebuild suspends a workload. Both modes of restore ask ``workloads_to_suspend``.

An application that starts on an empty volume or database initializes it, and its writes would mix with the restored
data. So it waits until the databases and its own volumes are verified, and the old cluster is fenced. Each kind of
source lists the claims and Services that it fills in the plan's ``PendingData``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Resource, is_drkit_object
from drkit.cluster.kube.restorable import is_finished_job
from drkit.common.values import Ref
from drkit.sources.objects.restore.database_clients import (
    find_database_clients,
    find_database_references,
    find_workloads_that_name,
)
from drkit.sources.objects.restore.suspend_workloads import (
    GITOPS_CONTROLLERS,
    ObjectIdentity,
    can_suspend,
    controller_identity,
    is_controlled_by_cnpg,
    is_deferred_controller,
    is_deployment_replica_set,
    is_pooler,
    list_containers,
    matches_name,
    object_identity,
    pod_spec,
)
from drkit.sources.objects.restore.workload_managers import service_account
from drkit.steps.plan_contents import DataLocation


@dataclass(frozen=True)
class WorkloadSelection:
    """The workloads to suspend.

    Attributes:
        replica_sets: the ReplicaSets of suspended Deployments, which would create pods before their owner scales them.
    """

    workloads: tuple[Object, ...]
    replica_sets: tuple[Object, ...]


def workloads_to_suspend(
    objects: Mapping[Resource, Sequence[Object]], hosts: Iterable[str], claims: Collection[Ref]
) -> WorkloadSelection:
    """Return the workloads that must not start before the data is restored.

    Args:
        hosts: the names and addresses of external databases, and other Services as ``NAMESPACE/NAME``.
        claims: the claims that get restored files, a dump, or their old volume.
    """
    by_kind = {resource.kind: items for resource, items in objects.items()}
    workloads = [obj for items in objects.values() for obj in items if can_suspend(obj)]
    references = find_database_references(by_kind["Cluster"], by_kind["Pooler"], by_kind["Secret"], hosts)
    clients = find_database_clients(workloads, references, by_kind["ConfigMap"], by_kind["Secret"])
    return select_workloads(workloads, clients | find_volume_users(workloads, claims))


def workloads_waiting_for_loads(
    workloads: Sequence[Object], claims: Collection[Ref], managers: Collection[Ref]
) -> set[ObjectIdentity]:
    """Return the workloads that do not resume early: the users of the claims, and whatever could start those.

    Args:
        claims: the claims that are still loading.
        managers: the service accounts that may change workloads in the namespaces of these claims.
    """
    return find_volume_users(workloads, claims) | {
        object_identity(obj)
        for obj in workloads
        if is_deferred_controller(obj) or is_drkit_object(obj) or service_account(obj) in managers
    }


def workloads_without_data(
    objects: Mapping[Resource, Sequence[Object]],
    locations: Mapping[str, DataLocation],
    given_up: Collection[str],
    *,
    incomplete: bool = False,
) -> dict[ObjectIdentity, set[str]]:
    """Return the workloads that stay suspended at the end of a restore, each with the sources that it awaits.

    Args:
        locations: those of all planned sources, by name.
        incomplete: further workloads will be created, which Argo CD or Flux must not start either.
    """
    by_kind = {resource.kind: items for resource, items in objects.items()}
    candidates = (obj for items in objects.values() for obj in items if can_suspend(obj))
    workloads = [
        obj for obj in candidates if not (is_pooler(obj) or is_controlled_by_cnpg(obj) or is_finished_job(obj))
    ]
    workloads = [obj for obj in workloads if not is_deployment_replica_set(obj)]
    restored = [location for source, location in locations.items() if source not in given_up]
    awaited: dict[ObjectIdentity, set[str]] = {}
    for source in locations.keys() & given_up:
        for user in _find_users(workloads, by_kind, locations[source], restored):
            awaited.setdefault(user, set()).add(source)
    in_use = set(given_up) if incomplete else set[str]().union(*awaited.values())
    for obj in workloads if in_use else ():
        if any(matches_name(container.get("image"), GITOPS_CONTROLLERS) for container in list_containers(obj)):
            awaited[object_identity(obj)] = in_use
    return awaited


def _find_users(
    workloads: Sequence[Object],
    by_kind: Mapping[str, Sequence[Object]],
    lost: DataLocation,
    restored: Sequence[DataLocation],
) -> set[ObjectIdentity]:
    """Leave out a client of a shared server if it names a restored database, and not the lost one."""
    clusters = [obj for obj in by_kind["Cluster"] if fields.namespaced_name(obj) == lost.cluster]
    if lost.cluster and not clusters:  # it was refused
        clusters = [{"metadata": lost.cluster._asdict()}]
    poolers = [
        obj
        for obj in by_kind["Pooler"]
        if Ref(fields.namespace(obj), fields.text(obj, "spec", "cluster", "name")) == lost.cluster
    ]
    settings = by_kind["ConfigMap"], by_kind["Secret"]
    clients = find_database_clients(
        workloads, find_database_references(clusters, poolers, by_kind["Secret"], lost.hosts), *settings
    )
    if lost.database:
        others = [other.database for other in restored if (other.cluster, other.hosts) == (lost.cluster, lost.hosts)]
        clients -= find_workloads_that_name(others, workloads, *settings) - find_workloads_that_name(
            [lost.database], workloads, *settings
        )
    return clients | find_volume_users(workloads, lost.claims)


def select_workloads(objects: Iterable[Object], needs_data: Collection[ObjectIdentity]) -> WorkloadSelection:
    """Select the workloads in ``needs_data``, CronJobs and their Jobs, Poolers, and the ``DEFERRED_CONTROLLERS``.

    Objects that CloudNativePG controls are excluded, because they are recreated later.
    """
    candidates = [obj for obj in objects if can_suspend(obj) and not is_controlled_by_cnpg(obj)]
    roots = {
        object_identity(obj)
        for obj in candidates
        if obj["kind"] == "CronJob"
        or is_pooler(obj)
        or object_identity(obj) in needs_data
        or is_deferred_controller(obj)
    }
    selected = [obj for obj in candidates if object_identity(obj) in roots or controller_identity(obj) in roots]
    running = [obj for obj in selected if not is_finished_job(obj)]
    return WorkloadSelection(
        tuple(obj for obj in running if not is_deployment_replica_set(obj)),
        tuple(obj for obj in running if is_deployment_replica_set(obj)),
    )


def find_volume_users(workloads: Iterable[Object], claims: Collection[Ref]) -> set[ObjectIdentity]:
    """Return the workloads that mount one of the claims."""
    return {object_identity(workload) for workload in workloads if _mounts_claim(workload, claims)}


def _mounts_claim(workload: Object, claims: Collection[Ref]) -> bool:
    namespace = workload["metadata"].get("namespace", "")
    names = {name for claim_namespace, name in claims if claim_namespace == namespace}
    volumes = pod_spec(workload).get("volumes") or []
    if any((volume.get("persistentVolumeClaim") or {}).get("claimName") in names for volume in volumes):
        return True
    return workload.get("kind") == "StatefulSet" and any(_is_generated_claim(workload, name) for name in names)


def _is_generated_claim(stateful_set: Object, claim: str) -> bool:
    """Return whether the claim's name has the StatefulSet's form ``TEMPLATE-NAME-ORDINAL``."""
    templates = fields.items(stateful_set, "spec", "volumeClaimTemplates")
    prefixes = [f"{template['metadata']['name']}-{stateful_set['metadata']['name']}-" for template in templates]
    return any(claim.startswith(prefix) and claim.removeprefix(prefix).isdecimal() for prefix in prefixes)
