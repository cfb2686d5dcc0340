"""``drkit status``: the text and the page."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from drkit.common.clock import parse_timestamp
from drkit.service.status import report
from drkit.service.status.assess import assess_status
from drkit.service.status.facts import RestoreFacts
from drkit.sources.interfaces.continuous_archive import ContinuousStatus
from tests.support import html_checks
from tests.support.builders import NOON, point, source
from tests.support.monitor.facts import EVIL, GOOD_POINT, make_facts

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("kind", "method"), [("database", "restored"), ("manifests", "read"), ("datastore", "read")])
def test_only_what_was_loaded_into_a_server_is_called_restored(kind: str, method: str) -> None:
    facts = make_facts(point(NOON, [source()]))
    sources = tuple(item.replace(kind=kind, verified_at=NOON) for item in facts.status.sources)
    result = assess_status(replace(facts, status=facts.status.replace(sources=sources)))
    assert any(line.endswith(f" ago, {method}") for line in report.render_status_text(result))


def test_first_line_has_the_verdict_and_output_has_no_escape_codes() -> None:
    lines = list(report.render_status_text(assess_status(make_facts(point(NOON, [source(), source(EVIL)])))))
    assert lines[:2] == ["docfast: AT RISK", "could it be restored?  yes"]
    assert "\x1b" not in "\n".join(lines)


def test_html_page_is_self_contained_and_escapes_names() -> None:
    result = assess_status(make_facts(point(NOON, [source(), source(EVIL)]), names=("billing", "new")))
    visible_text = "".join(html_checks.self_contained(report.render_status_html(result)).texts)
    assert "Would be lost" in visible_text
    assert "database/<script>alert(1)</script>" in visible_text
    assert "\x1b" not in visible_text


@html_checks.browser_needed
@pytest.mark.parametrize("width", [400, 1280])
def test_html_page_fits_the_browser_window(width: int, tmp_path: Path) -> None:
    html = report.render_status_html(
        assess_status(make_facts(point(NOON, [source(), source(EVIL * 4)]), names=("billing", "new")))
    )
    layout = html_checks.evaluate_in_browser(
        html, "return {over: document.documentElement.scrollWidth - innerWidth}", width, tmp_path
    )
    assert layout["over"] <= 0


def test_activity_shows_the_wal_lag_and_an_unknown_rto() -> None:
    failed_restore = RestoreFacts(
        "spare", "r1", parse_timestamp("2026-03-01T00:00:00Z"), "etcd", 12.0, None, finished=False
    )
    streams = (ContinuousStatus(source="database/a", lag_seconds=31), ContinuousStatus(source="database/b"))
    facts = make_facts(GOOD_POINT, restores=(failed_restore,), continuous=streams)
    activity = dict(report.summarize_activity(assess_status(facts)))
    assert activity["RTO of a full restore"] == "not measured"
    assert (activity["WAL lag of database/a"], activity["WAL lag of database/b"]) == ("31 s", "unknown")
