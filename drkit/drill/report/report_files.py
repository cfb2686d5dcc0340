"""The report files stored next to a drill's record: JSON verdict, HTML page and JUnit XML."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from xml.etree import ElementTree as ET

from pydantic import TypeAdapter, ValidationError

from drkit.common import state
from drkit.common.redaction import mask
from drkit.common.text_format import printable
from drkit.drill import record
from drkit.drill.history import RECORD_SUFFIX, VERDICT_SUFFIX
from drkit.drill.report import verdict_page, verdict_text, wording
from drkit.drill.report.trend import render_trend_page
from drkit.drill.verdict import EXIT_CODES, INVALID, KEPT, Verdict

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from drkit.drill.report.trend import Trend
    from drkit.drill.report.verdict_text import SkippedScenario, SuiteResult
    from drkit.drill.report.wording import DrillRequirement


_VERDICT_ADAPTER = TypeAdapter(Verdict)

OVERALL_CASE = "the drill as a whole"
_FAILURE, _ERROR, _SKIPPED = "failure", "error", "skipped"
_COUNT_ATTRIBUTES = {_FAILURE: "failures", _ERROR: "errors", _SKIPPED: "skipped"}
_INVALID_MESSAGE = "the drill is invalid: its results are inconclusive"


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
    if verdict.outcome != KEPT:
        kind = _ERROR if verdict.outcome == INVALID else _FAILURE
        _add_result(overall, kind, verdict.outcome, wording.verdict_headline(verdict), verdict.reasons)
    for requirement in wording.list_requirements(verdict):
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
