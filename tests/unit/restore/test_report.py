"""The restore report: built from the journal across attempts and rendered as text, JSON and HTML."""

from __future__ import annotations

import json
import re
from datetime import timedelta
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cli.restore_output import format_plan
from drkit.common.time_axis import GAP_WIDTH, TimeAxis
from drkit.common.values import to_document
from drkit.config.sections import ClusterConfig
from drkit.restore.engine import report as restore_report
from drkit.restore.engine import report_output
from drkit.restore.engine.report import AttemptReport, PlanPreview, RestoreReport
from drkit.service.command_output import parse_output, summarize_run
from drkit.service.status.restores import measures_rto, read_latest_restores
from drkit.steps.base import RestorePlan, Step, StepCategory
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.plan_findings import PlanCode
from drkit.steps.request import RestoreMode
from drkit.steps.restore_journal import AttemptEntry, RestoreEntry, RestoreHistory, StatusEntry
from drkit.steps.restore_summaries import RunStatus
from drkit.steps.results import Reminder, StepMessage, StepResult
from tests.support import html_checks
from tests.support.builders import NOON
from tests.support.restore.planning import config, reference_plan
from tests.support.restore.step_runner import RESTORE_ID, FakeStep

pytestmark = pytest.mark.slow

EVIL = "load <script>alert(1)</script>&\x1b[2J"
_SECONDS = {"server": 31.0, "load": 42.0, "k3s": 12.0, "k3s-database": 9.0}


class _Journal:
    """A builder of journal records with simulated times."""

    def __init__(self, plan: RestorePlan) -> None:
        self.plan = plan
        self.records: list[RestoreEntry] = []
        self._start = NOON
        self._done: set[str] = set()

    def attempt(self, after: float, *, until: str = "", status: RunStatus = RunStatus.FINISHED) -> None:
        """Record an attempt that runs all remaining steps; the step ``until`` ends with ``status``."""
        self._start += timedelta(seconds=after)
        self.records.append(AttemptEntry(at=self._start))

        ends = dict.fromkeys(self._done, 0.0)
        events: list[StatusEntry] = []
        for step in self.plan.steps:
            if step.id in self._done or not set(step.needs) <= ends.keys():
                continue
            started = max((ends[dependency] for dependency in step.needs), default=0.0)
            ended = started + _SECONDS.get(step.action, 2.5)
            events.append(StatusEntry(step=step.id, status=RunStatus.STARTED, since=started))
            if step.id != until:
                ends[step.id] = ended
                events.append(StatusEntry(step=step.id, status=RunStatus.DONE, result=StepResult(), since=ended))
            elif status != RunStatus.KILLED:
                events.append(StatusEntry(step=step.id, status=status, error="cut <off>", since=ended))

        self._done |= ends.keys()
        events.sort(key=lambda event: event.since)
        self.records += events
        if status == RunStatus.FINISHED:
            self.records.append(StatusEntry(status=status, since=max(ends.values())))

    def add_message(self, kind: Any, value: Any) -> None:
        self.records.append(StepMessage(step=self.plan.steps[0].id, message_type=kind, value=value))

    def report(self) -> RestoreReport:
        return restore_report.build_report(self.plan, RestoreHistory(RESTORE_ID, tuple(self.records)))


def _plan(*extra: Step) -> RestorePlan:
    drawn = (PlannedSource("datastore", "20260301T030000Z-abc123", 18_000, 12_000_000),)
    plan = reference_plan()
    return plan.replace(
        steps=(*plan.steps, *extra),
        sources=drawn,
        skipped=(),
        findings=PlanCode.WARNING.findings("the <b>plan</b> warns"),
    )


def _resumed() -> RestoreReport:
    """Return the report of a restore that failed, was killed, and finished two hours later."""
    written = _Journal(_plan(FakeStep(name=EVIL, needs=("dns",))))
    written.attempt(0, until="join k3s-w2", status=RunStatus.FAILED)
    written.attempt(600, until="load postgres/main-db/docfast", status=RunStatus.KILLED)
    written.attempt(7200)
    written.add_message("reissue", Reminder("the kubeconfig of the CI", ""))
    written.add_message("old-record", {"name": "docfast.dev", "type": "A", "values": ["192.0.2.10"]})
    return written.report()


