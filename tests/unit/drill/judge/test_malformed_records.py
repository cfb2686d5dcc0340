"""Forged, truncated or edited records produce a verdict or a clear error, never a crash."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from drkit.common.errors import UsageError
from drkit.drill import history, record
from drkit.drill.judge.judge import judge_file, judge_record
from drkit.drill.record import MAX_LINE_BYTES, ClusterEvent, EndEntry, FaultPhase, ProbeResult, from_line, to_line
from drkit.drill.resolved_scenario import HTTP, NOTHING_LOST, SQL_WRITE
from drkit.drill.verdict import INVALID, PASSED
from tests.support.drill.record_builder import RecordBuilder
from tests.support.drill.record_edits import PAGE, edit_entries, edit_requests, has_reason, page_drill

EVIL = "<script>alert(1)</script>\x1b[31m\u202e"
HOSTILE_VALUES: tuple[Any, ...] = (
    None, True, -1, 1.5, 1e308, -1e308, 10**30, 10**5000, float("nan"), float("inf"), "", EVIL, "\ud800",
    [], [1], [[0, 10**15]], {}, {"a": 1}, "9999-12-31T23:59:59Z", "0001-01-01T00:00:00+23:59",
)  # fmt: skip


def record_lines() -> list[dict[str, Any]]:
    """Return a decoded record that has an entry of every type."""
    builder = RecordBuilder(steady=2, fault_at=3, lasts=6, after=4).probe(
        PAGE, HTTP, window=2.0, outages=[(0.2, 1.0)], session=True
    )
    builder.promotion(1.0, 2.2).probe("write", SQL_WRITE, window=5.0, outages=[(0.2, 1.0)]).requiring(NOTHING_LOST)
    builder.event(0.9, record.NODE_NOT_READY, "k3s-w1", stamp="2026-11-22T02:45:04Z", within="3.0", node="k3s-w1")
    builder.predicting(PAGE, 12.5, 3.0, ("load balancer check", 12.5))
    return [
        json.loads(to_line(entry)) for entry in (*builder.entries(), record.SkippedRequest(13.0, PAGE, 26, 13.0, 25))
    ]


def field_locations() -> list[tuple[int, tuple[str | int, ...]]]:
    """Return the line number and key path of every field, for one entry of each type."""
    line_by_type: dict[str, int] = {}
    for number, line in enumerate(record_lines()):
        line_by_type.setdefault(line["entry"], number)
    locations: list[tuple[int, tuple[str | int, ...]]] = [
        (index, (key,)) for index in line_by_type.values() for key in record_lines()[index]
    ]
    drill = record_lines()[line_by_type["begin"]]["drill"]
    locations += [(line_by_type["begin"], ("drill", key)) for key in drill]
    locations += [
        (line_by_type["begin"], ("drill", part, 0, key)) for part in ("probes", "injections") for key in drill[part][0]
    ]
    return [*locations, *((line_by_type["begin"], ("predicted", PAGE, key)) for key in ("seconds", "error", "parts"))]


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow], max_examples=150)
@given(st.sampled_from(field_locations()), st.sampled_from(HOSTILE_VALUES))
def test_any_field_value_gives_safe_report_or_usage_error(
    tmp_path: Path, location: tuple[int, tuple[str | int, ...]], value: object
) -> None:
    entries, (number, keys) = record_lines(), location
    parent: Any = entries[number]
    for key in keys[:-1]:
        parent = parent[key]
    parent[keys[-1]] = value
    path = tmp_path / "20261122T024500Z-worker-down.jsonl"
    try:
        path.write_text("".join(json.dumps(entry) + "\n" for entry in entries))
    except ValueError:  # the integer exceeds Python's digit limit
        return
    try:
        verdict = judge_file(path)
    except UsageError:
        return
    written = history.write_reports(path, verdict)
    assert history.read_verdict(written.verdict) == verdict
    assert "<script" not in written.page.read_text()
    assert not {"NaN", "Infinity"} & set(written.verdict.read_text().replace(",", " ").split())


@pytest.mark.parametrize(
    "line",
    [
        b"[" * 100_000,
        b'{"entry":"begin","more":' + b"[" * 100_000,
        b'{"entry":"request","at":' + b"9" * 5000 + b"}",
        b"x" * (MAX_LINE_BYTES + 10),
        b'{"entry":["begin"]}',
        b'{"entry":"rows","at":1.0,"probe":"w","instance":"i","role":"primary","ranges":7}',
    ],
    ids=["deep", "deeply nested begin entry", "digits", "long", "no kind", "no ranges"],
)
def test_unparsable_line_is_skipped(tmp_path: Path, line: bytes) -> None:
    assert from_line(line) is None
    path = page_drill(outage_seconds=0.0).write(tmp_path / "20261122T024500Z-worker-down.jsonl")
    path.write_bytes(path.read_bytes() + line + b"\n")
    verdict = judge_file(path)
    assert verdict.outcome == PASSED
    history.write_reports(path, verdict)


def test_unknown_requirement_is_rejected(tmp_path: Path) -> None:
    """A requirement from a newer drkit must not count as met."""
    for key in ("hold", "expect"):
        entries = record_lines()
        entries[0]["drill"][key] = ["no packet lost"]
        path = tmp_path / "record.jsonl"
        path.write_text("".join(json.dumps(entry) + "\n" for entry in entries))
        with pytest.raises(UsageError, match=f"{key}: 'no packet lost' is not supported by this version of drkit"):
            judge_file(path)


@pytest.mark.parametrize(
    "change",
    [
        lambda entry: replace(entry, at=entry.sent - 0.1),
        lambda entry: replace(entry, sent=entry.due - 0.1),
        lambda entry: replace(entry, due=entry.due - 0.2, sent=entry.sent - 0.2),
    ],
    ids=["answered before sent", "sent before due", "off schedule"],
)
def test_impossible_request_times_invalidate_run(change: Any) -> None:
    entries = edit_requests(
        page_drill().entries(), lambda request: change(request) if request.number == 30 else request
    )
    verdict = judge_record(entries)
    assert verdict.outcome == INVALID
    assert has_reason(verdict, f"1 request of {PAGE} have impossible times, starting at number 30")


def test_requests_after_the_end_invalidate_run() -> None:
    """An early end entry would otherwise hide missing requests."""
    verdict = judge_record(edit_entries(page_drill().entries(), EndEntry, lambda entry: replace(entry, at=20.0)))
    assert has_reason(verdict, "after the end: the record is damaged")


def test_revert_before_injection_invalidates_run() -> None:
    entries = edit_entries(
        page_drill().entries(),
        FaultPhase,
        lambda entry: replace(entry, at=2.0) if entry.phase == record.REVERTED else entry,
    )
    assert has_reason(judge_record(entries), "was reverted before it was sent: the record is damaged")


@pytest.mark.parametrize("stamp", ["0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59", "2026-99-99", EVIL])
def test_invalid_cluster_timestamp_is_ignored(stamp: str) -> None:
    drill = page_drill(outage_seconds=0.0)
    assert (
        judge_record(
            [*drill.entries(), ClusterEvent(13.0, record.NODE_NOT_READY, "k3s-w1", {"within": "9"}, stamp)]
        ).outcome
        == PASSED
    )


def test_probe_name_with_invisible_character_is_a_different_probe(tmp_path: Path) -> None:
    entries = page_drill(outage_seconds=0.0).entries()
    path = tmp_path / "20261122T024500Z-worker-down.jsonl"
    hidden = ProbeResult(13.0, f"{PAGE}\u200b", 26, 13.0, 13.0, record.FAILED)
    path.write_bytes(b"".join(to_line(entry) for entry in (*entries, hidden)))
    assert any("not part of this drill" in note for note in judge_file(path).notes)
