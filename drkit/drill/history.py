"""The records and reports of past drills on this machine.

Each run has its record ``drills/<run>.jsonl`` in the state directory, and next to it the verdict as JSON, HTML and
JUnit XML. A run's name starts with its UTC time, as in ``20261122T024500Z-worker-down``.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.cluster.kube import fields
from drkit.common import process, state
from drkit.common.errors import ClusterBusy
from drkit.common.state import state_dir
from drkit.drill.verdict import INVALID

if TYPE_CHECKING:
    from datetime import datetime
    from pathlib import Path

    from drkit.common.clock import Clock


RECORD_SUFFIX, VERDICT_SUFFIX = ".jsonl", ".verdict.json"
_RUN_NAME = re.compile(r"\d{8}T\d{6}Z-[a-z0-9-]{1,63}")
_MAX_VERDICT_BYTES = 64 * 1024 * 1024
_LOCK_TIMEOUT = 60.0
"""Also the number of drills that can start at once, since each holds the lock for up to a second."""
RETAINED_RUNS = 30
"""Records and HTML reports to keep per scenario. Each run takes a megabyte or more."""


@dataclass(frozen=True)
class PastRun:
    """A summary of a stored verdict. ``started`` is RFC 3339 in UTC."""

    run: str
    cluster: str
    started: str
    outcome: str
    is_valid: bool


def drills_dir() -> Path:
    """Return the directory for records and verdicts, creating it if necessary."""
    path = state_dir() / "drills"
    path.mkdir(mode=0o700, exist_ok=True)
    return path


def run_name(scenario: str, started: datetime) -> str:
    """Return the name of a run. ``started`` must be in UTC."""
    return f"{started:%Y%m%dT%H%M%SZ}-{scenario}"


def reserve_run_name(scenario: str, clock: Clock) -> str:
    """Return a run name that is unique on this machine, and prune the scenario's old records.

    Drills of two clusters that start in the same second would share their record and revert notes, so each drill holds
    a lock until its second is over.
    """

    def busy_error(holder: str) -> ClusterBusy:
        return ClusterBusy(
            f"too many drills are starting at once on this machine: {holder}", "start them one at a time"
        )

    with state.exclusive_lock("drill-start", f"drill {scenario}", _LOCK_TIMEOUT, busy_error, lambda _: None):
        _prune_records(scenario)
        now = clock.now()
        process.pause(1.0 - now.microsecond / 1e6)
        return run_name(scenario, now)


def _prune_records(scenario: str) -> None:
    """Remove old records and HTML reports. Verdicts are kept for the trend."""
    matching = [path for path in _list_records() if path.stem.partition("-")[2] == scenario]
    for old in matching[: 1 - RETAINED_RUNS]:
        old.with_suffix(".html").unlink(missing_ok=True)
        old.unlink(missing_ok=True)


def record_path(run: str) -> Path:
    """Return the path of a run's record."""
    return drills_dir() / f"{run}{RECORD_SUFFIX}"


def newest_record() -> Path | None:
    """Return the path of the newest record, if any."""
    return max(_list_records(), default=None)


def _list_records() -> list[Path]:
    return sorted(path for path in drills_dir().glob(f"*{RECORD_SUFFIX}") if _RUN_NAME.fullmatch(path.stem))


def newest_runs(cluster: str | None = None, *, valid_only: bool = False) -> dict[str, PastRun]:
    """Return the newest run of each scenario, skipping unreadable verdicts.

    Args:
        cluster: consider only this cluster's drills.
        valid_only: skip invalid runs, so that they do not hide older valid ones.
    """
    by_scenario: dict[str, PastRun] = {}
    for path in sorted(drills_dir().glob(f"*{VERDICT_SUFFIX}"), reverse=True):
        run = path.name.removesuffix(VERDICT_SUFFIX)
        scenario = run.partition("-")[2]
        past = _read_run(run, path) if _RUN_NAME.fullmatch(run) and scenario not in by_scenario else None
        if past and cluster in {None, past.cluster} and (past.is_valid or not valid_only):
            by_scenario[scenario] = past
    return by_scenario


def valid_verdicts(cluster: str) -> list[Any]:
    """Return the newest valid verdict of each scenario as a JSON document."""
    return [
        _read_json(drills_dir() / f"{past.run}{VERDICT_SUFFIX}")
        for past in newest_runs(cluster, valid_only=True).values()
    ]


def _read_json(path: Path) -> Any:
    try:
        return json.loads(path.read_text(encoding="utf-8")) if path.stat().st_size <= _MAX_VERDICT_BYTES else None
    except (OSError, ValueError, RecursionError):
        return None


def _read_run(run: str, path: Path) -> PastRun | None:
    document = _read_json(path)
    outcome, cluster = fields.text(document, "outcome"), fields.text(document, "cluster")
    if not outcome:
        return None
    is_valid = outcome != INVALID and fields.at(document, "inconclusive") is not True
    return PastRun(run, cluster, fields.text(document, "started"), outcome, is_valid)
