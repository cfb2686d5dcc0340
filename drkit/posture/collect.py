"""Collection of a snapshot from a live cluster, its provider, its vaults and its past drills.

A part that cannot be collected is marked as unknown, with the reason.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from drkit.cluster import cnpg
from drkit.cluster import fields
from drkit.cluster.kube import get_if_there
from drkit.cluster.server import InPod
from drkit.config import secrets
from drkit.config.model import DsnDatabase
from drkit.drill import history
from drkit.errors import ConfigurationError, DrkitError, KubeRefused, NoRepository, SourceFailed
from drkit.points import catalogue as catalogues
from drkit.posture import addons, facts, harden, kept
from drkit.posture.drift import FORBIDDEN
from drkit.posture.drilled import drilled
from drkit.posture.reading import dependencies
from drkit.posture.servers import with_servers
from drkit.posture.snapshot import (
    BACKUPS,
    BALANCER,
    DRILLS,
    INGRESSES,
    KINDS,
    NO_DRILL,
    PATCHES,
    PROVIDER,
    REPLICATION,
    SERVED,
    Certificate,
    Lag,
    Snapshot,
    kind_of,
)
from drkit.sources import cluster as clusters
from drkit.sources.find import dsn_of
from drkit.topology import hetzner, select
from drkit.topology import nodes as topology_nodes

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from drkit.cluster.api import HttpApi
    from drkit.cluster.kube import Api, Kube, Object
    from drkit.config.model import Config
    from drkit.points.catalogue import Catalogue
    from drkit.points.descriptor import Descriptor
    from drkit.points.signing import Verifier
    from drkit.vault.port import Vault

_POSTGRESQL: Final = 5432
_LAG: Final = """select application_name, coalesce(extract(epoch from replay_lag), 0)::float8 as seconds,
 coalesce(pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_current_wal_lsn(), replay_lsn), 0)::int8 as size
 from pg_catalog.pg_stat_replication order by 1"""


def live(config: Config, now: datetime) -> Snapshot:
    """Return a snapshot of the live cluster, without the state of its backups.

    Raises:
        ConfigurationError: no access to the Kubernetes API is configured.
        SourceFailed: the API is unreachable or refuses a list request.
    """
    api = clusters.connect(config.cluster)
    if api is None:
        raise ConfigurationError(
            "cannot audit the live cluster: cluster.kubeconfig is not set",
            "set it in drkit.yaml, or audit a backup: drkit audit --point latest",
        )
    snapshot = _with_drills(with_provider(objects(api, now), config), config.cluster.name)
    snapshot = with_servers(snapshot, config.cluster)
    return with_patches(_with_lag(with_named(_with_served(snapshot, api), api), api), api, config)


def with_patches(snapshot: Snapshot, api: HttpApi, config: Config) -> Snapshot:
    """Return the snapshot with the state of each declared patch added."""
    try:
        results = (*harden.look(api, config.patches), *addons.look(config, api)) if config.patches else ()
    except DrkitError as error:
        return snapshot.without([PATCHES], error.message)
    if any(result.state == FORBIDDEN for result in results):
        return snapshot.without([PATCHES], "this account needs the verb patch to check patches with a dry run")
    return replace(snapshot, patches=results)


def objects(api: Api, now: datetime) -> Snapshot:
    """Return a snapshot that contains only Kubernetes objects.

    Raises:
        SourceFailed: the API is unreachable or refuses a list request.
    """
    by_kind: dict[str, tuple[Object, ...]] = {}
    for resource in api.discover().resources:
        kind = kind_of(resource)
        if kind in KINDS:
            by_kind[kind] = tuple(item for page in api.pages(resource.path) for item in page["items"])
    return Snapshot(taken=now, listed=by_kind, unknown={DRILLS: NO_DRILL})


def _with_drills(snapshot: Snapshot, cluster: str) -> Snapshot:
    """Add the measurements from the newest drill of each scenario."""
    measurements = tuple(measurement for verdict in history.proving_verdicts(cluster) for measurement in drilled(verdict, cluster))
    if not measurements:
        return snapshot
    unknown = {name: reason for name, reason in snapshot.unknown.items() if name != DRILLS}
    return replace(snapshot, drills=measurements, unknown=unknown)


def with_provider(snapshot: Snapshot, config: Config) -> Snapshot:
    """Return the snapshot with the cluster's Hetzner resources added."""
    token, key = config.cluster.token, "cluster.token"
    if token is None:
        token, key = config.drills.token, "drills.token"
    if token is None:
        return snapshot.without([PROVIDER, BALANCER], "the provider was not queried: cluster.token is not set")
    nodes = sorted((topology_nodes.from_api(node) for node in snapshot.of("nodes")), key=lambda node: str(node["name"]))
    try:
        project = hetzner.read(secrets.fetch(token, key), hetzner.endpoint())
    except SourceFailed as error:
        return snapshot.without([PROVIDER, BALANCER], error.message)
    resources = select.belonging(project, {node["name"] for node in nodes}, topology_nodes.addresses(nodes))
    return replace(snapshot, topology={"format": 1, "nodes": nodes, "hetzner": resources})


