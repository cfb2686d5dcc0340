"""Collection of a snapshot from a live cluster, its provider and its vaults.

A part that cannot be collected is marked as unknown, with the reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Final
from urllib.parse import quote, urlsplit

from drkit.audit import k3s_servers
from drkit.audit.audit_snapshot import (
    BACKUPS,
    BALANCER,
    INGRESS_CERTIFICATES,
    INGRESSES,
    KINDS,
    PATCHES,
    PROVIDER,
    REPLICATION,
    AuditSnapshot,
    BackupState,
    CertificateInfo,
    ReplicationLag,
    SourceBackup,
    qualified_kind,
)
from drkit.audit.k3s_servers import with_servers
from drkit.audit.settings import request_routing
from drkit.backup import recoverability
from drkit.backup.recoverability import assess_recoverability
from drkit.cluster import addons, cnpg
from drkit.cluster.declared_patches import FORBIDDEN, check_patches
from drkit.cluster.kube import connect, fields
from drkit.cluster.kube.api import KubeApi, KubeClient, Object, get_if_exists, list_items
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.nodes import inventory
from drkit.cluster.sql.pod_client import PodClient
from drkit.common.config import secrets
from drkit.common.config.model import Config
from drkit.common.config.sections import DsnDatabase
from drkit.common.errors import ConfigurationError, DrkitError, KubeRefused, NoRepository, SourceFailed
from drkit.providers.hetzner.project import cloud_endpoint, read_project, select_cluster_resources
from drkit.sources.kinds import find_kind
from drkit.sources.postgres.dsn_databases import read_dsn
from drkit.vault.points.catalog import Catalog, open_descriptor, read_catalog
from drkit.vault.points.descriptor import Descriptor
from drkit.vault.points.signing import Verifier
from drkit.vault.vault import Vault

_POSTGRES_PORT: Final = 5432
_LAG_QUERY: Final = """select application_name, coalesce(extract(epoch from replay_lag), 0)::float8 as seconds,
 coalesce(pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_current_wal_lsn(), replay_lsn), 0)::int8 as size
 from pg_catalog.pg_stat_replication order by 1"""

_HETZNER_DOMAINS: Final = (".your-storagebox.de", ".your-backup.de", ".hetzner.com", ".hetzner.cloud")


def collect_snapshot(config: Config, now: datetime) -> AuditSnapshot:
    """Return a snapshot of the live cluster, without the state of its backups.

    Raises:
        ConfigurationError: no access to the Kubernetes API is configured.
        SourceFailed: the API is unreachable or refuses a list request.
    """
    api = connect.connect_cluster(config.cluster)
    if api is None:
        raise ConfigurationError(
            "cannot audit the live cluster: cluster.kubeconfig is not set",
            "set it in drkit.yaml, or audit a backup: drkit audit --point latest",
        )
    snapshot = with_provider(collect_objects(api, now), config)
    snapshot = with_servers(snapshot, config.cluster)
    snapshot = _with_ingress_certificates(snapshot, api)
    snapshot = with_secret_services(snapshot, api)
    snapshot = _with_replication_lag(snapshot, api)
    return with_patches(snapshot, api, config)


def with_patches(snapshot: AuditSnapshot, api: HttpApi, config: Config) -> AuditSnapshot:
    """Return the snapshot with the state of each declared patch added."""
    try:
        results = (*check_patches(api, config.patches), *addons.check_addons(config, api)) if config.patches else ()
    except DrkitError as error:
        return snapshot.with_unknown([PATCHES], error.message)
    if any(result.state == FORBIDDEN for result in results):
        return snapshot.with_unknown([PATCHES], "this account needs the verb patch to check patches with a dry run")
    return replace(snapshot, patches=results)


def collect_objects(api: KubeApi, now: datetime) -> AuditSnapshot:
    """Return a snapshot that contains only Kubernetes objects.

    Raises:
        SourceFailed: the API is unreachable or refuses a list request.
    """
    by_kind: dict[str, tuple[Object, ...]] = {}
    for resource in api.discover().resources:
        kind = qualified_kind(resource)
        if kind in KINDS:
            by_kind[kind] = tuple(list_items(api, resource.path))
    return AuditSnapshot(taken=now, listed=by_kind)


def with_provider(snapshot: AuditSnapshot, config: Config) -> AuditSnapshot:
    """Return the snapshot with the cluster's Hetzner resources added."""
    token, key = config.cluster.token, "cluster.token"
    if token is None:
        token, key = config.drills.token, "drills.token"
    if token is None:
        return snapshot.with_unknown([PROVIDER, BALANCER], "the provider was not queried: cluster.token is not set")
    nodes = sorted(
        (inventory.describe_node(node) for node in snapshot.objects("nodes")), key=lambda node: str(node["name"])
    )
    try:
        project = read_project(secrets.fetch(token, key), cloud_endpoint())
    except SourceFailed as error:
        return snapshot.with_unknown([PROVIDER, BALANCER], error.message)
    resources = select_cluster_resources(project, {node["name"] for node in nodes}, inventory.node_ip_addresses(nodes))
    return replace(snapshot, topology={"format": 1, "nodes": nodes, "hetzner": resources})


def _with_ingress_certificates(snapshot: AuditSnapshot, api: KubeClient) -> AuditSnapshot:
    certificates: list[CertificateInfo] = []
    for namespace, name in sorted(k3s_servers.tls_secret_names(snapshot.objects(INGRESSES))):
        try:
            secret = get_if_exists(api, _secret_path(namespace, name))
        except KubeRefused as error:
            return snapshot.with_unknown([INGRESS_CERTIFICATES], error.message)
        if secret is not None:  # an Ingress may refer to a Secret that does not exist yet
            certificates += k3s_servers.parse_tls_secret(secret)
    return replace(snapshot, certificates=(*snapshot.certificates, *certificates))


