"""Surviving a PostgreSQL failover during a restore: detect it, find the new primary, and retry the step."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, TypeVar

from drkit import process
from drkit.errors import PreflightFailed, RestoreFailed
from drkit.postgres.quoting import literal
from drkit.restore.target import found, one

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.postgres.destination import Destination, Server
    from drkit.postgres.session import Session

_ATTEMPTS = 4
_PAUSE_SECONDS = 2.0
_REPLICATED_SECONDS = 60.0
_LOOK_SECONDS = 0.2
_Result = TypeVar("_Result")


def steadily(at: Destination, step: Callable[[Server, int], _Result]) -> _Result:
    """Call ``step(server, attempt)`` on the current server, and again after each failover.

    When the attempts run out, the error is marked as transient: a node may need more time to boot.
    """
    attempt = 1
    while True:
        server = found(at)
        try:
            return step(server, attempt)
        except (RestoreFailed, PreflightFailed) as error:
            if not server.left(error):
                raise
            error.passes = True
            if attempt == _ATTEMPTS:
                raise
        process.pause(_PAUSE_SECONDS * attempt)
        attempt += 1


def replicated(session: Session) -> None:
    """Wait until the replicas have flushed the current WAL, so that a completed step survives a failover.

    The wait is bounded. Replicas that are not streaming yet are ignored, because they cannot be promoted.
    """
    position = literal(str(one(session, "select pg_catalog.pg_current_wal_lsn()::text")[0]))
    query = "select count(*) from pg_catalog.pg_stat_replication where state = 'streaming' and flush_lsn < "
    deadline = time.monotonic() + _REPLICATED_SECONDS
    while one(session, query + position)[0] and time.monotonic() < deadline:
        process.pause(_LOOK_SECONDS)
