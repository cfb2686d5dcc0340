"""Detection of lost acknowledged writes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import FAILED, OK, UNKNOWN, InstanceRows
from drkit.availability.drill.report import verdict_text
from drkit.availability.drill.report.verdict_text import list_requirements
from drkit.availability.drill.resolved_scenario import NOTHING_LOST, ONE_PRIMARY, SQL_WRITE
from drkit.availability.drill.verdict import EXCEEDED, INVALID, LOST, PASSED
from tests.support.drill.record_builder import RecordBuilder, ranges
from tests.support.drill.record_edits import edit_entries, edit_requests, has_note, has_reason, page_drill

WRITE = "write"
FIRST = "postgres/main-db-1"
SECOND = "postgres/main-db-2"


def _write_drill(*invariants: str) -> RecordBuilder:
    """Return a drill in which writes fail for 5 s: rows 24 to 33. The outcome of row 33 is unknown."""
    return (
        page_drill(0)
        .probe(WRITE, SQL_WRITE, window=15.0, outages=[(0.0, 5.0)])
        .requiring(*(invariants or (NOTHING_LOST,)))
    )


def test_drill_passes_when_all_instances_have_all_acknowledged_rows() -> None:
    verdict = judge_record(_write_drill().entries())
    (ledger,) = verdict.ledgers
    assert verdict.outcome == PASSED
    assert (ledger.acknowledged, ledger.failed, ledger.unknown, ledger.lost) == (74, 9, 1, ())
    assert ledger.missing == ((FIRST, 0), (SECOND, 0))


def test_rows_missing_everywhere_are_lost() -> None:
    drill = _write_drill().instance(FIRST, "primary", missing=[20, 21]).instance(SECOND, "replica", missing=[20, 21])
    verdict = judge_record(drill.entries())
    assert (verdict.outcome, verdict.exit_code) == (LOST, 21)
    assert verdict.reasons == (
        "2 of 74 acknowledged writes of write are missing on all reachable instances: rows 20, 21",
    )
    assert verdict.ledgers[0].lost == (20, 21)
    assert verdict.ledgers[0].missing == ((FIRST, 2), (SECOND, 2))


def test_rows_missing_on_primary_are_lost() -> None:
    verdict = judge_record(_write_drill().instance(FIRST, "replica").instance(SECOND, "primary", missing=[3]).entries())
    assert verdict.outcome == LOST
    assert verdict.reasons == (f"1 of 74 acknowledged writes of write are missing on the primary {SECOND}: rows 3",)


def test_rows_missing_on_replica_are_lost() -> None:
    """A replica that has rejoined must have every row."""
    verdict = judge_record(_write_drill().instance(FIRST, "replica", missing=[3]).instance(SECOND, "primary").entries())
    assert verdict.outcome == LOST
    assert verdict.reasons == (f"1 of 74 acknowledged writes of write are missing on the replica {FIRST}: rows 3",)


def test_lost_row_is_reported_only_in_its_worst_category() -> None:
    drill = _write_drill().instance(FIRST, "replica", missing=[1, 3]).instance(SECOND, "primary", missing=[1, 2])
    verdict = judge_record(drill.entries())
    assert [reason.rsplit("rows ", 1)[1] for reason in verdict.reasons] == ["1", "2", "3"]
    assert verdict.ledgers[0].lost == (1, 2, 3)


def test_row_missing_on_primary_is_not_reported_again_for_replica() -> None:
    drill = _write_drill().instance(FIRST, "replica", missing=[1]).instance(SECOND, "primary", missing=[1])
    verdict = judge_record(drill.instance("postgres/main-db-3", "replica").entries())
    assert verdict.reasons == (f"1 of 74 acknowledged writes of write are missing on the primary {SECOND}: rows 1",)


def test_lost_rows_take_precedence_over_invalid_run() -> None:
    drill = _write_drill().instance(FIRST, "primary", missing=[3]).instance(SECOND, "replica", error="no answer")
    verdict = judge_record(drill.entries()[:-1])
    assert verdict.outcome == LOST
    assert has_reason(verdict, "truncated")
    assert has_reason(verdict, f"{SECOND} could not be queried: no answer")


def test_lost_rows_count_even_if_scenario_does_not_require_durability() -> None:
    drill = _write_drill(ONE_PRIMARY).instance(FIRST, "primary", missing=[3])
    assert judge_record(drill.entries()).outcome == LOST


def test_unacknowledged_rows_may_be_missing_or_present() -> None:
    drill = _write_drill()
    stored = ranges(sorted({*drill.acknowledged(WRITE), 33}))
    drill.rows = [InstanceRows(43.0, WRITE, FIRST, "primary", stored)]
    verdict = judge_record(drill.entries())
    assert (verdict.outcome, verdict.notes, verdict.ledgers[0].unknown_committed) == (PASSED, (), 1)


def test_stored_rows_of_failed_writes_are_noted() -> None:
    drill = _write_drill()
    drill.rows = [InstanceRows(43.0, WRITE, FIRST, "primary", ranges(sorted({*drill.acknowledged(WRITE), 24, 25})))]
    verdict = judge_record(drill.entries())
    assert (verdict.outcome, verdict.notes) == (
        PASSED,
        ("2 writes of write committed despite an error",),
    )
    assert verdict.ledgers[0].unexpected == 0


def test_duplicate_rows_are_noted() -> None:
    drill = _write_drill()
    stored = ranges(sorted(drill.acknowledged(WRITE)))
    drill.rows = [
        InstanceRows(43.0, WRITE, FIRST, "primary", stored, {7: 1}),
        InstanceRows(43.0, WRITE, SECOND, "replica", stored, {8: 2}),
    ]
    verdict = judge_record(drill.entries())
    assert (verdict.outcome, verdict.ledgers[0].duplicated) == (PASSED, (8,))
    assert has_note(verdict, "1 row of write stored more than once: 8")


def test_unexpected_rows_are_counted_without_expanding_ranges() -> None:
    drill = _write_drill()
    drill.rows = [
        InstanceRows(43.0, WRITE, FIRST, "primary", ((0, 83), (1000, 10**15))),
        InstanceRows(43.0, WRITE, SECOND, "replica", ((0, 83), (1000, 1001))),
    ]
    assert judge_record(drill.entries()).ledgers[0].unexpected == 10**15 - 999


def test_unreachable_instance_invalidates_run_only_if_durability_is_required() -> None:
    for invariants, outcome in (((NOTHING_LOST,), INVALID), ((ONE_PRIMARY,), PASSED)):
        drill = _write_drill(*invariants).instance(FIRST, "primary").instance(SECOND, "replica", error="no answer")
        verdict = judge_record(drill.entries())
        assert (verdict.outcome, verdict.ledgers[0].unchecked) == (outcome, (SECOND,))
        assert has_reason(verdict, "could not be queried") is (outcome == INVALID)
        assert has_note(verdict, "could not be queried") is (outcome == PASSED)


def test_latest_result_of_an_instance_is_used() -> None:
    drill = _write_drill().instance(FIRST, "primary").instance(SECOND, "replica")
    failed_read = InstanceRows(42.5, WRITE, SECOND, "replica", message="it is starting")
    assert judge_record([failed_read, *drill.entries()]).outcome == PASSED


@pytest.mark.parametrize("roles", [(), ("replica", "replica")])
def test_run_without_rows_from_primary_is_invalid(roles: tuple[str, ...]) -> None:
    drill = _write_drill()
    for name, role in zip((FIRST, SECOND), roles, strict=False):
        drill.instance(name, role)
    entries = drill.entries() if roles else edit_entries(drill.entries(), InstanceRows, lambda _: None)
    verdict = judge_record(entries)
    assert verdict.outcome == INVALID
    assert has_reason(verdict, "was queried")


def test_write_invariants_need_an_acknowledged_write() -> None:
    verdict = judge_record(page_drill().requiring(NOTHING_LOST, ONE_PRIMARY).entries())
    assert verdict.outcome == INVALID
    assert sum("no sql-write probe" in reason for reason in verdict.reasons) == 2
    refused = edit_requests(_write_drill().entries(), lambda request: replace(request, outcome=FAILED), WRITE)
    assert has_reason(judge_record(refused), "no write was acknowledged")


def test_row_is_acknowledged_if_any_attempt_was() -> None:
    entries = edit_requests(
        _write_drill().entries(),
        lambda request: replace(request, row=23) if request.number in {24, 33} else request,
        WRITE,
    )
    (ledger,) = judge_record(entries).ledgers
    assert (ledger.acknowledged, ledger.failed, ledger.unknown) == (74, 8, 0)


def test_two_primaries_at_the_end_violate_invariant() -> None:
    for invariants, outcome in (((NOTHING_LOST, ONE_PRIMARY), EXCEEDED), ((NOTHING_LOST,), PASSED)):
        verdict = judge_record(
            _write_drill(*invariants).instance(FIRST, "primary").instance(SECOND, "primary").entries()
        )
        assert verdict.outcome == outcome
        assert has_reason(verdict, f"at the end {FIRST} and {SECOND} both") is (outcome == EXCEEDED)
        unmet = [requirement.name for requirement in list_requirements(verdict) if not requirement.met]
        assert unmet == ([ONE_PRIMARY] if outcome == EXCEEDED else [])


def test_unreachable_instance_is_not_a_second_primary() -> None:
    verdict = judge_record(
        _write_drill(ONE_PRIMARY).instance(FIRST, "primary").instance(SECOND, "primary", error="gone").entries()
    )
    assert verdict.outcome == PASSED


def test_sample_drill_has_all_three_write_outcomes() -> None:
    outcomes = [request.outcome for request in _write_drill().requests if request.probe == WRITE]
    assert {outcome: outcomes.count(outcome) for outcome in (OK, FAILED, UNKNOWN)} == {OK: 74, FAILED: 9, UNKNOWN: 1}


def test_lagging_replica_does_not_prove_loss_while_primary_is_unreachable() -> None:
    drill = _write_drill().instance(FIRST, "", error="no answer").instance(SECOND, "replica", missing=[72, 73])
    verdict = judge_record(drill.entries())
    assert (verdict.outcome, verdict.ledgers[0].lost) == (INVALID, ())
    assert has_reason(verdict, "no primary was queried, and a replica is missing 2 rows")


def test_report_does_not_rule_out_loss_without_a_primary() -> None:
    drill = RecordBuilder(duration=20, after=10).probe(WRITE, SQL_WRITE)
    drill.instance(FIRST, "replica", missing=[3]).instance(SECOND, "replica", missing=[3])
    verdict = judge_record(drill.entries())
    assert verdict.ledgers[0].unchecked == ("primary",)
    assert "none known to be lost" in verdict_text.describe_ledger(verdict.ledgers[0])
    assert "lost" not in verdict_text.verdict_headline(verdict)


def test_invalid_run_with_lost_writes_does_not_count_as_measurement() -> None:
    drill = _write_drill().instance(FIRST, "primary", missing=[3])
    assert judge_record(drill.entries()).is_valid
    verdict = judge_record(drill.entries()[:-1])
    assert (verdict.outcome, verdict.is_valid) == (LOST, False)
