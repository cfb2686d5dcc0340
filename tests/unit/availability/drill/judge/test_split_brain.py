"""Split-brain detection: two servers that acknowledge writes at the same time."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill.judge.entries import WriteAttempt
from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.judge.write_safety import detect_two_primaries
from drkit.availability.drill.record import OK, BeginEntry
from drkit.availability.drill.report.verdict_text import list_requirements
from drkit.availability.drill.resolved_scenario import ONE_PRIMARY, SQL_WRITE, ProbeOptions
from drkit.availability.drill.verdict import EXCEEDED, INVALID, PASSED
from drkit.common.values import Ref
from tests.support.drill.record_builder import NEW_SERVER, OLD_SERVER
from tests.support.drill.record_edits import edit_entries, edit_requests, has_reason, page_drill

OLD = "10.42.1.5"
NEW = "10.42.2.7"


def _writes(*sources: tuple[str, int | None], latency: float = 0.5) -> list[WriteAttempt]:
    return [
        WriteAttempt(float(number), number + latency, number, OK, server, timeline)
        for number, (server, timeline) in enumerate(sources)
    ]


def test_promotion_is_not_split_brain() -> None:
    assert not detect_two_primaries(_writes((OLD, 1), (OLD, 1), (NEW, 2), (NEW, 2)))


def test_failback_on_newer_timeline_is_not_split_brain() -> None:
    assert not detect_two_primaries(_writes((OLD, 1), (NEW, 2), (OLD, 3)))


def test_write_on_old_timeline_after_promotion_is_detected() -> None:
    message = detect_two_primaries(_writes((OLD, 1), (NEW, 2), (OLD, 1)))
    assert message == (
        f"{OLD} acknowledged row 2 on timeline 1 at 2.5 s, after {NEW} had acknowledged row 1 on timeline 2 at 1.5 s"
    )


def test_overlapping_writes_do_not_prove_split_brain() -> None:
    """The commit order of overlapping writes is unknown."""
    assert not detect_two_primaries(_writes((OLD, 1), (NEW, 2), (OLD, 1), latency=1.5))
    assert not detect_two_primaries(_writes((OLD, 1), (NEW, 1), (OLD, 1), latency=1.5))


def test_back_to_back_writes_do_not_overlap() -> None:
    assert detect_two_primaries(_writes((OLD, 1), (NEW, 2), (OLD, 1), latency=1.0))
    assert detect_two_primaries(_writes((OLD, 1), (NEW, 1), (OLD, 1), latency=1.0))


def test_servers_alternating_on_one_timeline_are_detected() -> None:
    assert "in turn on timeline 1: rows 0, 1 and 2" in detect_two_primaries(_writes((OLD, 1), (NEW, 1), (OLD, 1)))
    assert "in turn" in detect_two_primaries(_writes((OLD, None), (NEW, None), (OLD, None)))


def test_primary_restarted_at_new_address_is_not_split_brain() -> None:
    assert not detect_two_primaries(_writes((OLD, 1), (OLD, 1), (NEW, 1), (NEW, 1)))


def test_writes_without_server_are_ignored() -> None:
    assert not detect_two_primaries(_writes((OLD, 2), ("", 1), (OLD, 2)))


@pytest.mark.parametrize(("number", "outcome"), [(33, PASSED), (36, EXCEEDED)])
def test_split_brain_violates_invariant(number: int, outcome: str) -> None:
    """The old primary may acknowledge writes until the new one has acknowledged its first."""
    drill = page_drill(0).promotion(4.0, 5.0).probe("write", SQL_WRITE, outages=[(0.0, 4.0)]).requiring(ONE_PRIMARY)
    verdict = judge_record(
        edit_requests(
            drill.entries(),
            lambda request: replace(request, server=OLD_SERVER, timeline=1) if request.number == number else request,
            "write",
        )
    )
    assert verdict.outcome == outcome
    assert has_reason(verdict, f"two primaries: {OLD_SERVER} acknowledged row {number} on timeline 1") is (
        outcome == EXCEEDED
    )
    assert has_reason(verdict, NEW_SERVER) is (outcome == EXCEEDED)
    assert bool(verdict.ledgers[0].two_primaries) is (outcome == EXCEEDED)


def test_run_is_invalid_if_no_write_names_its_server() -> None:
    drill = page_drill(0).probe("write", SQL_WRITE).requiring(ONE_PRIMARY)
    assert (
        judge_record(edit_requests(drill.entries(), lambda request: replace(request, server=""), "write")).outcome
        == INVALID
    )


def _brute_force_split_brain(writes: list[WriteAttempt]) -> bool:

    def before(first: WriteAttempt, second: WriteAttempt) -> bool:
        return first.at <= second.sent

    behind = any(
        before(first, second) and (second.timeline or 0) < (first.timeline or 0)
        for first in writes
        for second in writes
    )
    alternating = any(
        first.server == three.server != second.server
        and first.timeline == second.timeline == three.timeline
        and before(first, second)
        and before(second, three)
        for first in writes
        for second in writes
        for three in writes
    )
    return behind or alternating


@given(
    st.lists(st.tuples(st.integers(0, 12), st.integers(1, 5), st.sampled_from("abc"), st.integers(1, 3)), max_size=12)
)
def test_detection_matches_brute_force(attempts: list[tuple[int, int, str, int]]) -> None:
    writes = sorted(
        WriteAttempt(float(sent), float(sent + duration), row, OK, server, timeline)
        for row, (sent, duration, server, timeline) in enumerate(attempts)
    )
    assert bool(detect_two_primaries(writes)) == _brute_force_split_brain(writes)


def test_split_brain_is_detected_across_probes() -> None:
    """One probe reaches the old primary through the isolated node. The other reaches the new one."""
    drill = page_drill()
    drill.promotion(3.0, 5.0)
    for name in ("unaffected", "through"):
        drill.probe(name, SQL_WRITE, window=15.0, outages=[(0.0, 5.0)])
    entries = edit_requests(
        drill.entries(),
        lambda request: replace(request, server=OLD, timeline=1) if request.server else request,
        "through",
    )

    def use_same_cluster(begin: BeginEntry) -> BeginEntry:
        probes = [
            probe.replace(options=ProbeOptions(cluster=Ref("postgres", "main-db"))) for probe in begin.drill.probes
        ]
        return replace(begin, drill=begin.drill.replace(probes=probes, invariants=(ONE_PRIMARY,)))

    verdict = judge_record(edit_entries(entries, BeginEntry, use_same_cluster))
    assert verdict.outcome == EXCEEDED
    assert has_reason(verdict, "two primaries: 10.42.1.5 acknowledged row")
    assert [bool(ledger.two_primaries) for ledger in verdict.ledgers] == [True, False]


def test_unchecked_invariant_is_not_reported_as_met() -> None:
    with_writes = page_drill(0).probe("write", SQL_WRITE).requiring(ONE_PRIMARY).entries()
    for entries in (
        page_drill(0).requiring(ONE_PRIMARY).entries(),
        edit_requests(with_writes, lambda request: replace(request, server=""), "write"),
    ):
        requirement = list_requirements(judge_record(entries))[-1]
        assert (requirement.name, requirement.met) == (ONE_PRIMARY, False)