def with_secret_services(snapshot: AuditSnapshot, api: KubeApi) -> AuditSnapshot:
    """Return the snapshot with the PostgreSQL services that the Secrets of ingress backends refer to.

    Unreadable Secrets are skipped, so predictions then miss the dependency on the database.
    """
    services, by_secret = request_routing.postgres_services(snapshot), {}
    secret_names = request_routing.backend_secret_names(snapshot) if services else set()
    for namespace, name in sorted(secret_names):
        with suppress(KubeRefused):
            secret = get_if_exists(api, _secret_path(namespace, name))
            if secret is not None:
                by_secret[f"{namespace}/{name}"] = request_routing.services_in_secret(secret, services)
    return replace(snapshot, secret_services=by_secret)


def _secret_path(namespace: str, name: str) -> str:
    return f"/api/v1/namespaces/{quote(namespace, safe='')}/secrets/{quote(name, safe='')}"


def _with_replication_lag(snapshot: AuditSnapshot, api: KubeClient) -> AuditSnapshot:
    lags: list[ReplicationLag] = []
    problems = []
    for cluster in snapshot.objects("clusters.postgresql.cnpg.io"):
        database = cnpg.PostgresCluster(fields.namespace(cluster), fields.name(cluster))
        try:
            lags += _query_replication_lag(api, database)
        except DrkitError as error:
            problems.append(f"{database}: {error.message}")
    snapshot = replace(snapshot, replication=tuple(lags))
    return snapshot.with_unknown([REPLICATION], "; ".join(problems)) if problems else snapshot


def _query_replication_lag(api: KubeClient, cluster: cnpg.PostgresCluster) -> list[ReplicationLag]:
    primary = cnpg.current_primary(api, cluster)
    if isinstance(primary, str):
        raise SourceFailed(primary)
    session = PodClient(api, cluster.namespace, primary.pod, "postgres").connect()
    try:
        return [
            ReplicationLag(str(cluster), str(row[0]), float(row[1]), int(row[2])) for row in session.execute(_LAG_QUERY)
        ]
    finally:
        session.close()


def with_backups(
    snapshot: AuditSnapshot, config: Config, vaults: Mapping[str, Vault], verifier: Verifier
) -> AuditSnapshot:
    """Return the snapshot with the state of the backups added."""
    try:
        catalog = read_catalog(config.cluster.name, vaults, verifier)
        newest = _read_newest_descriptor(catalog, vaults, verifier)
    except NoRepository:
        catalog, newest = Catalog(), None
    except DrkitError as error:
        return snapshot.with_unknown([BACKUPS], error.message)
    # An unreadable vault must not be mistaken for an empty one.
    if catalog.problems:
        return snapshot.with_unknown([BACKUPS], "; ".join(problem.message for problem in catalog.problems))
    backup_state = summarize_backups(config, catalog, snapshot.taken, newest, _dsn_endpoints(config))
    return replace(snapshot, backups=backup_state)


def _read_newest_descriptor(catalog: Catalog, vaults: Mapping[str, Vault], verifier: Verifier) -> Descriptor | None:
    point = catalog.newest_cluster_point
    return None if point is None else open_descriptor(point, vaults, verifier)


def _dsn_endpoints(config: Config) -> Iterable[tuple[str, str, int]]:
    for database in config.databases:
        if isinstance(database, DsnDatabase):
            try:
                parameters = read_dsn(database, "databases").parameters
            except DrkitError:
                continue  # the backup reports unreadable secrets
            port = parameters.get("port", "")
            yield database.name, parameters.get("host", ""), int(port) if port.isdigit() else _POSTGRES_PORT


def vault_location(url: str) -> str:
    """Return a vault's provider if the host name reveals it, else the host, or ``here`` for a local directory."""
    host = urlsplit(url).hostname or "" if "://" in url else ""
    if not host:
        return "here"
    return "hetzner" if host.endswith(_HETZNER_DOMAINS) else host


def _source_age_limit(config: Config, kind: str) -> float:
    """Return the maximum backup age in seconds, based on the schedule as in ``drkit status``."""
    vault = config.vaults.get(find_kind(kind).traits.group)
    interval = recoverability.longest_interval(vault.schedule) if vault and vault.schedule else None
    return recoverability.max_age(interval, recoverability.UNSCHEDULED_SECONDS)


def summarize_backups(
    config: Config,
    catalog: Catalog,
    now: datetime,
    newest: Descriptor | None,
    connections: Iterable[tuple[str, str, int]] = (),
) -> BackupState:
    """Return the state of the backups in a catalog.

    Args:
        newest: the descriptor of the newest recovery point, if readable.
    """
    status = assess_recoverability(config, catalog, now, newest)
    verified = [point.verified.at for point in catalog.points if point.verified]
    return BackupState(
        sources=tuple(
            SourceBackup(
                source.source,
                None if source.age is None else float(source.age),
                _source_age_limit(config, source.kind),
                source.verified_at,
            )
            for source in status.sources
            if not source.removed  # a removed source cannot be backed up again
        ),
        complete=not catalog.points or not catalog.points[0].incomplete_in,
        verified=max(verified, default=None),
        escrow=len(config.escrow.recipients),
        places=tuple(sorted(vault_location(vault.url) for vault in config.vaults.values())),
        volumes=tuple(f"{volume.namespace}/{volume.claim}" for volume in status.volumes),
        connections=tuple(connections),
    )
