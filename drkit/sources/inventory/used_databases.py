"""Find the databases that applications use in other namespaces, or outside the cluster.

A server's clients are found as the gate finds them, by their settings. The gate may hold a pod too many without harm.
But the user undoes the database that is named here, so a mere guess among a server's databases is marked as one.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.sql.connection import Dsn
from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.views.network import ServiceView
from drkit.cluster.workloads.cluster_pods import ClusterPods, belongs_to, expected_pods, workload_of
from drkit.cluster.workloads.database_clients import find_named_databases, read_settings
from drkit.cluster.workloads.pod_specs import list_containers, object_identity, selects
from drkit.common.values import Ref
from drkit.sources.inventory.external_data import PodSettings
from drkit.sources.inventory.run import Inventory
from drkit.sources.postgres.dsn_databases import remote_hosts
from drkit.steps.plan_contents import DataLocation
from drkit.target.gate.data_users import find_clients
from drkit.vault.points.applications import DataItem, Protection, UsedDatabase

_DATABASE_VARIABLE = re.compile(r"PGDATABASE|.*(?:POSTGRES(?:QL)?_*(?:DB|DATABASE)|(?:DB|DATABASE)_*(?:NAME|DATABASE))")
_OTHER_ENGINE = re.compile(r"MONGO|MARIA|MYSQL|INFLUX|REDIS")
"""A variable such as ``MONGODB_DATABASE`` says nothing about PostgreSQL."""
_DATABASE_NAME = re.compile(r"(?P<database>[\w-]+)")
_DATABASE_URL = re.compile(rf"(?:jdbc:)?postgres(?:ql)?(?:\+\w+)?://[^/]*/{_DATABASE_NAME.pattern}(?:\?.*)?")


@dataclass(frozen=True, kw_only=True)
class _Server:
    """A database server. The name of its item has its namespace, or is its host."""

    item: DataItem
    location: DataLocation
    databases: Mapping[str, str]
    """The database of each source. Empty if one dump has them all, or if the server could not be asked."""


def find_used_databases(
    settings: PodSettings,
    inventory: Inventory,
    in_cluster: Iterable[tuple[str, DataItem]],
    external: Mapping[str, Dsn],
    sources: Collection[str],
) -> dict[str, list[UsedDatabase]]:
    """Return what each namespace uses, or raise ``SourceFailed``.

    Args:
        in_cluster: the database servers, each with its namespace.
        external: the connection strings in ``drkit.yaml``, by source.
        sources: the names of all sources that the backup has discovered.
    """
    storage = inventory.storage
    expected = [pod for workload in storage.workloads.values() for pod in expected_pods(workload)]
    pods = [*expected, *storage.pods]

    servers = list(_external_servers(external))
    for namespace, item in in_cluster:
        if item.protection is not Protection.REPLICA:
            ref = Ref(namespace, item.name)
            location = DataLocation(cluster=ref) if ref in inventory.clusters else _locate(settings.cluster, pods, ref)
            databases = _list_databases(item, sources)
            servers.append(_Server(item=item.replace(name=str(ref)), location=location, databases=databases))

    one_per_workload = list({workload_of(pod): pod for pod in pods}.values())
    connections = [
        (server, pod, text)
        for server in servers
        for pod, text in _read_clients(settings.cluster, one_per_workload, server.location)
    ]
    server_counts = Counter(workload_of(pod) for server, pod, _ in connections if server.databases)

    used: dict[str, set[UsedDatabase]] = defaultdict(set)
    for server, pod, text in connections:
        chosen = _choose_data(server, _declared_databases(settings, pod), text)

        may_mean_another_server = bool(server.databases) and server_counts[workload_of(pod)] > 1 and len(chosen) > 1
        if may_mean_another_server:
            chosen = [database.replace(is_guess=True) for database in chosen]
        used[fields.namespace(pod)].update(chosen)

    return {namespace: _without_repeats(items) for namespace, items in used.items()}


def _external_servers(external: Mapping[str, Dsn]) -> Iterator[_Server]:
    by_hosts: dict[tuple[str, ...], dict[str, str]] = defaultdict(dict)
    for source, dsn in external.items():
        by_hosts[remote_hosts(dsn)][source] = dsn.database

    for hosts, databases in by_hosts.items():
        item = DataItem(type="PostgreSQL", name=",".join(hosts), protection=Protection.DUMP)
        yield _Server(item=item, location=DataLocation(hosts=hosts), databases=databases)


def _locate(cluster: ClusterPods, pods: Iterable[Object], workload: Ref) -> DataLocation:
    members = [pod for pod in pods if fields.namespace(pod) == workload.namespace and belongs_to(pod, workload)]
    hosts = tuple(
        f"{workload.namespace}/{fields.name(service)}"
        for service in cluster.objects(ServiceView.resource)
        if any(selects(service, pod) for pod in members)
    )
    return DataLocation(server=workload, hosts=hosts)


def _list_databases(server: DataItem, sources: Iterable[str]) -> dict[str, str]:
    if not server.source.startswith("database/"):
        return {}

    prefix = f"{server.source}/"
    return {source: source.removeprefix(prefix) for source in sources if source.startswith(prefix)}


def _read_clients(cluster: ClusterPods, pods: Sequence[Object], location: DataLocation) -> Iterator[tuple[Object, str]]:
    """Yield the clients in other namespaces than the server's, each with the text of its settings."""
    elsewhere = [pod for pod in pods if fields.namespace(pod) != location.namespace]
    identities = find_clients(cluster, elsewhere, location)

    if clients := [pod for pod in elsewhere if object_identity(pod) in identities]:
        yield from read_settings(clients, cluster.objects(ConfigMapView.resource), cluster.objects(SecretView.resource))


