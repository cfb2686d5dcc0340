"""Request timetables, and the recovery of writes that have no recorded result."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill.probes.open_loop import Timetable, build_timetables, unrecorded_writes
from drkit.availability.drill.record import OK, UNKNOWN, ProbeResult
from drkit.availability.drill.resolved_scenario import Probe

PROBES = st.lists(
    st.tuples(st.sampled_from([0.02, 0.2, 1.0]), st.booleans(), st.booleans()), min_size=1, max_size=8
).map(
    lambda drawn: [
        (Probe(name=f"p{index}", kind="tcp", where="", every=every, timeout=1.0, window=None, session=session), writes)
        for index, (every, session, writes) in enumerate(drawn)
    ]
)


@given(PROBES, st.floats(0, 100), st.integers(0, 200))
def test_each_row_number_belongs_to_one_request(probes: list[tuple[Probe, bool]], begin: float, number: int) -> None:
    series = [timetable for timetable in build_timetables(probes, begin) if timetable.row is not None]
    rows = sorted(timetable.row_of(k) or 0 for timetable in series for k in range(number))
    assert rows == list(range(number * len(series)))


@given(PROBES, st.floats(0, 100))
def test_series_with_same_interval_are_staggered(probes: list[tuple[Probe, bool]], begin: float) -> None:
    series = build_timetables(probes, begin)
    for every in {timetable.every for timetable in series}:
        first_times = [timetable.first for timetable in series if timetable.every == every]
        assert len(first_times) == len(set(first_times))
        assert all(begin - 1e-6 <= first < begin + every + 1e-6 for first in first_times)


@given(st.floats(0, 10), st.sampled_from([0.02, 0.2, 1.0]), st.floats(0, 30))
def test_sent_count_matches_due_requests(first: float, every: float, at: float) -> None:
    sent = Timetable("p", session=False, first=first, every=every).count_due(at)
    assert sent == 0 or first + (sent - 1) * every <= at + 1e-9
    assert first + sent * every > at - 1e-9


def test_writes_without_result_are_unknown() -> None:
    series = [
        Timetable(name, session=False, first=1.0, every=0.5, row=row) for name, row in (("w", (0, 2)), ("r", None))
    ]
    recorded = [ProbeResult(1.1, "w", 0, 1.0, 1.0, OK, row=0), ProbeResult(2.1, "w", 2, 2.0, 2.0, OK, row=4)]
    recovered = list(unrecorded_writes(recorded, series, 2.6))
    assert [(result.number, result.row, result.outcome) for result in recovered] == [(1, 2, UNKNOWN), (3, 6, UNKNOWN)]
    assert [result.due for result in recovered] == [1.5, 2.5]