def test_report_covers_all_attempts_and_the_time_between_them() -> None:
    result = _resumed()
    assert [attempt.status for attempt in result.attempts] == ["failed", "killed", "finished"]
    assert [attempt.start for attempt in result.attempts] == [0, 600, 7800]
    assert result.rto_seconds == 7800 + result.attempts[-1].seconds
    assert {(run.id, run.status, run.attempt) for run in result.aborted} == {
        ("join k3s-w2", "failed", 1),
        ("load postgres/main-db/docfast", "killed", 2),
    }
    assert {run.id for run in result.steps} == {EVIL, *(step.id for step in _plan().steps)}


def test_uninterrupted_restore_takes_as_long_as_its_critical_path() -> None:
    written = _Journal(_plan())
    written.attempt(0)
    result = written.report()
    assert result.critical_path.seconds == pytest.approx(result.rto_seconds)
    assert result.critical_path.steps[0] == "network"
    assert result.critical_path.steps[-1] in {"balancer-health", "public-names"}


def test_status_ignores_the_report_of_another_cluster(tmp_path: Path) -> None:
    report = _resumed()
    (tmp_path / "spare").mkdir()
    (tmp_path / "spare/1.json").write_text(json.dumps(to_document(report.replace(cluster="a"))))
    assert len(read_latest_restores(tmp_path, "a")) == 1
    assert not read_latest_restores(tmp_path, "b")


def test_status_reads_a_report_with_an_option_of_another_version(tmp_path: Path) -> None:
    document = to_document(_resumed())
    document["request"]["is_undo"] = False
    (tmp_path / "spare").mkdir()
    (tmp_path / "spare/1.json").write_text(json.dumps(document))

    assert len(read_latest_restores(tmp_path, document["cluster"])) == 1


def test_json_has_the_keys_that_scripts_use() -> None:
    document = json.loads(json.dumps(to_document(_resumed())))
    assert {
        "request",
        "target", "started", "point", "sources", "verified", "rto_seconds", "roles_created", "warnings", "steps"
    } <= document.keys()  # fmt: skip
    assert document["verified"] is True
    assert document["started"] == "2026-03-01T12:00:00Z"
    assert {step["status"] for step in document["steps"]} == {"done"}
    assert any(step["critical"] for step in document["steps"])
    assert document["old_records"] == [{"name": "docfast.dev", "type": "A", "values": ["192.0.2.10"], "new_values": []}]


def test_failed_restore_is_not_reported_as_verified() -> None:
    written = _Journal(_plan())
    written.attempt(0, until="k3s-database k3s-mgr", status=RunStatus.FAILED)
    result = written.report()
    assert to_document(result)["verified"] is False
    assert "match the backup" not in "\n".join(
        (*report_output.format_report(result), report_output.render_html(result))
    )


def test_restore_destroyed_before_finishing_is_not_a_success() -> None:
    written = _Journal(_plan())
    written.attempt(0, until="k3s-database k3s-mgr", status=RunStatus.FAILED)
    written.records.append(StatusEntry(status=RunStatus.DESTROYED))
    result = written.report()
    assert to_document(result)["verified"] is False
    assert report_output.format_report(result)[-1].startswith("not restored: failed")


def test_every_category_has_a_color() -> None:
    page = report_output.render_html(_resumed())
    assert all(f".bar.{category}," in page for category in StepCategory)


def test_html_report_is_self_contained_and_escapes_names() -> None:
    html = report_output.render_html(_resumed())
    parsed = html_checks.self_contained(html)
    assert "<b>plan</b>" not in html
    assert "\x1b" not in html
    assert any("load <script>alert(1)</script>" in data for data in parsed.texts)
    visible_text = " ".join(parsed.texts)
    for expected in ("the kubeconfig of the CI", "docfast.dev A 192.0.2.10", "the <b>plan</b> warns", "cut <off>"):
        assert expected in visible_text


def test_chart_has_accessible_labels_and_tooltips() -> None:
    chart = _parse_chart(_resumed())
    assert chart.get("role") == "img"
    ids = {element.get("id") for element in chart.iter() if element.get("id")}
    assert set(str(chart.get("aria-labelledby")).split()) <= ids
    bars = [element for element in chart.iter("g") if element.get("class") == "run"]
    assert bars
    assert all(bar.findtext("title") for bar in bars)


def _parse_chart(result: RestoreReport) -> ET.Element:
    (chart,) = re.findall("(?s)<svg.*</svg>", report_output.render_html(result))
    return ET.fromstring(chart)  # noqa: S314 - trusted input


def _number(element: ET.Element, name: str) -> float:
    return float(element.get(name, "nan"))


