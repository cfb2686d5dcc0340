"""Records of rehearsals, for the code that reads their history."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

from drkit.restore.engine.rehearsal_record import Aspect, Check, ClusterShape, RehearsalRecord, group_checks

SHAPE = ClusterShape(k3s_versions=("v1.34.4+k3s1",), applications=("shop", "wiki"))
WORKING_SHOP = Check(application="shop", aspect=Aspect.WORKLOADS, subject="Deployment/web")
BROKEN_WIKI = WORKING_SHOP.replace(application="wiki", problem="ImagePullBackOff")
ISOLATED_WIKI = BROKEN_WIKI.replace(needs=("login.example.org:443",))

LEDGER_OF_AN_OLD_JOB = '{"first_run": "2026-01-01T00:00:00Z"}'
"""With this, the job no longer leaves the first rehearsal to the user."""


def rehearsed(started: datetime, *checks: Check, **changes: Any) -> RehearsalRecord:
    """Return a rehearsal of ten minutes in which the shop works, and which has these further checks."""
    record = RehearsalRecord(
        cluster="docfast",
        target="new-cluster",
        started=started,
        ended=started + timedelta(minutes=10),
        shape=SHAPE,
        rto_seconds=420,
        applications=group_checks([WORKING_SHOP, *checks]),
    )
    return record.replace(**changes)
