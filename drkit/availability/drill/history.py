"""The records and reports of past drills on this machine.

Each run has its record ``drills/<run>.jsonl`` in the state directory, and next to it the verdict as JSON and HTML.
The record has all observations, and the verdict is computed from it. Old records are pruned, but verdicts are kept.
A run's name starts with its UTC time, as in ``20261122T024500Z-worker-down``, so names sort by age.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from pydantic import ValidationError

from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import RecordEntry, read_record
from drkit.availability.drill.report.suite import SuiteResult
from drkit.availability.drill.report.trend import Trend, build_trend
from drkit.availability.drill.report.verdict_page import render_verdict_page
from drkit.availability.drill.verdict import OUTCOMES, DrillFiles, Verdict
from drkit.common import process, state
from drkit.common.clock import Clock
from drkit.common.errors import ClusterBusy, UsageError
from drkit.common.redaction import mask
from drkit.common.state import state_dir
from drkit.common.state_files import StateFile

_log = logging.getLogger(__name__)

RECORD_SUFFIX = ".jsonl"
VERDICT_SUFFIX = ".verdict.json"
SUITE_SUFFIX = ".suite.json"

RETAINED_RUNS = 30
"""Records and HTML reports to keep per scenario. Each run takes a megabyte or more."""

_RUN_NAME = re.compile(r"\d{8}T\d{6}Z-[a-z0-9-]{1,63}")
_RECORD_HINT = "pass the JSON Lines file whose path `drkit drill run` printed, with the same version of drkit"
_LOCK_WAIT_SECONDS = 60.0
"""Also the number of drills that can start at once, since each holds the lock for up to a second."""


class StoredVerdicts(NamedTuple):
    """The verdicts in a directory, oldest first, and a message for each verdict file that cannot be read."""

    verdicts: list[Verdict]
    unreadable: list[str]


def drills_dir() -> Path:
    """Return the directory for records and verdicts, creating it if necessary."""
    path = state_dir() / "drills"
    path.mkdir(mode=0o700, exist_ok=True)
    return path


def run_name(scenario: str, started: datetime) -> str:
    """Return the name of a run. ``started`` must be in UTC."""
    return f"{started:%Y%m%dT%H%M%SZ}-{scenario}"


def scenario_of(run: str) -> str:
    """Return the second part of a run's name, which is ``TIME-SCENARIO``."""
    _, _, scenario = run.partition("-")
    return scenario


def reserve_run_name(scenario: str, clock: Clock) -> str:
    """Return a run name that is unique on this machine, and prune the scenario's old records.

    A name has the time only to the second, and does not include the cluster. Drills of two clusters that start in the
    same second would thus share their files, so each drill holds a lock and sleeps until its second is over.

    Raises:
        ClusterBusy: the lock did not become free in time.
    """

    def busy_error(holder: str) -> ClusterBusy:
        return ClusterBusy(
            f"too many drills are starting at once on this machine: {holder}", "start them one at a time"
        )

    with state.exclusive_lock(
        "drill-start",
        activity=f"drill {scenario}",
        wait=_LOCK_WAIT_SECONDS,
        make_error=busy_error,
    ):
        _prune_records(scenario)

        now = clock.now()
        rest_of_second = 1.0 - now.microsecond / 1e6
        process.pause(rest_of_second)
        return run_name(scenario, now)


def _prune_records(scenario: str) -> None:
    """Remove old records and HTML reports. Verdicts are kept for the trend."""
    records = [path for path in _list_records() if scenario_of(path.stem) == scenario]
    retained = RETAINED_RUNS - 1  # the run that is starting adds one

    for record in records[:-retained]:
        _log.info("removing the record of %s: a scenario keeps its newest %d", record.stem, RETAINED_RUNS)
        record.with_suffix(".html").unlink(missing_ok=True)
        record.unlink(missing_ok=True)


def record_path(run: str) -> Path:
    """Return where a run's record belongs. The file may have been pruned, or may not exist yet."""
    return drills_dir() / f"{run}{RECORD_SUFFIX}"


def newest_record() -> Path | None:
    """Return the path of the newest record, if any."""
    return max(_list_records(), default=None)


def _list_records() -> list[Path]:
    return sorted(path for path in drills_dir().glob(f"*{RECORD_SUFFIX}") if _RUN_NAME.fullmatch(path.stem))


def list_runs() -> list[str]:
    """Return the names of the runs that have a verdict, newest first."""
    runs = (path.name.removesuffix(VERDICT_SUFFIX) for path in drills_dir().glob(f"*{VERDICT_SUFFIX}"))
    return sorted(filter(_RUN_NAME.fullmatch, runs), reverse=True)


