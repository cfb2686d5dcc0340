"""The records and reports of past drills on this machine.

Each run has its record ``drills/<run>.jsonl`` in the state directory, and next to it the verdict as JSON, HTML and
JUnit XML. A run's name starts with its UTC time, as in ``20261122T024500Z-worker-down``.
"""

from __future__ import annotations

import json
import re
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any
from xml.etree import ElementTree as ET

from pydantic import TypeAdapter, ValidationError

from drkit.cluster.kube import fields
from drkit.common import process, state
from drkit.common.errors import ClusterBusy
from drkit.common.redaction import mask
from drkit.common.state import state_dir
from drkit.common.text_format import printable
from drkit.drill import record
from drkit.drill.report import verdict_page, verdict_text
from drkit.drill.report.trend import render_trend_page
from drkit.drill.verdict import EXIT_CODES, INVALID, PASSED, Verdict

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime
    from pathlib import Path

    from drkit.common.clock import Clock
    from drkit.drill.report.trend import Trend
    from drkit.drill.report.verdict_text import DrillRequirement, SkippedScenario, SuiteResult


RECORD_SUFFIX, VERDICT_SUFFIX = ".jsonl", ".verdict.json"
_RUN_NAME = re.compile(r"\d{8}T\d{6}Z-[a-z0-9-]{1,63}")
_MAX_VERDICT_BYTES = 64 * 1024 * 1024
_LOCK_TIMEOUT = 60.0
"""Also the number of drills that can start at once, since each holds the lock for up to a second."""
RETAINED_RUNS = 30
"""Records and HTML reports to keep per scenario. Each run takes a megabyte or more."""


_VERDICT_ADAPTER = TypeAdapter(Verdict)

OVERALL_CASE = "overall verdict"
_FAILURE, _ERROR, _SKIPPED = "failure", "error", "skipped"
_COUNT_ATTRIBUTES = {_FAILURE: "failures", _ERROR: "errors", _SKIPPED: "skipped"}
_INVALID_MESSAGE = "the drill is invalid: its results are inconclusive"


@dataclass(frozen=True)
class PastRun:
    """A summary of a stored verdict. ``started`` is RFC 3339 in UTC."""

    run: str
    cluster: str
    started: str
    outcome: str
    _: KW_ONLY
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
    return PastRun(run, cluster, fields.text(document, "started"), outcome, is_valid=is_valid)


@dataclass(frozen=True)
class DrillFiles:
    """The paths of a drill's record and reports."""

    record: Path
    verdict: Path
    page: Path
    junit: Path

    def as_json(self) -> dict[str, str]:
        return {name: str(path) for name, path in vars(self).items()}


def report_paths(path: Path) -> DrillFiles:
    """Return the report paths for the record at ``path``."""
    name = path.name.removesuffix(RECORD_SUFFIX)
    return DrillFiles(path, *(path.with_name(f"{name}{suffix}") for suffix in (VERDICT_SUFFIX, ".html", ".junit.xml")))


def write_reports(path: Path, verdict: Verdict) -> DrillFiles:
    """Write each report for the record at ``path`` atomically, and return the paths.

    Raises:
        OSError: the record cannot be read or a report cannot be written.
    """
    files = report_paths(path)
    _write_redacted(files.verdict, json.dumps(verdict.as_json(), indent=2, ensure_ascii=False) + "\n")
    _write_redacted(files.junit, render_junit([verdict]))
    _write_redacted(files.page, verdict_page.render_verdict_page(verdict, list(record.read_record(path))))
    return files


def verdict_json(verdict: Verdict, files: DrillFiles) -> dict[str, Any]:
    """Return the ``--json`` output: the verdict and the report paths."""
    return {**verdict.as_json(), "files": files.as_json()}


def write_trend(directory: Path, trend: Trend) -> Path:
    """Write a trend's HTML page and return its path."""
    path = directory / f"{trend.scenario}.trend.html"
    _write_redacted(path, render_trend_page(trend))
    return path


