"""The HTML report of a drill: content, escaping, accessibility and layout in a real browser."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from drkit.availability.drill import record
from drkit.availability.drill.record import ClusterEvent, EventDetails, RecordEntry
from drkit.availability.drill.report import verdict_page
from drkit.availability.drill.verdict import PASSED, Verdict
from tests.support import html_checks
from tests.support.drill import example
from tests.support.html_checks import EVIL

pytestmark = pytest.mark.slow


def _charts(verdict: Verdict) -> tuple[str, str]:
    page = verdict_page.render_verdict_page(verdict, example.entries())
    timeline, breakdown = re.findall("<svg.*?</svg>", page, re.DOTALL)
    return timeline, breakdown


def _crowded_drill() -> tuple[Verdict, list[RecordEntry]]:
    """Return a drill that stresses the layout with long names and many faults, events and outages."""
    verdict = example.passed()

    name = f"page/{EVIL}{'x' * 80}"
    requests = [replace(request, probe=name, message=EVIL) for request in example.probe_requests(example.PAGE)]
    first = verdict.series[0].outages[0]
    outages = tuple(first.replace(first_failure=first.first_failure + after) for after in (0.0, 30.0, 45.0, 95.0))
    outages = (*outages[:3], outages[3].replace(first_success=None, seconds=24.3))
    series = verdict.series[0].replace(probe=name, where=EVIL, outages=outages, longest=24.3, beyond=9.3)

    faults = [
        verdict.faults[0].replace(
            target=EVIL * 3, sent=30.0 + 40 * number, reverted=60.0 + 40 * number if number else None
        )
        for number in range(3)
    ]
    faults.append(faults[0].replace(sent=None, acknowledged=None, observed=None, reverted=None))

    crowd = [ClusterEvent(34.0 + number, record.POD_DELETED, f"{EVIL}/{'y' * 60}-{number}") for number in range(100)]
    crowd += [
        ClusterEvent(40.0 + number, record.NEW_PRIMARY, EVIL, EventDetails(new_primary=EVIL)) for number in range(9)
    ]

    entries = [entry for entry in example.entries() if getattr(entry, "probe", "") != example.PAGE.name]
    crowded = verdict.replace(
        title=EVIL,
        cluster=EVIL,
        notes=(EVIL,),
        reasons=(EVIL, EVIL),
        faults=tuple(faults),
        series=(series, *verdict.series[1:]),
    )
    return crowded, [*entries, *requests, *crowd]


@pytest.mark.parametrize("verdict", [example.passed(), example.exceeded(), example.lost(), example.invalid()])
def test_page_is_self_contained_and_shows_all_figures(verdict: Verdict) -> None:
    parsed = html_checks.self_contained(verdict_page.render_verdict_page(verdict, example.entries()))
    text = " ".join(" ".join(parsed.texts).split())
    for expected in (
        "passed" if verdict.outcome == PASSED else verdict.outcome,
        "14.2 ± 0.1 s",
        "77 of 1500",
        "+65.0 s",
        "main-db-2 promoted",
        "node k3s-w2 not ready after 10.8 s; failing over after 16.1 s",
        "1262 acknowledged, 228 failed, 10 unknown (2 of them committed)",
        "CloudNativePG is a stand-in here",
        "postgres/main-db-pooler-7f9c-2m4bx",
    ):
        assert expected in text


def test_untrusted_text_is_escaped() -> None:
    html = verdict_page.render_verdict_page(*_crowded_drill())
    parsed = html_checks.self_contained(html)
    assert "\x1b" not in html
    assert any("<script>alert(1)</script>&" in data for data in parsed.texts)


def test_verdict_is_rendered_without_record() -> None:
    parsed = html_checks.self_contained(verdict_page.render_verdict_page(example.passed(), []))
    assert "14.2 ± 0.1 s" in " ".join(parsed.texts)


def test_drill_without_faults_or_probes_is_rendered() -> None:
    verdict = example.invalid().replace(
        faults=(), milestones=(), series=(), ledgers=(), expect=(), invariants=(), ended=0.0
    )
    assert "invalid" in html_checks.self_contained(verdict_page.render_verdict_page(verdict, [])).texts


def test_page_for_30000_requests_stays_below_200_kb() -> None:
    probe = example.PAGE.replace(every=0.02)
    requests = [
        record.ProbeResult(number * 0.02 + 0.01, probe.name, number, number * 0.02, number * 0.02, outcome)
        for number in range(30_000)
        for outcome in [record.FAILED if number % 97 == 0 else record.OK]
    ]
    assert len(verdict_page.render_verdict_page(example.passed(), requests)) < 200_000


def test_charts_have_accessible_titles() -> None:
    verdict = example.passed()
    charts = _charts(verdict)
    for chart in (ET.fromstring(svg) for svg in charts):  # noqa: S314 - our own SVG
        assert chart.get("role") == "img"
        ids = {element.get("id") for element in chart.iter() if element.get("id")}
        assert set(str(chart.get("aria-labelledby")).split()) <= ids
        shapes = [
            element
            for element in chart.iter("g")
            if str(element.get("class")).split()[0] in {"strip", "event", "segment"}
        ]
        shapes += [element for element in chart.iter("rect") if element.get("class") == "outage"]
        assert shapes
        assert all(element.findtext("title") for element in shapes)


def test_outcomes_differ_in_height_as_well_as_color() -> None:
    chart = ET.fromstring(_charts(example.passed())[0])  # noqa: S314 - our own SVG
    heights = {
        str(element.get("class")): str(element.get("d")).split("v")[1].split("h")[0]
        for element in chart.iter("path")
        if element.get("class") in {"ok", "unknown", "failed"}
    }
    assert len(set(heights.values())) == 3


def test_skipped_requests_appear_in_legend_table_and_strip() -> None:
    verdict = example.passed()
    busy = record.SkippedRequest(1.05, example.WRITE.name, 900, 1.05, 5)
    series = [series.replace(skipped=1) if series.session else series for series in verdict.series]
    rendered = verdict_page.render_verdict_page(verdict.replace(series=tuple(series)), [*example.entries(), busy])
    assert '<i class="skipped"></i>skipped: session busy' in rendered
    assert ", 1 skipped" in rendered
    assert '<path class="skipped"' in rendered
    lines = [path.count("M") for path in re.findall(r'class="latency" d="([^"]*)"', rendered)]
    baseline = re.findall(r'class="latency" d="([^"]*)"', verdict_page.render_verdict_page(verdict, example.entries()))
    assert lines == [path.count("M") for path in baseline], "the latency line has no gap"
    assert "skipped" not in verdict_page.render_verdict_page(verdict, example.entries()).partition("</style>")[2]


MEASURE = """
const box = (each) => each.getBoundingClientRect();
const meet = (a, b) => a.left < b.right - 0.5 && b.left < a.right - 0.5 && a.top < b.bottom - 2 && b.top < a.bottom - 2;
const found = {texts: 0, doubled: [], outside: [], unseen: []};
for (const picture of document.querySelectorAll("svg")) {
  const frame = box(picture), texts = [...picture.querySelectorAll("text")];
  found.texts += texts.length;
  texts.forEach((one, at) => texts.slice(at + 1).forEach((other) => {
    if (meet(box(one), box(other))) found.doubled.push(one.textContent + " / " + other.textContent);
  }));
  for (const each of picture.querySelectorAll("text, rect, path, circle, line")) {
    const edges = box(each);
    if (edges.left < frame.left - 1 || edges.right > frame.right + 1 ||
        edges.top < frame.top - 1 || edges.bottom > frame.bottom + 1) found.outside.push(each.outerHTML);
  }
  // What is written over a strip or a bar could not be read.
  for (const bar of picture.querySelectorAll(".strip path, .within, .beyond, .dot circle"))
    for (const text of texts) if (meet(box(text), box(bar)) && !bar.closest("g.segment"))
      if (bar.getBBox().width < 600) found.doubled.push(text.textContent + " / " + bar.getAttribute("class"));
}
for (const each of document.querySelectorAll("svg text, td, th, p, li, dd, dt, h1, h2")) {
  const edges = box(each), hidden = each.closest("details:not([open])") && !each.closest("summary");
  if (each.textContent.trim() && !hidden && (edges.width < 1 || edges.height < 1)) found.unseen.push(each.outerHTML);
}
found.wide = document.documentElement.scrollWidth > window.innerWidth;
found.cut = [...document.querySelectorAll("td, th, dd, p, h1")]
  .filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => each.outerHTML);
return found;
"""


@html_checks.browser_needed
@pytest.mark.parametrize("width", [1280, 820])
@pytest.mark.parametrize("case", ["passed", "crowded"])
def test_layout_has_no_overlap_or_overflow_in_browser(tmp_path: Path, width: int, case: str) -> None:
    verdict, entries = (example.passed(), example.entries()) if case == PASSED else _crowded_drill()
    layout = html_checks.evaluate_in_browser(
        verdict_page.render_verdict_page(verdict, entries), MEASURE, width, tmp_path
    )
    assert layout.pop("texts") > 30
    assert layout == {"doubled": [], "outside": [], "unseen": [], "wide": False, "cut": []}
