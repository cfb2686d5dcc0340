"""Tests for building the README's drill tables from verdicts."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from bench import drill_table, prediction_table
from bench.drill_results import Measured, Worst, kept, measured
from bench.drill_runs import SETTINGS, Pair, least_known, pairs
from drkit.drill.verdict import Ledger, Outage, Series, Verdict

HEAD = 2


def series(probe: str, kind: str, longest: float, predicted: float | None = None, error: float = 0.0) -> Series:
    """Return the results of a probe that sends a request every 0.2 s."""
    outage = Outage(1.0, 1.0, 1.0 + longest, longest, 0.2, 1, 1)
    expected = None if predicted is None else error
    outages = (outage,) if longest else ()
    result = Series(
        probe,
        kind,
        "",
        session=False,
        every=0.2,
        window=15.0,
        sent=100,
        failed=1,
        unknown=0,
        outages=outages,
        longest=longest,
        beyond=0.0,
        lateness_p99=0.0,
        latency_p50=0.0,
        latency_p99=0.0,
    )
    return replace(result, predicted=predicted, predicted_error=expected)


def verdict(*found: Series, outcome: str = "kept", lost: tuple[int, ...] = ()) -> Verdict:
    ledger = Ledger("write", 9, 0, 0, lost=lost)
    started = "2026-03-01T04:00:00Z"
    return Verdict("r", "worker-down", "", "c", started, outcome, (), (), (), (), found, (ledger,), 9.0)


def run(at: str, outcome: str = "kept", checks: str = "15/10/3", **worst: Worst) -> Measured:
    """Return a recorded run."""
    return Measured("worker-down", at, outcome, checks, 0, worst)


def test_a_run_is_kept_by_the_worst_probe_of_each_kind() -> None:
    """Sessions and the control probe are excluded."""
    page, other = series("page/a", "http", 44.0, 48.5, 8.5), series("page/b", "http", 20.0, 48.5, 8.5)
    session = replace(series("page/a", "http", 99.0), session=True)
    control = replace(series("control", "control", 99.0), window=None)
    found = measured(verdict(page, other, session, control, lost=(3,)), "15/10/3")
    assert found.worst == {"http": Worst(15.0, 44.0, 48.5, 8.5, 0.2, ("page/b",))}
    assert found.lost == 1
    unpredicted = measured(verdict(series("dns", "dns", 3.0)), "3/1/3").worst["dns"]
    assert (unpredicted.predicted, unpredicted.off) == (None, ())


def test_a_row_tells_the_prediction_and_how_many_runs_it_held_for() -> None:
    runs = [
        run("2026-03-01", http=Worst(15, 44.0, 48.5, 8.5, 0.2, ())),
        run("2026-03-02", http=Worst(15, 57.2, 48.5, 8.5, 0.2, ())),
        run("2026-03-03", http=Worst(15, 62.0, 68.0, 17.0, 0.2, ("page/b",))),
    ]
    found = list(prediction_table.rows(runs))[HEAD:]
    predicted = "48.5 ± 8.5 s or 68.0 ± 17.0 s"
    assert found == [f"| `worker-down` | 15/10/3 | HTTP | {predicted} | 57.2 s | 62.0 s | 2 of 3 runs |"]


def test_a_row_tells_what_users_noticed_and_what_they_were_to_notice() -> None:
    short, long = Worst(15, 3.0, None, None), Worst(15, 47.8, None, None)
    runs = [
        run("2026-03-01", http=short),
        run("2026-03-02", http=replace(short, seconds=4.0)),
        run("2026-03-03", "exceeded", "3/1/3", http=long, dns=short),
        run("2026-03-04", "invalid", http=long),
    ]
    assert list(drill_table.rows(runs)) == [
        "| scenario | checks | HTTP | DNS | runs | writes lost |",
        "|---|---|---|---|---|---|",
        "| `worker-down` | 15/10/3 | 3.5 / 4.0 of 15 s |  | 2 | 0 |",
        "| `worker-down` | 3/1/3 | **47.8 / 47.8 of 15 s** | 3.0 / 3.0 of 15 s | 1 | 0 |",
    ]


def test_what_was_kept_without_its_probes_is_judged_by_the_worst_one() -> None:
    runs = [
        run("2026-03-01", http=Worst(30, 56.8, 48.5, 8.5)),
        run("2026-03-02", http=Worst(30, 57.2, 48.5, 8.5)),
    ]
    assert next(iter(list(prediction_table.rows(runs))[HEAD:])).endswith("| 57.0 s | 57.2 s | 1 of 2 runs |")


def test_rows_are_of_valid_runs_of_which_something_was_predicted() -> None:
    page = Worst(15, 9.0, 8.5, 1.5, 0.2, ())
    runs = [
        run("2026-03-01", "invalid", http=replace(page, seconds=99.0)),
        run("2026-03-02", http=page, dns=Worst(15, 3.0, None, None, 0.2, ())),
        run("2026-03-03", "exceeded", "3/1/3", http=page),
    ]
    assert [row.split(" | ")[1:3] for row in list(prediction_table.rows(runs))[HEAD:]] == [
        ["15/10/3", "HTTP"],
        ["3/1/3", "HTTP"],
    ]


def test_both_tables_have_a_cell_in_each_column() -> None:
    for rows in (drill_table.rows, prediction_table.rows):
        lines = list(rows(kept().values()))
        assert len(lines) > HEAD
        assert len({row.count("|") for row in lines}) == 1


def test_a_run_of_a_busy_machine_does_not_count() -> None:
    """A machine is overloaded if the control probe's latency reaches the probe interval."""
    page, control = series("page/a", "http", 44.0), replace(series("control", "control", 0.0), window=None)
    assert measured(verdict(page, replace(control, latency_p99=0.19)), "15/10/3").counts
    assert not measured(verdict(page, replace(control, latency_p99=0.5)), "15/10/3").counts
    assert not measured(verdict(page, control, outcome="invalid"), "15/10/3").counts


def test_what_is_known_least_is_measured_next() -> None:
    requested = pairs(["coredns-gone", "worker-down"])
    coredns, default, quick, last = requested
    assert last == Pair("coredns-gone", SETTINGS[1])
    assert least_known(Counter(), Counter(), requested, 2) == coredns
    assert least_known(Counter([coredns]), Counter([coredns, default]), requested, 2) == quick
    assert least_known(Counter(), Counter({coredns: 6, default: 6}), requested, 2) == quick
    assert least_known(Counter(requested[:3] * 2), Counter(), requested, 2) == last
    assert least_known(Counter(requested * 2), Counter(), requested, 2) is None