def newest_verdicts(cluster: str | None = None) -> dict[str, Verdict]:
    """Return the newest readable verdict by scenario name, of all clusters or only of ``cluster``.

    A scenario can run on several PostgreSQL clusters in turn, which is one *round*. The worst verdict of the last round
    then stands for the scenario. Going back in time, that round ends where a PostgreSQL cluster appears again.
    After runs on the PostgreSQL clusters A, B, A and B, for example, the last two are the round.
    """
    last_rounds: dict[str, dict[str, Verdict]] = {}
    completed_scenarios: set[str] = set()

    for run in list_runs():
        scenario = scenario_of(run)
        if scenario in completed_scenarios:
            continue

        verdict = read_verdict(run)
        if verdict is None or verdict.scenario != scenario:
            continue
        if cluster is not None and verdict.cluster != cluster:
            continue

        by_database = last_rounds.setdefault(scenario, {})
        if verdict.database in by_database:
            completed_scenarios.add(scenario)
        else:
            by_database[verdict.database] = verdict

    return {scenario: _worst(by_database.values()) for scenario, by_database in sorted(last_rounds.items())}


def _worst(verdicts: Iterable[Verdict]) -> Verdict:
    return max(verdicts, key=lambda verdict: OUTCOMES.index(verdict.outcome))


def read_verdict(run: str) -> Verdict | None:
    """Return the verdict of a run that ``list_runs`` names, or None if it is unreadable."""
    return verdict_file(drills_dir() / f"{run}{VERDICT_SUFFIX}").read()


def read_verdicts(directory: Path) -> StoredVerdicts:
    """Read the verdicts of all clusters and scenarios in a directory."""
    verdicts: list[Verdict] = []
    unreadable: list[str] = []

    for path in sorted(directory.glob(f"*{VERDICT_SUFFIX}")):
        verdict = verdict_file(path).read()
        if verdict is None:
            unreadable.append(f"{path.name} has no verdict")
        else:
            verdicts.append(verdict)

    return StoredVerdicts(verdicts, unreadable)


def verdict_file(path: Path) -> StateFile[Verdict | None]:
    """Return a stored verdict, which reads as None if the file is missing or has another format."""
    return StateFile(path, Verdict, default=None)


def report_drill(record: Path | None) -> Verdict:
    """Judge a record, by default the newest, and write its reports next to it.

    Raises:
        UsageError: there is no such record, or the reports cannot be written.
    """
    path = record or newest_record()
    if path is None:
        raise UsageError("no drill was run on this machine", "specify a record, or run a drill: drkit drill run NAME")

    try:
        entries = read_record(path)
        verdict = judge_record(entries)
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}", _RECORD_HINT) from error
    except ValueError as error:
        reason = "an entry has another format" if isinstance(error, ValidationError) else error
        raise UsageError(f"{path} is not a drill record: {reason}", _RECORD_HINT) from error

    try:
        return verdict.replace(files=write_reports(path, verdict, entries))
    except OSError as error:
        raise UsageError(
            f"{path}: cannot write the reports: {error.strerror}", "copy the record to a writable directory"
        ) from error


def write_reports(record: Path, verdict: Verdict, entries: Sequence[RecordEntry]) -> DrillFiles:
    """Write the verdict and its HTML page next to the record, and return the three paths.

    Raises:
        OSError: a file cannot be written.
    """
    run = record.name.removesuffix(RECORD_SUFFIX)
    files = DrillFiles(
        record=record,
        verdict=record.with_name(f"{run}{VERDICT_SUFFIX}"),
        page=record.with_name(f"{run}.html"),
    )

    verdict_file(files.verdict).write(verdict)
    state.write_durably(files.page, mask(render_verdict_page(verdict, entries)))
    return files


def store_suite(result: SuiteResult, ended: datetime) -> SuiteResult:
    """Write a suite's result under the UTC time of its end, and return it with the file's path in ``reports``."""
    path = drills_dir() / f"{run_name(result.suite, ended)}{SUITE_SUFFIX}"
    StateFile(path, SuiteResult, default=result).write(result)
    return result.replace(reports=(path,))


def newest_suite(*, since: datetime) -> SuiteResult | None:
    """Return the result of the last suite, or None if it is missing, unreadable, or ended before ``since`` (UTC)."""
    path = max(drills_dir().glob(f"*{SUITE_SUFFIX}"), default=None)
    earliest_name = run_name("", since)
    if path is None or path.name < earliest_name:
        return None

    return StateFile[SuiteResult | None](path, SuiteResult, default=None).read()


def report_trend(scenario: str) -> Trend:
    """Return the trend of a scenario's stored verdicts.

    Raises:
        UsageError: no run of the scenario has a verdict.
    """
    verdicts, unreadable = read_verdicts(drills_dir())
    trend = build_trend(scenario, verdicts)
    if not trend.runs:
        available = ", ".join(sorted({verdict.scenario for verdict in verdicts})) or "none"
        raise UsageError(f"no run of {scenario} has a verdict on this machine", f"scenarios with verdicts: {available}")

    return trend.replace(unreadable=tuple(unreadable))
