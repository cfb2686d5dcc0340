"""The JUnit report follows the schema and never passes when the verdict does not."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING
from xml.etree import ElementTree as ET

import pytest
from junitparser import Error, Failure, JUnitXml, Skipped
from junitparser import TestCase as Case

from drkit.drill import history
from drkit.drill.report.verdict_text import SkippedScenario
from drkit.drill.verdict import PASSED
from tests.unit.drill.report import example
from tests.unit.drill.report.test_verdict_text import EVIL

if TYPE_CHECKING:
    from drkit.drill.verdict import Verdict


_SCHEMA: dict[str, tuple[tuple[str, ...], frozenset[str], frozenset[str]]] = {
    "testsuites": (("testsuite",), frozenset(), frozenset({"name", "time", "tests", "failures", "errors"})),
    "testsuite": (
        ("properties", "testcase", "system-out", "system-err"),
        frozenset({"name", "tests"}),
        frozenset({"failures", "errors", "skipped", "time", "timestamp", "hostname", "id", "package", "disabled"}),
    ),
    "properties": (("property",), frozenset(), frozenset()),
    "property": ((), frozenset({"name", "value"}), frozenset()),
    "testcase": (
        ("skipped", "error", "failure", "system-out", "system-err"),
        frozenset({"name"}),
        frozenset({"classname", "time", "status", "assertions"}),
    ),
    "failure": ((), frozenset(), frozenset({"type", "message"})),
    "error": ((), frozenset(), frozenset({"type", "message"})),
    "skipped": ((), frozenset(), frozenset()),
    "system-out": ((), frozenset(), frozenset()),
}
"""For each element: its children in order, its required attributes and its optional attributes.

Taken from the junit-4 schema of the Jenkins xunit plugin, the strictest in use.
"""


def _check_schema(element: ET.Element) -> None:
    children, required, allowed = _SCHEMA[element.tag]
    assert required <= element.attrib.keys() <= required | allowed
    positions = [children.index(child.tag) for child in element]
    assert all(before <= after for before, after in pairwise(positions))
    for child in element:
        _check_schema(child)


def _cases(xml: str) -> list[Case]:
    return [case for suite in JUnitXml.fromstring(xml.encode()) for case in suite]


def _results(xml: str, kind: type[Error | Failure | Skipped]) -> list[str]:
    return [str(case.name) for case in _cases(xml) for result in case.result if isinstance(result, kind)]


@pytest.mark.parametrize("verdict", [example.passed(), example.exceeded(), example.lost(), example.invalid()])
def test_xml_follows_schema_and_counts_agree(verdict: Verdict) -> None:
    root = ET.fromstring(history.render_junit([verdict, verdict], [SkippedScenario("disk-full", "refused")]))  # noqa: S314 - our own XML
    _check_schema(root)
    suites = root.findall("testsuite")
    for suite in suites:
        assert int(suite.get("tests", "")) == len(suite.findall("testcase"))
        for kind, count in (("failure", "failures"), ("error", "errors"), ("skipped", "skipped")):
            assert int(suite.get(count, "")) == len(suite.findall(f"testcase/{kind}"))
    for count in ("tests", "failures", "errors"):
        assert int(root.get(count, "")) == sum(int(suite.get(count, "")) for suite in suites)


def test_each_requirement_is_a_test_case() -> None:
    assert [case.name for case in _cases(history.render_junit([example.passed()]))] == [
        "overall verdict",
        "page/docfast.example within 15 s",
        "sql-write/main-db within 40 s",
        "sql-write/main-db (session) within 40 s",
        "kube-api/k3s-mgr within 10 s",
        "promoted",
        "rescheduled",
        "no acknowledged write lost",
        "one primary",
    ]


def test_unmet_requirements_are_failures() -> None:
    exceeded, lost = history.render_junit([example.exceeded()]), history.render_junit([example.lost()])
    assert _results(exceeded, Failure) == ["overall verdict", "page/docfast.example within 10 s"]
    assert _results(lost, Failure) == ["overall verdict", "no acknowledged write lost"]
    assert 'message="14.2 ± 0.1 s, exceeded by 4.2 s"' in exceeded


def test_invalid_drill_is_an_error_with_skipped_cases() -> None:
    xml = history.render_junit([example.invalid()])
    assert _results(xml, Error) == ["overall verdict"]
    assert len(_results(xml, Skipped)) == len(_cases(xml)) - 1


def test_failing_verdict_fails_even_without_requirements() -> None:
    for verdict in (example.exceeded(), example.lost(), example.invalid()):
        xml = history.render_junit([replace(verdict, expect=(), hold=(), series=())])
        assert _results(xml, Failure) + _results(xml, Error)
    assert not _results(history.render_junit([replace(example.passed(), outcome=PASSED)]), Failure)


def test_scenario_that_did_not_run_is_an_error() -> None:
    assert _results(history.render_junit([], [SkippedScenario("disk-full", "no verified backup")]), Error) == [
        "overall verdict"
    ]


def test_markup_and_control_characters_are_escaped() -> None:
    verdict = example.lost()
    evil = replace(
        verdict,
        scenario=EVIL + "\x00\ud800\uffff",
        title=EVIL,
        reasons=(EVIL, EVIL),
        series=(replace(verdict.series[0], probe=EVIL, beyond=1.0),),
        ledgers=(replace(verdict.ledgers[0], probe=EVIL, two_primaries=EVIL),),
    )
    xml = history.render_junit([evil], [SkippedScenario(EVIL, EVIL)])
    _check_schema(ET.fromstring(xml))  # noqa: S314 - our own XML
    assert "\x1b" not in xml
    assert any("<script>alert(1)</script>&" in str(case.name) for case in _cases(xml))
