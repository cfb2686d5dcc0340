"""Timeline strips and markers: failures stay visible and labels do not overlap."""

from __future__ import annotations

from itertools import combinations, pairwise

from hypothesis import given
from hypothesis import strategies as st

from drkit.drill import record
from drkit.drill.record import FAILED, NOT_ASKED, OK, UNKNOWN, Asked, Event, NotAsked
from drkit.drill.report import marks, strips
from tests.unit.drill.report import example

_EVERY = 0.1
_OUTCOMES = st.lists(st.sampled_from([OK, OK, OK, FAILED, UNKNOWN]), min_size=1, max_size=3 * strips.MOST)
_KINDS = (record.NODE_NOT_READY, record.POD_READY, record.NEW_PRIMARY, record.ENDPOINT_REMOVED, "what nobody knows")
_BADNESS = (OK, UNKNOWN, FAILED)
_WIDE = 6.75


def _asked(outcomes: list[str]) -> strips.Questions:
    entries = [
        Asked(number * _EVERY + 0.01, "page", number, number * _EVERY, number * _EVERY, outcome)
        for number, outcome in enumerate(outcomes)
    ]
    return strips.of(reversed(entries))["page", False]


@given(_OUTCOMES)
def test_the_worst_outcome_of_a_cell_wins(outcomes: list[str]) -> None:
    cells = _asked(outcomes).cells(_EVERY)
    assert len(cells) <= strips.MOST
    assert all(abs(before.ended - after.began) < 1e-6 for before, after in pairwise(cells))
    for number, outcome in enumerate(outcomes):
        cell = next(cell for cell in cells if cell.began - 1e-6 <= number * _EVERY < cell.ended - 1e-6)
        assert _BADNESS.index(cell.outcome) >= _BADNESS.index(outcome)
    assert {cell.outcome for cell in cells} <= set(outcomes)


@given(_OUTCOMES)
def test_runs_show_what_their_cells_show(outcomes: list[str]) -> None:
    cells = _asked(outcomes).cells(_EVERY)
    drawn = list(strips.runs(cells))
    assert all(before.outcome != after.outcome for before, after in pairwise(drawn))
    for outcome in _BADNESS:
        lengths = [sum(cell.ended - cell.began for cell in group if cell.outcome == outcome) for group in (cells, drawn)]
        assert abs(lengths[0] - lengths[1]) < 1e-6


def test_both_connections_have_a_strip_of_their_own() -> None:
    by_series = strips.of(example.entries())
    assert {(probe, session) for probe, session in by_series if probe == example.WRITE.name} == {
        (example.WRITE.name, False),
        (example.WRITE.name, True),
    }
    assert by_series[example.WRITE.name, False].reasons(30.4, 54.2) == "95 × timeout, 24 × refused"


@given(st.lists(st.tuples(st.floats(0, 100), st.sampled_from(_KINDS), st.text(max_size=40)), max_size=40))
def test_no_label_meets_another(seen: list[tuple[float, str, str]]) -> None:
    events = [Event(at, event_kind, subject) for at, event_kind, subject in seen]
    markers = marks.of(events, lambda at: 262 + 6.5 * at)
    assert sorted(map(id, events)) == sorted(id(event) for mark in markers for event in mark.events)
    placed = marks.place(markers, 6, _WIDE, 262, 914)
    assert len(placed) == len(markers)
    spans = []
    for label in placed:
        width = 8 + _WIDE * len(label.mark.label)
        left = label.mark.x - 4 if label.anchor == "start" else label.mark.x - width
        if label.anchor:
            assert left >= 256
            assert left + width + 4 <= 926
            spans.append((label.lane, left, left + width + 4))
    for (lane, left, right), (other, start, end) in combinations(spans, 2):
        assert lane != other or right <= start + 4 or end <= left + 4


def test_the_most_telling_gets_its_label_first() -> None:
    events = [Event(10.0 + 0.3 * number, record.POD_DELETED, f"ns/pod-{number}") for number in range(100)]
    events += [
        Event(12.0, record.NEW_PRIMARY, "postgres/main-db", {"to": "main-db-2"}),
        Event(11.0, record.NODE_NOT_READY, "k3s-w2"),
    ]
    placed = marks.place(marks.of(events, lambda at: 262 + 6.5 * at), 6, _WIDE, 262, 914)
    labels = {label.mark.label for label in placed if label.anchor}
    assert {"main-db-2 promoted", "k3s-w2 not ready"} <= labels
    assert any(label.mark.label.endswith("pods deleted") for label in placed)


def test_what_was_not_asked_is_drawn_and_named() -> None:
    entries = [
        Asked(0.5, "page", 0, 0.0, 0.0, FAILED, session=True, said="timeout"),
        NotAsked(0.1, "page", 1, 0.1, 0),
        NotAsked(0.2, "page", 2, 0.2, 0),
    ]
    requests = strips.of(entries)["page", True]
    assert [cell.outcome for cell in requests.cells(_EVERY)] == [FAILED, NOT_ASKED, NOT_ASKED]
    assert requests.reasons(0.0, 0.5) == "2 × session busy, 1 × timeout"
