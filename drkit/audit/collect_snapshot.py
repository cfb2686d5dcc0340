"""Collection of a snapshot from a live cluster, its provider and its vaults.

A part that cannot be collected is marked as unknown, with the reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import datetime
from typing import Any, Final
from urllib.parse import urlsplit

from drkit.audit import k3s_servers
from drkit.audit.k3s_servers import with_servers
from drkit.audit.snapshot import (
    BACKUPS,
    BALANCER,
    INGRESS_CERTIFICATES,
    PATCHES,
    PROVIDER,
    REPLICATION,
    AuditSnapshot,
    ReplicationLag,
)
from drkit.cluster import addons, cnpg
from drkit.cluster.declared_patches import FORBIDDEN, check_patches
from drkit.cluster.kube import connect, fields
from drkit.cluster.kube.api import KubeClient
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.sql.connection import parse_dsn
from drkit.cluster.sql.pod_client import PodClient
from drkit.cluster.views.cluster import ALL_VIEWS
from drkit.cluster.views.data import SecretView
from drkit.cluster.views.network import SliceView
from drkit.common.errors import ConfigurationError, DrkitError, KubeRefused, NoRepository, SourceFailed
from drkit.common.values import Ref
from drkit.config import secrets
from drkit.config.copy_section import is_at_hetzner
from drkit.config.model import Config
from drkit.config.sections import DsnDatabase
from drkit.providers.hetzner.project import (
    cloud_endpoint,
    read_project,
    resource_addresses,
    select_cluster_resources,
    target_matches,
)
from drkit.providers.power_control import BalancerCheck
from drkit.sources.kinds import saved_images
from drkit.vault.points.catalog import Catalog, open_descriptor, read_catalog
from drkit.vault.site import Site
from drkit.verify.recoverability import assess_recoverability

_POSTGRES_PORT: Final = 5432
_LAG_QUERY: Final = """select application_name, coalesce(extract(epoch from replay_lag), 0)::float8 as seconds,
 coalesce(pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_current_wal_lsn(), replay_lsn), 0)::int8 as size
 from pg_catalog.pg_stat_replication where state <> 'startup' order by 1"""

_CHECK_DEFAULTS: Final = {"interval": 15.0, "timeout": 10.0, "retries": 3.0}
"""Hetzner's health check defaults, in both the console and the API."""


def collect_snapshot(site: Site, now: datetime) -> AuditSnapshot:
    """Return a snapshot of the live cluster.

    Raises:
        ConfigurationError: no access to the Kubernetes API is configured.
        SourceFailed: the API is unreachable or refuses a list request.
    """
    config = site.config
    api = connect.connect_cluster(config.cluster)
    if api is None:
        raise ConfigurationError("cannot audit the cluster: cluster.kubeconfig is not set", "set it in drkit.yaml")
    snapshot = AuditSnapshot(taken=now, images=config.images)
    snapshot = snapshot.read(api, [kind for kind in ALL_VIEWS if kind is not SliceView])
    if config.failover and config.failover.nodes:
        snapshot = replace(snapshot, heartbeat=config.failover.nodes.heartbeat)
    snapshot = _with_provider(snapshot, config)
    snapshot = with_servers(snapshot, config.cluster)
    snapshot = _with_ingress_certificates(snapshot, api)
    snapshot = _with_replication_lag(snapshot, api)
    snapshot = with_patches(snapshot, api, config)
    return _with_backups(snapshot, site)


def with_patches(snapshot: AuditSnapshot, api: HttpApi, config: Config) -> AuditSnapshot:
    """Return the snapshot with the state of each declared patch added."""
    try:
        results = (
            (*check_patches(api, config.all_patches), *addons.check_addons(config, api)) if config.all_patches else ()
        )
    except DrkitError as error:
        return snapshot.with_unknown([PATCHES], error.message)
    if any(result.state == FORBIDDEN for result in results):
        return snapshot.with_unknown([PATCHES], "this account needs the verb patch to check patches with a dry run")
    return replace(snapshot, patches=results)


def _with_provider(snapshot: AuditSnapshot, config: Config) -> AuditSnapshot:
    """Return the snapshot with the cluster's Hetzner resources added."""
    token = config.cluster.token
    key = "cluster.token"
    if token is None:
        token = config.drills.token
        key = "drills.token"
    if token is None:
        return snapshot.with_unknown([PROVIDER, BALANCER], "the provider was not queried: cluster.token is not set")
    try:
        project = read_project(secrets.fetch(token, key), cloud_endpoint())
    except SourceFailed as error:
        return snapshot.with_unknown([PROVIDER, BALANCER], error.message)
    names = {node.name for node in snapshot.nodes}
    addresses = {ip for node in snapshot.nodes for ip in node.ips}
    snapshot = replace(snapshot, hetzner=select_cluster_resources(project, names, addresses))
    return replace(snapshot, balancer_checks=tuple(read_balancer_checks(snapshot)))