def _declared_databases(settings: PodSettings, pod: Object) -> set[str]:
    """Return the names in variables such as ``DB_NAME``, and in URLs. They may be secret, and are only compared."""
    declared = set()
    for container in list_containers(pod):
        for name, value in settings.variables(fields.namespace(pod), container).items():
            holds_name = _DATABASE_VARIABLE.fullmatch(name) and not _OTHER_ENGINE.search(name)
            pattern = _DATABASE_NAME if holds_name else _DATABASE_URL
            if match := pattern.fullmatch(value):
                declared.add(match["database"])

    return declared


def _choose_data(server: _Server, declared: set[str], text: str) -> list[UsedDatabase]:
    """Return the part of a server that one client uses."""
    item = server.item
    entire = UsedDatabase(type=item.type, name=item.name, protection=item.protection, reason=item.reason)

    if item.protection is not Protection.DUMP:
        files = [entire.replace(protection=Protection.FILES, source=volume) for volume in item.fallback]
        is_skipped = item.protection is Protection.SKIPPED
        return files or [entire if is_skipped else entire.replace(protection=Protection.NOT_COVERED)]

    entire = entire.replace(source=item.source, fallback=item.fallback)
    if not server.databases:
        return [entire.replace(is_guess=item.source.startswith("database/"))]

    # Every server has the database postgres, and clients have that word for other reasons.
    candidates = set(server.databases.values()) - {"postgres"} or {"postgres"}
    names = declared or find_named_databases(candidates, text) or candidates
    is_guess = not declared and len(names) > 1

    chosen = [
        entire.replace(name=f"{item.name}/{database}", source=source, is_guess=is_guess)
        for source, database in server.databases.items()
        if database in names
    ]
    reason = "the backup has only other databases of this server"
    return chosen or [entire.replace(protection=Protection.NOT_COVERED, source="", fallback=(), reason=reason)]


def _without_repeats(items: set[UsedDatabase]) -> list[UsedDatabase]:
    """Drop each guess that another workload confirms, and put the remaining guesses last."""
    confirmed = {item.replace(is_guess=True) for item in items if not item.is_guess}
    return sorted(items - confirmed, key=lambda item: (item.is_guess, item.name, item.source))
