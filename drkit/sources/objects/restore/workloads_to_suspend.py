"""Which workloads a restore suspends, and why. These functions only decide, and change nothing.

An application that starts on an empty volume or database initializes it, and its writes would mix with the restored
data. So it waits until the databases and its own volumes are verified, and the old cluster is fenced. Each kind of
source lists the claims and Services that it fills in the plan's ``PendingData``.

- ``workloads_to_suspend``: which ones wait at the start of a rebuild, whether from etcd or from manifests.
- ``workloads_waiting_for_loads``: which ones keep waiting when the others resume while volumes still load.
- ``workloads_without_data``: which ones need a source that is not loaded, for example after ``--give-up``.

A *deferred controller* waits although it needs no data, because it would interfere with the restore. Argo CD, for
example, would resume the suspended workloads, and external-dns would move traffic too early.
"""

from __future__ import annotations

import logging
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
    object_identity,
    pod_spec,
    runs_image,
)
from drkit.sources.objects.restore.workload_managers import service_account
from drkit.steps.plan_contents import DataLocation

_log = logging.getLogger(__name__)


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
        objects: the workloads, ConfigMaps and Secrets, and CloudNativePG's Clusters and Poolers. The last four kinds
            must be present, even if they have no objects.
        hosts: the names and addresses of external databases, and other Services as ``NAMESPACE/NAME``.
        claims: the claims that get restored files, a dump, or their old volume.
    """
    by_kind = {resource.kind: items for resource, items in objects.items()}
    workloads = _suspendable(objects)

    references = find_database_references(by_kind["Cluster"], by_kind["Pooler"], by_kind["Secret"], hosts)
    database_clients = find_database_clients(workloads, references, by_kind["ConfigMap"], by_kind["Secret"])
    volume_users = find_volume_users(workloads, claims)

    selection = select_workloads(workloads, database_clients | volume_users)
    for workload in selection.workloads:
        identity = object_identity(workload)
        if identity in database_clients:
            _log.info("%s %s/%s has to wait: it uses a database that is being restored", *identity)
        elif identity in volume_users:
            _log.info("%s %s/%s has to wait: it mounts a volume that is being restored", *identity)

    return selection


def select_workloads(objects: Iterable[Object], needs_data: Collection[ObjectIdentity]) -> WorkloadSelection:
    """Select the workloads in ``needs_data``, CronJobs and their Jobs, Poolers, and the ``DEFERRED_CONTROLLERS``.

    Objects that CloudNativePG controls are excluded, because they are recreated later.
    """
    candidates = [obj for obj in objects if can_suspend(obj) and not is_controlled_by_cnpg(obj)]
    waiting = {object_identity(obj) for obj in candidates if object_identity(obj) in needs_data or _always_waits(obj)}

    # What a waiting workload controls waits with it: a CronJob's Jobs, and a Deployment's ReplicaSets.
    selected = [obj for obj in candidates if object_identity(obj) in waiting or controller_identity(obj) in waiting]
    running = [obj for obj in selected if not is_finished_job(obj)]

    return WorkloadSelection(
        workloads=tuple(obj for obj in running if not is_deployment_replica_set(obj)),
        replica_sets=tuple(obj for obj in running if is_deployment_replica_set(obj)),
    )


def _always_waits(workload: Object) -> bool:
    return workload["kind"] == "CronJob" or is_pooler(workload) or is_deferred_controller(workload)


def workloads_waiting_for_loads(
    workloads: Sequence[Object], claims: Collection[Ref], managers: Collection[Ref]
) -> set[ObjectIdentity]:
    """Return the workloads that do not resume early: the users of the claims, and whatever could start those.

    Args:
        claims: the claims that are still loading.
        managers: the service accounts that may change workloads in the namespaces of these claims.
    """
    waiting = find_volume_users(workloads, claims)
    for workload in workloads:
        if is_deferred_controller(workload) or is_drkit_object(workload) or service_account(workload) in managers:
            waiting.add(object_identity(workload))

    return waiting


def workloads_without_data(
    objects: Mapping[Resource, Sequence[Object]],
    locations: Mapping[str, DataLocation],
    given_up: Collection[str],
    *,
    incomplete: bool = False,
) -> dict[ObjectIdentity, set[str]]:
    """Return the workloads that must be suspended for missing data, each with the sources that it awaits.

    Args:
        objects: as for ``workloads_to_suspend``.
        locations: where workloads find each planned source, by the source's name.
        given_up: the names of the sources that are not loaded.
        incomplete: further workloads will be created, which Argo CD or Flux must not start either.
    """
    by_kind = {resource.kind: items for resource, items in objects.items()}
    workloads = [obj for obj in _suspendable(objects) if _can_await_sources(obj)]
    restored = [location for source, location in locations.items() if source not in given_up]

    awaited: dict[ObjectIdentity, set[str]] = {}
    for source in locations.keys() & given_up:
        for user in _find_users(workloads, by_kind, locations[source], restored):
            awaited.setdefault(user, set()).add(source)

    # A GitOps controller would resume the other workloads, so it awaits every source that one of them may need.
    if incomplete:
        needed_sources = set(given_up)
    else:
        needed_sources = {source for sources in awaited.values() for source in sources}

    for workload in workloads:
        if needed_sources and runs_image(workload, GITOPS_CONTROLLERS):
            awaited[object_identity(workload)] = needed_sources

    return awaited


def _suspendable(objects: Mapping[Resource, Sequence[Object]]) -> list[Object]:
    workloads: list[Object] = []
    for items in objects.values():
        workloads += [obj for obj in items if can_suspend(obj)]

    return workloads


def _can_await_sources(workload: Object) -> bool:
    belongs_to_database = is_pooler(workload) or is_controlled_by_cnpg(workload)
    return not (belongs_to_database or is_finished_job(workload) or is_deployment_replica_set(workload))


def _find_users(
    workloads: Sequence[Object],
    by_kind: Mapping[str, Sequence[Object]],
    lost: DataLocation,
    restored: Sequence[DataLocation],
) -> set[ObjectIdentity]:
    """Return the workloads that use the data at ``lost``, through the network or by mounting it."""
    config_maps = by_kind["ConfigMap"]
    secrets = by_kind["Secret"]

    clusters = [obj for obj in by_kind["Cluster"] if fields.namespaced_name(obj) == lost.cluster]
    if lost.cluster and not clusters:
        # The Cluster was refused. Its name is enough to derive those of its Services and Secrets.
        clusters = [{"metadata": {"namespace": lost.cluster.namespace, "name": lost.cluster.name}}]
    poolers = [pooler for pooler in by_kind["Pooler"] if _cluster_of(pooler) == lost.cluster]

    references = find_database_references(clusters, poolers, secrets, lost.hosts)
    clients = find_database_clients(workloads, references, config_maps, secrets)

    if lost.database:
        # A client of a shared database server is left out if it names a restored database, and not the lost one.
        siblings = [other.database for other in restored if other.cluster == lost.cluster and other.hosts == lost.hosts]
        naming_sibling = find_workloads_that_name(siblings, workloads, config_maps, secrets)
        naming_lost = find_workloads_that_name([lost.database], workloads, config_maps, secrets)
        clients -= naming_sibling - naming_lost

    return clients | find_volume_users(workloads, lost.claims)


def _cluster_of(pooler: Object) -> Ref:
    return Ref(fields.namespace(pooler), fields.text(pooler, "spec", "cluster", "name"))


def find_volume_users(workloads: Iterable[Object], claims: Collection[Ref]) -> set[ObjectIdentity]:
    """Return the workloads that mount one of the claims, by its name or through a StatefulSet's claim template."""
    return {object_identity(workload) for workload in workloads if _mounts_claim(workload, claims)}


def _mounts_claim(workload: Object, claims: Collection[Ref]) -> bool:
    namespace = fields.namespace(workload)
    names = {name for claim_namespace, name in claims if claim_namespace == namespace}

    for volume in pod_spec(workload).get("volumes") or []:
        if fields.at(volume, "persistentVolumeClaim", "claimName") in names:
            return True

    return workload.get("kind") == "StatefulSet" and any(_is_generated_claim(workload, name) for name in names)


def _is_generated_claim(stateful_set: Object, claim: str) -> bool:
    """Return whether the claim's name has the StatefulSet's form ``TEMPLATE-NAME-ORDINAL``."""
    templates = fields.items(stateful_set, "spec", "volumeClaimTemplates")
    prefixes = [f"{template['metadata']['name']}-{stateful_set['metadata']['name']}-" for template in templates]
    return any(claim.startswith(prefix) and claim.removeprefix(prefix).isdecimal() for prefix in prefixes)