def read_balancer_checks(snapshot: AuditSnapshot) -> Iterator[BalancerCheck]:
    """Yield the health check of each port of the snapshot's Hetzner load balancers."""
    for balancer in snapshot.hetzner_resources("load_balancers"):
        targets = [node for target in fields.items(balancer, "targets") for node in _target_nodes(snapshot, target)]
        for service in fields.items(balancer, "services"):
            port = fields.integer(service, "listen_port")
            yield BalancerCheck(
                balancer=fields.text(balancer, "name"),
                port=port,
                destination=fields.integer(service, "destination_port") or port,
                targets=tuple(dict.fromkeys(targets)),
                interval=_check_setting(service, "interval"),
                timeout=_check_setting(service, "timeout"),
                retries=_check_setting(service, "retries"),
                proxy=fields.at(service, "proxyprotocol") is True,
            )


def _check_setting(service: Any, key: str) -> float:
    value = fields.number(service, "health_check", key)
    return _CHECK_DEFAULTS[key] if value is None else value


def _target_nodes(snapshot: AuditSnapshot, target: Any) -> Iterator[str]:
    """Yield the nodes of a target, matched by name and then by address, or else the target's own name or address."""
    servers = [server for server in snapshot.hetzner_resources("servers") if target_matches(target, server)]
    if not servers and fields.text(target, "type") == "ip":
        yield fields.text(target, "ip", "ip")
    for server in servers:
        name = fields.text(server, "name")
        by_address = (node.name for node in snapshot.nodes if node.all_addresses & resource_addresses(server))
        yield name if snapshot.node(name) else next(by_address, name)


def _with_ingress_certificates(snapshot: AuditSnapshot, api: KubeClient) -> AuditSnapshot:
    certificates = list(snapshot.certificates)
    for ref in sorted({secret for ingress in snapshot.ingresses for secret in ingress.tls_secrets}):
        try:
            if secret := SecretView.read(api, ref):  # it may not exist yet
                certificates += k3s_servers.parse_tls_secret(secret)
        except KubeRefused as error:
            return snapshot.with_unknown([INGRESS_CERTIFICATES], error.message)
    return replace(snapshot, certificates=tuple(certificates))


def _with_replication_lag(snapshot: AuditSnapshot, api: KubeClient) -> AuditSnapshot:
    lags: list[ReplicationLag] = []
    problems = []
    for cluster in snapshot.postgres:
        try:
            lags += _query_replication_lag(api, cluster.ref)
        except DrkitError as error:
            problems.append(f"{cluster.ref}: {error.message}")
    snapshot = replace(snapshot, replication=tuple(lags))
    return snapshot.with_unknown([REPLICATION], "; ".join(problems)) if problems else snapshot


def _query_replication_lag(api: KubeClient, cluster: Ref) -> list[ReplicationLag]:
    primary = cnpg.current_primary(api, cluster)
    if isinstance(primary, str):
        raise SourceFailed(primary)
    session = PodClient(api, cluster.namespace, primary.pod, "postgres").connect()
    try:
        return [ReplicationLag(cluster, str(row[0]), float(row[1]), int(row[2])) for row in session.execute(_LAG_QUERY)]
    finally:
        session.close()


def _with_backups(snapshot: AuditSnapshot, site: Site) -> AuditSnapshot:
    config = site.config
    urls = [vault.url for vault in config.vaults.values()] + [copy.url for copy in config.copies.values()]
    locations = tuple(map(_vault_location, urls))
    snapshot = replace(snapshot, vault_locations=locations, connections=tuple(_dsn_endpoints(config)))
    try:
        catalog = read_catalog(config.cluster.name, site.vaults, site.verifier)
    except NoRepository:
        catalog = Catalog()
    except DrkitError as error:
        return snapshot.with_unknown([BACKUPS], error.message)
    # An unreadable vault must not be mistaken for an empty one.
    if catalog.problems:
        return snapshot.with_unknown([BACKUPS], "; ".join(problem.message for problem in catalog.problems))
    status = assess_recoverability(config, catalog, snapshot.taken, None)
    points = {source.source: source.point for source in status.sources if not source.removed}
    snapshot = replace(snapshot, sources=tuple(points))
    if not (point := points.get("images")):
        return snapshot
    try:
        descriptor = open_descriptor(catalog.find(point), site.vaults, site.verifier)
    except DrkitError as error:
        return snapshot.with_unknown([BACKUPS], error.message)
    return replace(snapshot, saved_images=saved_images(entry for entry in descriptor.sources if entry.ok))


def _dsn_endpoints(config: Config) -> Iterable[tuple[str, str, int]]:
    for database in config.databases:
        if isinstance(database, DsnDatabase):
            setting = f"databases.{database.name}.dsn"
            try:
                parameters = parse_dsn(secrets.fetch(database.dsn, setting), setting).parameters
            except DrkitError:
                continue  # the backup reports unreadable secrets
            port = parameters.get("port", "")
            yield database.name, parameters.get("host", ""), int(port) if port.isdigit() else _POSTGRES_PORT


def _vault_location(url: str) -> str:
    """Return a vault's provider if the host name reveals it, else the host, or ``here`` for a local directory."""
    host = urlsplit(url).hostname or "" if "://" in url else ""
    if not host:
        return "here"
    return "hetzner" if is_at_hetzner(url) else host