def _with_served(snapshot: Snapshot, api: Kube) -> Snapshot:
    certificates: list[Certificate] = []
    for namespace, name in sorted(facts.secrets_of(snapshot.of(INGRESSES))):
        try:
            secret = get_if_there(api, _secret(namespace, name))
        except KubeRefused as error:
            return snapshot.without([SERVED], error.message)
        if secret is not None:  # an Ingress may refer to a Secret that does not exist yet
            certificates += facts.served_by(secret)
    return replace(snapshot, certificates=(*snapshot.certificates, *certificates))


def with_named(snapshot: Snapshot, api: Api) -> Snapshot:
    """Return the snapshot with the PostgreSQL services that the Secrets of ingress backends refer to.

    Unreadable Secrets are skipped, so predictions then miss the dependency on the database.
    """
    services, by_secret = dependencies.services(snapshot), {}
    secret_names = dependencies.secrets_behind(snapshot) if services else set()
    for namespace, name in sorted(secret_names):
        with suppress(KubeRefused):
            secret = get_if_there(api, _secret(namespace, name))
            if secret is not None:
                by_secret[f"{namespace}/{name}"] = dependencies.named_by(secret, services)
    return replace(snapshot, named=by_secret)


def _secret(namespace: str, name: str) -> str:
    return f"/api/v1/namespaces/{quote(namespace, safe='')}/secrets/{quote(name, safe='')}"


def _with_lag(snapshot: Snapshot, api: Kube) -> Snapshot:
    lags: list[Lag] = []
    problems = []
    for cluster in snapshot.of("clusters.postgresql.cnpg.io"):
        database = cnpg.PostgresCluster(fields.namespace(cluster), fields.name(cluster))
        try:
            lags += _lags(api, database)
        except DrkitError as error:
            problems.append(f"{database}: {error.message}")
    snapshot = replace(snapshot, replication=tuple(lags))
    return snapshot.without([REPLICATION], "; ".join(problems)) if problems else snapshot


def _lags(api: Kube, cluster: cnpg.PostgresCluster) -> list[Lag]:
    primary = cnpg.primary_now(api, cluster)
    if isinstance(primary, str):
        raise SourceFailed(primary)
    session = InPod(api, cluster.namespace, primary.pod, "postgres").connect()
    try:
        return [Lag(str(cluster), str(row[0]), float(row[1]), int(row[2])) for row in session.execute(_LAG)]
    finally:
        session.close()


def with_backups(snapshot: Snapshot, config: Config, vaults: Mapping[str, Vault], verifier: Verifier) -> Snapshot:
    """Return the snapshot with the state of the backups added."""
    try:
        catalog = catalogues.read(config.cluster.name, vaults, verifier)
        newest = _newest(catalog, vaults, verifier)
    except NoRepository:
        catalog, newest = catalogues.Catalogue(), None
    except DrkitError as error:
        return snapshot.without([BACKUPS], error.message)
    # An unreadable vault must not be mistaken for an empty one.
    if catalog.problems:
        return snapshot.without([BACKUPS], "; ".join(problem.message for problem in catalog.problems))
    backup_state = kept.backups(config, catalog, snapshot.taken, newest, _connections(config))
    return replace(snapshot, backups=backup_state)


def _newest(catalogue: Catalogue, vaults: Mapping[str, Vault], verifier: Verifier) -> Descriptor | None:
    point = catalogue.telling
    return None if point is None else catalogues.open_descriptor(point, vaults, verifier)


def _connections(config: Config) -> Iterable[tuple[str, str, int]]:
    for database in config.databases:
        if isinstance(database, DsnDatabase):
            try:
                parameters = dsn_of(database, "databases").parameters
            except DrkitError:
                continue  # the backup reports unreadable secrets
            port = parameters.get("port", "")
            yield database.name, parameters.get("host", ""), int(port) if port.isdigit() else _POSTGRESQL