def write_suite(directory: Path, name: str, suite: SuiteResult) -> tuple[Path, Path]:
    """Write a suite's JSON and JUnit XML, and return their paths."""
    json_path, xml_path = directory / f"{name}.suite.json", directory / f"{name}.junit.xml"
    _write_redacted(json_path, json.dumps(suite.as_json(), indent=2, ensure_ascii=False) + "\n")
    _write_redacted(xml_path, render_junit(suite.verdicts, suite.not_run))
    return json_path, xml_path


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


def render_junit(verdicts: Iterable[Verdict], not_run: Iterable[SkippedScenario] = ()) -> str:
    """Render JUnit XML with a test suite for each drill and a test case for each requirement.

    The format has no standard, so this follows the junit-4 and junit-10 schemas of Jenkins' xunit plugin. An unmet
    requirement is a ``failure``. An invalid drill is an ``error``, and its requirements are ``skipped``.
    """
    root = ET.Element("testsuites", name="drkit drill")
    root.extend(_junit_suite(verdict) for verdict in verdicts)
    root.extend(_junit_suite_not_run(skipped) for skipped in not_run)
    for attribute in ("tests", "failures", "errors"):
        root.set(attribute, str(sum(int(suite.get(attribute, "0")) for suite in root)))
    ET.indent(root)
    return f'<?xml version="1.0" encoding="UTF-8"?>\n{ET.tostring(root, encoding="unicode")}\n'


def _junit_suite(verdict: Verdict) -> ET.Element:
    suite = ET.Element("testsuite", name=printable(verdict.scenario), timestamp=printable(verdict.started[:19]))
    properties = ET.SubElement(suite, "properties")
    for name in ("run", "cluster", "outcome", "title"):
        ET.SubElement(properties, "property", name=name, value=printable(getattr(verdict, name)))
    overall = _add_case(suite, verdict.scenario, OVERALL_CASE, verdict.ended)
    if verdict.outcome != PASSED:
        kind = _ERROR if verdict.outcome == INVALID else _FAILURE
        _add_result(overall, kind, verdict.outcome, verdict_text.verdict_headline(verdict), verdict.reasons)
    for requirement in verdict_text.list_requirements(verdict):
        case = _add_case(suite, verdict.scenario, requirement.name, requirement.seconds or 0.0)
        _add_requirement_result(case, requirement, verdict)
    ET.SubElement(suite, "system-out").text = "\n".join(verdict_text.render_verdict(verdict))
    _set_counts(suite, verdict.ended)
    return suite


def _add_requirement_result(case: ET.Element, requirement: DrillRequirement, verdict: Verdict) -> None:
    if not verdict.is_valid and not requirement.data_lost:
        _add_result(case, _SKIPPED, INVALID, _INVALID_MESSAGE)
    elif not requirement.met:
        _add_result(case, _FAILURE, "lost" if requirement.data_lost else "exceeded", requirement.evidence)


def _junit_suite_not_run(skipped: SkippedScenario) -> ET.Element:
    suite = ET.Element("testsuite", name=printable(skipped.scenario))
    _add_result(_add_case(suite, skipped.scenario, OVERALL_CASE, 0.0), _ERROR, INVALID, skipped.reason)
    _set_counts(suite, 0.0)
    return suite


def _add_case(suite: ET.Element, scenario: str, name: str, seconds: float) -> ET.Element:
    classname = printable(f"drkit.drill.{scenario}")
    return ET.SubElement(suite, "testcase", name=printable(name), classname=classname, time=f"{seconds:.3f}")


def _add_result(case: ET.Element, kind: str, outcome: str, message: str, details: Iterable[str] = ()) -> None:
    element = ET.SubElement(case, kind)
    if kind != _SKIPPED:  # junit-4 allows no attributes on <skipped>
        element.set("message", printable(message))
        element.set("type", outcome)
    element.text = "\n".join(map(printable, (message, *details)))


def _set_counts(suite: ET.Element, seconds: float) -> None:
    suite.set("tests", str(len(suite.findall("testcase"))))
    for kind, attribute in _COUNT_ATTRIBUTES.items():
        suite.set(attribute, str(len(suite.findall(f"testcase/{kind}"))))
    suite.set("time", f"{seconds:.3f}")
