"""Timeline strips and markers: failures stay visible and labels do not overlap."""

from __future__ import annotations

from itertools import combinations, pairwise

from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill import record
from drkit.availability.drill.record import (
    FAILED,
    OK,
    SKIPPED,
    UNKNOWN,
    ClusterEvent,
    EventDetails,
    ProbeResult,
    SkippedRequest,
)
from drkit.availability.drill.report import timeline, timeline_rows
from tests.support.drill import example

_EVERY = 0.1
_OUTCOMES = st.lists(st.sampled_from([OK, OK, OK, FAILED, UNKNOWN]), min_size=1, max_size=3 * timeline_rows.MAX_CELLS)
_KINDS = (record.NODE_NOT_READY, record.POD_READY, record.NEW_PRIMARY, record.ENDPOINT_REMOVED, "unknown kind")
_SEVERITY = (OK, UNKNOWN, FAILED)
_CHAR_WIDTH = 6.75


def _strip_requests(outcomes: list[str]) -> timeline_rows.RequestStrip:
    entries = [
        ProbeResult(number * _EVERY + 0.01, "page", number, number * _EVERY, number * _EVERY, outcome)
        for number, outcome in enumerate(outcomes)
    ]
    return timeline_rows.group_requests(reversed(entries))["page", False]


@given(_OUTCOMES)
def test_cell_shows_its_worst_outcome(outcomes: list[str]) -> None:
    cells = _strip_requests(outcomes).cells(_EVERY)
    assert len(cells) <= timeline_rows.MAX_CELLS
    assert all(abs(before.ended - after.started) < 1e-6 for before, after in pairwise(cells))
    for number, outcome in enumerate(outcomes):
        cell = next(cell for cell in cells if cell.started - 1e-6 <= number * _EVERY < cell.ended - 1e-6)
        assert _SEVERITY.index(cell.outcome) >= _SEVERITY.index(outcome)
    assert {cell.outcome for cell in cells} <= set(outcomes)


@given(_OUTCOMES)
def test_merging_cells_preserves_duration_per_outcome(outcomes: list[str]) -> None:
    cells = _strip_requests(outcomes).cells(_EVERY)
    drawn = list(timeline_rows.merge_cells(cells))
    assert all(before.outcome != after.outcome for before, after in pairwise(drawn))
    for outcome in _SEVERITY:
        lengths = [
            sum(cell.ended - cell.started for cell in group if cell.outcome == outcome) for group in (cells, drawn)
        ]
        assert abs(lengths[0] - lengths[1]) < 1e-6


def test_session_and_new_connections_have_separate_strips() -> None:
    by_series = timeline_rows.group_requests(example.entries())
    assert {(probe, session) for probe, session in by_series if probe == example.WRITE.name} == {
        (example.WRITE.name, False),
        (example.WRITE.name, True),
    }
    assert by_series[example.WRITE.name, False].summarize_errors(30.4, 54.2) == "95 × timeout, 24 × refused"


@given(st.lists(st.tuples(st.floats(0, 100), st.sampled_from(_KINDS), st.text(max_size=40)), max_size=40))
def test_labels_do_not_overlap_or_leave_the_chart(observed: list[tuple[float, str, str]]) -> None:
    events = [ClusterEvent(at, event_kind, subject) for at, event_kind, subject in observed]
    markers = timeline.build_markers(events, lambda at: 262 + 6.5 * at)
    assert sorted(map(id, events)) == sorted(id(event) for mark in markers for event in mark.events)

    placed = timeline.place_markers(markers, 6, _CHAR_WIDTH, 262, 914)
    assert len(placed) == len(markers)

    spans = []
    for label in placed:
        width = 8 + _CHAR_WIDTH * len(label.marker.label)
        left = label.marker.x - 4 if label.anchor == "start" else label.marker.x - width
        if label.anchor:
            assert left >= 256
            assert left + width + 4 <= 926
            spans.append((label.lane, left, left + width + 4))

    for (lane, left, right), (other, start, end) in combinations(spans, 2):
        assert lane != other or right <= start + 4 or end <= left + 4


def test_most_important_events_are_labeled_first() -> None:
    events = [ClusterEvent(10.0 + 0.3 * number, record.POD_DELETED, f"ns/pod-{number}") for number in range(100)]
    events += [
        ClusterEvent(12.0, record.NEW_PRIMARY, "postgres/main-db", EventDetails(new_primary="main-db-2")),
        ClusterEvent(11.0, record.NODE_NOT_READY, "k3s-w2"),
    ]
    placed = timeline.place_markers(timeline.build_markers(events, lambda at: 262 + 6.5 * at), 6, _CHAR_WIDTH, 262, 914)
    labels = {label.marker.label for label in placed if label.anchor}
    assert {"main-db-2 promoted", "k3s-w2 not ready"} <= labels
    assert any(label.marker.label.endswith("pods deleted") for label in placed)


def test_skipped_requests_are_drawn_and_counted() -> None:
    entries = [
        ProbeResult(0.5, "page", 0, 0.0, 0.0, FAILED, session=True, message="timeout"),
        SkippedRequest(0.1, "page", 1, 0.1, 0),
        SkippedRequest(0.2, "page", 2, 0.2, 0),
    ]
    requests = timeline_rows.group_requests(entries)["page", True]
    assert [cell.outcome for cell in requests.cells(_EVERY)] == [FAILED, SKIPPED, SKIPPED]
    assert requests.summarize_errors(0.0, 0.5) == "2 × session busy, 1 × timeout"