def test_bars_do_not_overlap_labels() -> None:
    chart = _parse_chart(_resumed())
    bars = [element for element in chart.iter("rect") if str(element.get("class")).startswith("bar")]
    labels = [element for element in chart.iter("text") if str(element.get("class")).startswith("label")]
    durations = [element for element in chart.iter("text") if element.get("class") == "duration"]
    left = min(_number(bar, "x") for bar in bars)
    right = max(_number(bar, "x") + _number(bar, "width") for bar in bars)
    # A 12 px monospace font is at most 7.3 px wide per character.
    assert all(_number(label, "x") + 7.3 * len(label.text or "") <= left for label in labels)
    assert all(_number(element, "x") - 7.3 * len(element.text or "") >= right for element in durations)
    rows = {(_number(bar, "y"), _number(bar, "height")) for bar in bars}
    assert len(labels) == len({y for y, _ in rows})


@given(
    st.lists(st.tuples(st.floats(0.1, 5000), st.floats(0, 100_000)), min_size=1, max_size=5),
    st.lists(st.floats(0, 1), min_size=2, max_size=2),
)
def test_time_axis_is_monotonic_with_fixed_gaps_and_spaced_ticks(
    attempts: list[tuple[float, float]], moments: list[float]
) -> None:
    started = 0.0
    reports = []
    for number, (seconds, gap) in enumerate(attempts, 1):
        reports.append(
            AttemptReport(number=number, started=NOON, start=started, seconds=seconds, status=RunStatus.FAILED)
        )
        started += seconds + gap
    axis = TimeAxis(reports, 300, 1000)
    end = reports[-1].start + reports[-1].seconds
    first, second = sorted(moment * end for moment in moments)
    assert 300 <= axis.x(first) <= axis.x(second) <= 1000 + 1e-6
    assert all(gap.right - gap.left == pytest.approx(GAP_WIDTH) for gap in axis.gaps)
    positions = [position for position, _ in axis.ticks()]
    assert all(after - before >= 72 for before, after in pairwise(positions))


_MEASURE = """
const box = (each) => each.getBoundingClientRect();
const meet = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
const all = (what) => [...document.querySelectorAll("svg " + what)].map(box);
const texts = all("text"), bars = all(".bar");
const picture = box(document.querySelector("svg"));
return {
  bars: bars.length, texts: texts.length,
  met: texts.filter((text) => bars.some((bar) => meet(text, bar))).length,
  doubled: texts.filter((one, at) => texts.some((other, place) => place > at && meet(one, other))).length,
  outside: [...texts, ...bars].filter((each) => each.left < picture.left - 1 || each.right > picture.right + 1).length,
  wide: document.documentElement.scrollWidth > window.innerWidth,
};
"""


@html_checks.browser_needed
@pytest.mark.parametrize("width", [1280, 820])
def test_chart_has_no_overlap_or_overflow_in_a_browser(tmp_path: Path, width: int) -> None:
    layout = html_checks.evaluate_in_browser(report_output.render_html(_resumed()), _MEASURE, width, tmp_path)
    assert layout["bars"] > 40
    assert {key: layout[key] for key in ("met", "doubled", "outside", "wide")} == {
        "met": 0,
        "doubled": 0,
        "outside": 0,
        "wide": False,
    }


def test_plan_shows_sources_and_dependencies() -> None:
    lines = format_plan(PlanPreview(**dict(_plan())))
    assert "k3s database  20260301T030000Z-abc123  5 h" in lines
    assert any(re.search(r"server k3s-w1 .* network$", line) for line in lines)


@pytest.mark.parametrize("mode", [RestoreMode.PARTIAL, RestoreMode.DATABASES])
def test_later_restore_of_a_subset_is_not_the_rto(tmp_path: Path, mode: RestoreMode) -> None:
    rebuild = _resumed()
    settings = config().model_copy(update={"cluster": ClusterConfig(kubeconfig="ssh")})
    (tmp_path / "spare").mkdir()
    for number, report in enumerate((rebuild, rebuild.replace(mode=mode))):
        (tmp_path / f"spare/{number}.json").write_text(json.dumps(to_document(report)))
    (found,) = read_latest_restores(tmp_path, rebuild.cluster, partial(measures_rto, settings))
    assert found.mode == rebuild.mode


def test_summary_names_what_was_not_verified() -> None:
    report = _resumed().replace(unverified=("database/billing",))

    outcome = f"restored {report.point} in {report.rto_seconds:.0f} s, mode {report.mode}"
    output = parse_output(json.dumps(to_document(report)).encode())
    assert summarize_run(output, 0) == f"{outcome}; not verified: database/billing"
