"""Windows of PostgreSQL. Pure; see ``drkit.posture.predict``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.values import SQL_WRITE
from drkit.drill.verdict import DETECTION, ENDPOINTS, PROMOTION, RECONNECTION, REPLICATION
from drkit.posture import windows
from drkit.posture.paths import (
    DRAINED,
    NODE_DOWN,
    NODE_ISOLATED,
    POD_DELETED,
    POOLER,
    RO,
    RW,
    Failure,
    Path,
    R,
    Target,
    perhaps,
    until_undone,
)
from drkit.posture.predict_web import coredns, looked_up
from drkit.posture.span import Span

if TYPE_CHECKING:
    from drkit.posture.settings import Database, Pooler, Settings

_SEEN = Span(0, 3)
_STAND_IN_SYNCHRONOUS = Span(3, 12)
"""Time until Patroni stops waiting for a replica: ``wal_sender_timeout`` of 5 s plus one loop."""
_PAIR = 2


def paths(settings: Settings, target: Target, failure: Failure) -> list[Path]:
    """Return the failure paths of SQL probes: pooler or service, server, and synchronous replication."""
    database = next((database for database in settings.databases if str(database) == target.database), None)
    if database is None:
        return []
    pooler = next(
        (pooler for pooler in settings.poolers if pooler.database == target.database and pooler.role == RW),
        None,
    )
    via_pooler = pooler if target.route == POOLER else None
    result: list[Path] = []
    if via_pooler is not None:
        result = [*_pooled(settings, via_pooler, failure), *looked_up(settings, failure)]
        result += _resolved(settings, database, via_pooler, failure)
    if target.route in {RW, POOLER}:
        result += _primary(settings, database, via_pooler, failure)
    else:
        result += _replicas(settings, database, target.route, failure)
    if target.kind == SQL_WRITE:
        result += _synchronous(settings, database, via_pooler, failure)
    return result


def _pooled(settings: Settings, pooler: Pooler, failure: Failure) -> list[Path]:
    """Model pooler pods that keep receiving requests until their endpoints are removed."""
    if failure.kind == POD_DELETED and failure.pod_of == f"{pooler.namespace}/{pooler.name}":
        share = 1 / max(1, len(pooler.nodes))
        return [Path(((ENDPOINTS, windows.REMOVAL if share < 1 else windows.START),), share)]
    affected = sum(node == failure.node for node in pooler.nodes)
    if not affected or failure.kind not in {NODE_DOWN, NODE_ISOLATED, DRAINED}:
        return []
    share = affected / len(pooler.nodes)
    if failure.kind == DRAINED:
        return [Path(((ENDPOINTS, windows.REMOVAL if share < 1 else windows.START),), share)]
    detection = windows.noticed(settings, failure.node)
    if share == 1 or detection is None:
        return [until_undone(failure.lasts, windows.START, share)]
    return [Path(((DETECTION, detection), (ENDPOINTS, windows.REMOVAL)), share)]


def _primary(settings: Settings, database: Database, pooler: Pooler | None, failure: Failure) -> list[Path]:
    affected = failure.pod_of == str(database) if failure.kind == POD_DELETED else failure.node == database.primary
    if not affected or not (failure.node or failure.pod_of):
        return []
    reconnection = reconnected(pooler)
    if failure.kind == POD_DELETED:
        promotion = windows.DELETED if database.instances > 1 else windows.START
        return [Path(((DETECTION, _SEEN), (PROMOTION, promotion), (RECONNECTION, reconnection)))]
    if failure.kind == DRAINED:
        promotion = windows.SWITCHOVER if database.instances > 1 else windows.START
        return [Path(((PROMOTION, promotion), (RECONNECTION, reconnection)))]
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED}:
        return []
    detection = windows.primary_lost(settings, database, failure.node)
    if detection is None or database.instances < _PAIR or set(database.nodes) == {failure.node}:
        return [until_undone(failure.lasts, windows.REBOOT + reconnection)]
    return [Path(((DETECTION, detection), (PROMOTION, windows.PROMOTION), (RECONNECTION, reconnection)))]


def _resolved(settings: Settings, database: Database, pooler: Pooler, failure: Failure) -> list[Path]:
    """Model PgBouncer resolving the new primary after a CoreDNS pod was lost with the old one.

    Retries from the same port reach the same dead endpoint until it is removed, because of conntrack. The failed lookup
    is then cached. PgBouncer also caches addresses, so there may be no lookup at all (pgbouncer.org/config.html:
    ``dns_nxdomain_ttl``, ``dns_max_ttl``).
    """
    resolvers = coredns(settings)
    if resolvers is None or failure.kind not in {NODE_DOWN, NODE_ISOLATED} or failure.node != database.primary:
        return []
    detection = windows.noticed(settings, failure.node)
    share = sum(node == failure.node for node in resolvers.nodes) / max(1, len(resolvers.nodes))
    if not share or detection is None:
        return []
    reconnection = Span(0, pooler.unresolved.value)
    return [perhaps(Path(((DETECTION, detection), (ENDPOINTS, windows.REMOVAL), (RECONNECTION, reconnection)), share))]


def reconnected(pooler: Pooler | None) -> Span:
    """Return the time from a promotion until clients write to the new primary.

    Clients of a service switch with their next connection. PgBouncer opens one server connection at a time: the pending
    attempt must fail, and a pause follows (pgbouncer.org/config.html: ``server_connect_timeout``,
    ``server_login_retry``).
    """
    if pooler is None:
        return windows.REMOVAL
    return windows.REMOVAL + Span(0, pooler.connect_timeout.value + pooler.login_retry.value)


def _replicas(settings: Settings, database: Database, route: str, failure: Failure) -> list[Path]:
    """Model the read services: ``ro`` selects only replicas, ``r`` also the primary."""
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED} or failure.node not in database.nodes:
        return []
    serving = [node for node in database.nodes if route == R or node != database.primary]
    if route == RO and failure.node == database.primary:
        # The promoted replica leaves the service. If it was the only replica, the service has no endpoints.
        return [] if len(serving) > 1 else [until_undone(failure.lasts, windows.REBOOT)]
    share = sum(node == failure.node for node in serving) / len(serving)
    detection = windows.noticed(settings, failure.node)
    if share == 1 or detection is None:
        return [until_undone(failure.lasts, windows.REBOOT, share)]
    return [Path(((DETECTION, detection), (ENDPOINTS, windows.REMOVAL)), share)]


def commits_wait(database: Database, lost: int) -> bool:
    """Return whether commits wait for one of ``lost`` dead instances, as long as Kubernetes counts these as ready."""
    standbys, replicas = database.standbys, database.instances - 1
    listed = replicas if standbys.listed is None else min(replicas, standbys.listed)
    dead = min(lost, listed)
    return bool(database.synchronous and dead) and listed - dead + standbys.external < standbys.number


def commits_block(database: Database, lost: int) -> bool:
    """Return whether commits wait until one of ``lost`` dead instances is back."""
    surviving = max(0, database.instances - 1 - lost) + database.standbys.external
    return database.synchronous == "required" and surviving < database.standbys.number


def _synchronous(settings: Settings, database: Database, pooler: Pooler | None, failure: Failure) -> list[Path]:
    """Return the time in which commits wait for a standby on the failed node.

    CloudNativePG lists every instance whose pod is ready as a standby, and a pod is ready until its node counts as
    lost. So a newly promoted primary waits for the dead one (pkg/postgres/replication/explicit.go).
    """
    if failure.kind == POD_DELETED and failure.pod_of == str(database) and commits_block(database, 1):
        return [Path(((PROMOTION, windows.DELETED), (REPLICATION, windows.START)))]
    count = database.nodes.count(failure.node)
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED, DRAINED} or count in {0, len(database.nodes)}:
        return []
    waits = failure.kind != DRAINED and commits_wait(database, count)
    detection = windows.noticed(settings, failure.node)
    if commits_block(database, count) or (waits and detection is None):
        return [until_undone(failure.lasts, windows.REBOOT)]
    if not waits or detection is None:
        return []
    if settings.operator is not None and settings.operator.stand_in:
        return [] if failure.node == database.primary else [Path(((REPLICATION, _STAND_IN_SYNCHRONOUS),))]
    # PgBouncer pauses after a login that failed for lack of slots.
    reconnection = windows.BACKLOG + Span(0, pooler.login_retry.value if pooler else 0)
    return [Path(((REPLICATION, detection + windows.STANDBY_REMOVED), (RECONNECTION, reconnection)))]
