"""The records and reports of past drills on this machine.

Each run has its record ``drills/<run>.jsonl`` in the state directory, and next to it the verdict as JSON and HTML.
A run's name starts with its UTC time, as in ``20261122T024500Z-worker-down``.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from drkit.common import process, state
from drkit.common.clock import Clock
from drkit.common.errors import ClusterBusy
from drkit.common.redaction import mask
from drkit.common.state import state_dir
from drkit.common.text_format import printable_json
from drkit.drill import record
from drkit.drill.report import verdict_page
from drkit.drill.report.verdict_text import SuiteResult
from drkit.drill.verdict import EXIT_CODES, Verdict

RECORD_SUFFIX, VERDICT_SUFFIX = ".jsonl", ".verdict.json"
_RUN_NAME = re.compile(r"\d{8}T\d{6}Z-[a-z0-9-]{1,63}")
_LOCK_TIMEOUT = 60.0
"""Also the number of drills that can start at once, since each holds the lock for up to a second."""
RETAINED_RUNS = 30
"""Records and HTML reports to keep per scenario. Each run takes a megabyte or more."""


_VERDICT_ADAPTER = TypeAdapter(Verdict)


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


def newest_verdicts(cluster: str | None = None) -> dict[str, Verdict]:
    """Return the newest readable verdict of each scenario, of all clusters or only of ``cluster``."""
    by_scenario: dict[str, Verdict] = {}
    for path in sorted(drills_dir().glob(f"*{VERDICT_SUFFIX}"), reverse=True):
        run = path.name.removesuffix(VERDICT_SUFFIX)
        scenario = run.partition("-")[2]
        if _RUN_NAME.fullmatch(run) and scenario not in by_scenario:
            with suppress(OSError, ValueError):
                verdict = read_verdict(path)
                if verdict.scenario == scenario and cluster in {None, verdict.cluster}:
                    by_scenario[scenario] = verdict
    return dict(sorted(by_scenario.items()))


@dataclass(frozen=True)
class DrillFiles:
    """The paths of a drill's record and reports."""

    record: Path
    verdict: Path
    page: Path

    def as_json(self) -> dict[str, str]:
        return {name: str(path) for name, path in vars(self).items()}


def report_paths(path: Path) -> DrillFiles:
    """Return the report paths for the record at ``path``."""
    name = path.name.removesuffix(RECORD_SUFFIX)
    return DrillFiles(path, *(path.with_name(f"{name}{suffix}") for suffix in (VERDICT_SUFFIX, ".html")))


def write_reports(path: Path, verdict: Verdict) -> DrillFiles:
    """Write each report for the record at ``path`` atomically, and return the paths.

    Raises:
        OSError: the record cannot be read or a report cannot be written.
    """
    files = report_paths(path)
    _write_redacted(files.verdict, printable_json(verdict.as_json()) + "\n")
    _write_redacted(files.page, verdict_page.render_verdict_page(verdict, list(record.read_record(path))))
    return files


def verdict_json(verdict: Verdict, files: DrillFiles) -> dict[str, Any]:
    """Return the ``--json`` output: the verdict and the report paths."""
    return {**verdict.as_json(), "files": files.as_json()}


def write_suite(directory: Path, name: str, suite: SuiteResult) -> Path:
    """Write a suite's result as JSON and return its path."""
    path = directory / f"{name}.suite.json"
    _write_redacted(path, printable_json(suite.as_json()) + "\n")
    return path


def _write_redacted(path: Path, text: str) -> None:
    state.write_durably(path, mask(text))


def read_verdict(path: Path) -> Verdict:
    """Read a verdict written by ``write_reports``.

    Raises:
        ValueError: the file contains no valid verdict.
        OSError: the file cannot be read.
    """
    try:
        verdict = _VERDICT_ADAPTER.validate_json(path.read_bytes())
    except ValidationError as error:
        first = error.errors()[0]
        location = ".".join(map(str, first["loc"]))
        raise ValueError(f"{path.name} has no verdict: {location}: {first['msg']}") from error
    if verdict.outcome not in EXIT_CODES:
        raise ValueError(f"{path.name} has no verdict: outcome {verdict.outcome!r}")
    return verdict


def read_verdicts(directory: Path) -> tuple[list[Verdict], list[str]]:
    """Return all verdicts in a directory, and an error message for each unreadable one."""
    verdicts: list[Verdict] = []
    errors: list[str] = []
    for path in sorted(directory.glob(f"*{VERDICT_SUFFIX}")):
        try:
            verdicts.append(read_verdict(path))
        except (ValueError, OSError) as error:
            errors.append(str(error))
    return verdicts, errors
