"""The records and verdicts of past drills on this machine.

Each run has ``drills/<run>.jsonl`` and ``drills/<run>.verdict.json`` in the state directory. A run's name starts with
its UTC time, as in ``20261122T024500Z-worker-down``.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit import process, state
from drkit.cluster import fields
from drkit.drill.verdict import INVALID
from drkit.errors import ClusterBusy
from drkit.state import state_dir

if TYPE_CHECKING:
    from datetime import datetime
    from pathlib import Path

    from drkit.clock import Clock

RECORD, VERDICT = ".jsonl", ".verdict.json"
_RUN = re.compile(r"\d{8}T\d{6}Z-[a-z0-9-]{1,63}")
_LARGEST_BYTES = 64 * 1024 * 1024
_MOST_SECONDS = 60.0
"""Also the number of drills that can start at once, since each holds the lock for up to a second."""
KEPT = 30
"""Records and HTML reports to keep per scenario. Each run takes a megabyte or more."""


@dataclass(frozen=True)
class Past:
    """A summary of a stored verdict. ``started`` is RFC 3339 in UTC."""

    run: str
    cluster: str
    started: str
    outcome: str
    proves: bool


def directory() -> Path:
    """Return the directory for records and verdicts, creating it if necessary."""
    path = state_dir() / "drills"
    path.mkdir(mode=0o700, exist_ok=True)
    return path


def run_name(scenario: str, begun: datetime) -> str:
    """Return the name of a run. ``started`` must be in UTC."""
    return f"{begun:%Y%m%dT%H%M%SZ}-{scenario}"


def new_run(scenario: str, clock: Clock) -> str:
    """Return a run name that is unique on this machine, and prune the scenario's old records.

    Drills of two clusters that start in the same second would share their record and revert notes, so each drill holds
    a lock until its second is over.
    """

    def busy_error(who: str) -> ClusterBusy:
        return ClusterBusy(f"too many drills are starting at once on this machine: {who}", "start them one at a time")

    with state.exclusive("drill-begins", f"drill {scenario}", _MOST_SECONDS, busy_error, lambda _: None):
        _make_room(scenario)
        now = clock.now()
        process.pause(1.0 - now.microsecond / 1e6)
        return run_name(scenario, now)


def _make_room(scenario: str) -> None:
    """Remove old records and HTML reports. Verdicts are kept for the trend."""
    records = (path for path in directory().glob(f"*{RECORD}") if _RUN.fullmatch(path.stem))
    matching = sorted(path for path in records if path.stem.partition("-")[2] == scenario)
    for old in matching[: 1 - KEPT]:
        old.with_suffix(".html").unlink(missing_ok=True)
        old.unlink(missing_ok=True)


def record_path(run: str) -> Path:
    """Return the path of a run's record."""
    return directory() / f"{run}{RECORD}"


def newest_record() -> Path | None:
    """Return the path of the newest record, if any."""
    return max((path for path in directory().glob(f"*{RECORD}") if _RUN.fullmatch(path.stem)), default=None)


def newest(cluster: str | None = None, *, proving: bool = False) -> dict[str, Past]:
    """Return the newest run of each scenario, skipping unreadable verdicts.

    Args:
        cluster: consider only this cluster's drills.
        valid_only: skip invalid runs, so that they do not hide older valid ones.
    """
    by_scenario: dict[str, Past] = {}
    for path in sorted(directory().glob(f"*{VERDICT}"), reverse=True):
        run = path.name.removesuffix(VERDICT)
        scenario = run.partition("-")[2]
        past = _read(run, path) if _RUN.fullmatch(run) and scenario not in by_scenario else None
        if past and cluster in {None, past.cluster} and (past.proves or not proving):
            by_scenario[scenario] = past
    return by_scenario


def proving_verdicts(cluster: str) -> list[Any]:
    """Return the newest valid verdict of each scenario as a JSON document."""
    return [_document(directory() / f"{past.run}{VERDICT}") for past in newest(cluster, proving=True).values()]


def _document(path: Path) -> Any:
    try:
        return json.loads(path.read_text(encoding="utf-8")) if path.stat().st_size <= _LARGEST_BYTES else None
    except (OSError, ValueError, RecursionError):
        return None


def _read(run: str, path: Path) -> Past | None:
    document = _document(path)
    outcome, cluster = fields.text(document, "outcome"), fields.text(document, "cluster")
    if not outcome:
        return None
    is_valid = outcome != INVALID and fields.at(document, "unsound") is not True
    return Past(run, cluster, fields.text(document, "started"), outcome, is_valid)
