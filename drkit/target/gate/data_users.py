"""Which pods use the data of a source.

A pod that mounts a claim is certain. For a database there are two kinds of evidence: the pod's settings lead to it,
or its workload was connected when the restore began.

Two kinds of pod look like clients, and all applications depend on them. DNS and the network plugin have the addresses
of the nodes, on one of which a database may run. An ingress controller is connected on behalf of a client outside.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, is_drkit_object
from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.views.network import ServiceView
from drkit.cluster.views.postgres import CLUSTER_LABEL, POOLER_LABEL, PoolerView, PostgresView
from drkit.cluster.workloads.account_permissions import ROUTES_TRAFFIC, accounts_with, service_account
from drkit.cluster.workloads.claims import host_path_volumes, pod_claims
from drkit.cluster.workloads.cluster_pods import ClusterPods, belongs_to, split_workload, workload_of
from drkit.cluster.workloads.database_clients import (
    find_database_clients,
    find_database_references,
    find_workloads_that_name,
    with_aliases,
)
from drkit.cluster.workloads.pod_specs import ObjectIdentity, object_identity
from drkit.common.values import Ref
from drkit.steps.plan_contents import DataLocation
from drkit.target.gate.model import AwaitedData
from drkit.target.gate.required_pods import provides_network


def find_data_users(
    cluster: ClusterPods, pods: Sequence[Object], awaited: Iterable[AwaitedData]
) -> dict[ObjectIdentity, list[AwaitedData]]:
    """Return those of the pods that use awaited data, each with the data that it uses.

    drkit's own pods are left out: they mount a volume to save or fill it.
    """
    applications = [pod for pod in pods if not is_drkit_object(pod)]

    users = defaultdict(list)
    for data in awaited:
        direct_users = {object_identity(pod) for pod in applications if _uses_directly(pod, data.location)}
        connected = _find_connected(cluster, applications, data.location)
        for identity in direct_users | connected | find_clients(cluster, applications, data.location):
            users[identity].append(data)

    return dict(users)


def claims_of(pod: Object) -> set[Ref]:
    """Return the claims that a pod mounts."""
    return {Ref(fields.namespace(pod), name) for name in pod_claims(pod).values()}


def is_part_of_database(pod: Object) -> bool:
    """Return whether CloudNativePG runs the pod, as an instance or as a pooler."""
    labels = fields.labels(pod)
    return CLUSTER_LABEL in labels or POOLER_LABEL in labels


def mounts_files(pod: Object, location: DataLocation) -> bool:
    """Return whether a pod mounts one of the location's claims, or its directory on a node."""
    mounts_claim = not claims_of(pod).isdisjoint(location.claims)
    mounts_directory = bool(location.host_path) and bool(host_path_volumes(pod, location.host_path))
    return mounts_claim or mounts_directory


def _uses_directly(pod: Object, location: DataLocation) -> bool:
    serves_data = location.server is not None and belongs_to(pod, location.server)
    return mounts_files(pod, location) or serves_data


def _find_connected(cluster: ClusterPods, pods: Sequence[Object], location: DataLocation) -> set[ObjectIdentity]:
    if not location.clients:
        return set()

    proxies = accounts_with(ROUTES_TRAFFIC, cluster)
    connected = [pod for pod in pods if workload_of(pod) in location.clients]
    return {object_identity(pod) for pod in connected if service_account(pod) not in proxies}


def find_clients(cluster: ClusterPods, pods: Sequence[Object], location: DataLocation) -> set[ObjectIdentity]:
    """Return the pods whose settings lead to the database."""
    if not (location.cluster or location.hosts):
        return set()

    candidates = [pod for pod in pods if not (is_part_of_database(pod) or provides_network(pod, cluster))]

    config_maps = cluster.objects(ConfigMapView.resource)
    secrets = cluster.objects(SecretView.resource)
    poolers = [pooler for pooler in cluster.objects(PoolerView.resource) if _cluster_of(pooler) == location.cluster]

    references = find_database_references(_database_clusters(cluster, location), poolers, secrets, location.hosts)
    references = with_aliases(references, cluster.objects(ServiceView.resource))
    clients = find_database_clients(candidates, references, config_maps, secrets)
    if not location.other_databases:
        return clients

    # A client of a shared database server is left out if it names another database, and not this one.
    naming_other = find_workloads_that_name(location.other_databases, candidates, config_maps, secrets)
    naming_this = find_workloads_that_name([location.database], candidates, config_maps, secrets)
    naming_this |= {object_identity(pod) for pod in candidates if _may_default_to(pod, location)}
    return clients - (naming_other - naming_this)


def _may_default_to(pod: Object, location: DataLocation) -> bool:
    """Return whether a workload is named like the database. Its program may then use that without any setting."""
    _kind, name = split_workload(workload_of(pod))

    # Beside shop_staging, a workload named shop may be the second installation of the same program.
    is_ambiguous = any(location.database in other for other in location.other_databases)
    return location.database in name.split("-") and not is_ambiguous


def _database_clusters(cluster: ClusterPods, location: DataLocation) -> list[Object]:
    if location.cluster is None:
        return []

    existing = [
        obj for obj in cluster.objects(PostgresView.resource) if fields.namespaced_name(obj) == location.cluster
    ]

    # The name of a missing Cluster is enough to derive those of its Services and Secrets.
    return existing or [{"metadata": {"namespace": location.cluster.namespace, "name": location.cluster.name}}]


def _cluster_of(pooler: Object) -> Ref:
    return Ref(fields.namespace(pooler), fields.text(pooler, "spec", "cluster", "name"))
