"""Decide whether an event can explain a probe's failures: by the probe's path and by its errors. Pure."""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Final

from drkit.drill import record
from drkit.drill.judge.happened import workload_of
from drkit.drill.values import SQL_READ, SQL_WRITE
from drkit.drill.verdict import BALANCER, REPLICATION

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.drill.judge.sights import Sight
    from drkit.drill.request_path import RequestPath

SYNC_REP: Final = "IPC:SyncRep"
_NO_SLOTS: Final = re.compile(r"53300 |08P01 no more connections")
_SQLSTATE: Final = re.compile(r"([0-9][0-9A-Z]|XX|P0|F0|HV)[0-9A-Z]{3} ")
_SERVER_LOST: Final = ("08", "57P", "25006")
"""Connection exception, server stopping or starting, read-only transaction (PostgreSQL, appendix "Error Codes")."""
_REFUSED: Final = re.compile(r"certificate: |08P01 .*(config error|authentication failed)|(?!404|408)[234]\d\d\b")
"""Errors of a server that was reached. An ingress may answer 404 for a Service without endpoints."""


def on_path(sight: Sight, path: RequestPath) -> bool:
    """Return whether an event concerns a component that the probe's requests depend on."""
    subject = sight.event.who
    match sight.what:
        case record.TARGET_UNHEALTHY:
            return subject.rpartition(":")[2] in path.ports
        case record.ENDPOINT_REMOVED:
            return subject in path.services
        case record.NEW_PRIMARY | record.FAILING_OVER | record.WAIT_ENDED:
            return subject in path.databases
        case record.NODE_NOT_READY | record.NODE_TAINTED:
            return True
    workload = workload_of(sight.event).split("/")
    return f"{workload[0]}/{workload[-1]}" in (path.lost if sight.what == record.POD_READY else path.workloads)


def supports(errors: Sequence[str], cause: str) -> bool:
    """Return whether a cause can produce at least half of these errors."""
    return 2 * sum(_can_produce(cause, error) for error in errors) >= len(errors)


def _can_produce(cause: str, error: str) -> bool:
    if _NO_SLOTS.match(error):
        return cause == REPLICATION
    if _REFUSED.match(error):
        return False
    if _SQLSTATE.match(error):
        return error.startswith(_SERVER_LOST)
    # Status 500 comes from an application, so the load balancer chose a target that works.
    return not (cause == BALANCER and error == "500")


def holds_up(wait: Sight, kind: str, path: RequestPath, errors: Iterable[str]) -> bool:
    """Return whether the sessions that waited are the probe's own, or took the connections that it needs."""
    if any(_NO_SLOTS.match(error) for error in errors):
        return True
    clients = record.PROBES if kind in {SQL_READ, SQL_WRITE} else record.APPLICATIONS
    # A read commits nothing. It waits only if the writes have filled its pool.
    return wait.event.more.get("clients") == clients and (kind != SQL_READ or path.pooled)


def began(wait: Sight) -> float:
    """Return when a wait began, in seconds since the start of the record."""
    try:
        seconds = float(str(wait.event.more.get("seconds")))
    except ValueError:
        return wait.at
    return round(wait.at - seconds, 6) if 0 <= seconds < math.inf else wait.at


def waits_on_primaries(seen: Iterable[Sight]) -> list[Sight]:
    """Return the waits, without those on a replaced primary: new requests did not reach that server."""
    primaries: dict[str, object] = {}
    waits = []
    for timed in seen:
        cluster, details = timed.event.who, timed.event.more
        if timed.what == record.NEW_PRIMARY:
            primaries[cluster] = details.get("to")
        elif timed.what == record.WAIT_ENDED and primaries.get(cluster, details.get("instance")) == details.get("instance"):
            waits.append(timed)
    return waits
