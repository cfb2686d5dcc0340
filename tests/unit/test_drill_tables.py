"""Tests for building the documented drill tables from verdicts."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from bench import drill_table, prediction_table
from bench.drill_results import DrillRunSummary, WorstProbe, load_runs, summarize_verdict
from bench.drill_runs import SETTINGS, DrillCase, drill_cases, least_measured
from drkit.drill.verdict import Outage, ProbeSeries, Verdict, WriteSummary

HEADER_LINES = 2


def series(probe: str, kind: str, longest: float, predicted: float | None = None, error: float = 0.0) -> ProbeSeries:
    """Return the results of a probe that sends a request every 0.2 s."""
    outage = Outage(1.0, 1.0, 1.0 + longest, longest, 0.2, 1, 1)
    expected = None if predicted is None else error
    outages = (outage,) if longest else ()
    result = ProbeSeries(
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


def verdict(*series: ProbeSeries, outcome: str = "kept", lost: tuple[int, ...] = ()) -> Verdict:
    ledger = WriteSummary("write", 9, 0, 0, lost=lost)
    started = "2026-03-01T04:00:00Z"
    return Verdict("r", "worker-down", "", "c", started, outcome, (), (), (), (), series, (ledger,), 9.0)


def run(at: str, outcome: str = "kept", checks: str = "15/10/3", **worst: WorstProbe) -> DrillRunSummary:
    """Return a recorded run."""
    return DrillRunSummary("worker-down", at, outcome, checks, 0, worst)


def test_run_records_the_worst_probe_of_each_kind() -> None:
    """Sessions and the control probe are excluded."""
    page, other = series("page/a", "http", 44.0, 48.5, 8.5), series("page/b", "http", 20.0, 48.5, 8.5)
    session = replace(series("page/a", "http", 99.0), session=True)
    control = replace(series("control", "control", 99.0), window=None)
    summary = summarize_verdict(verdict(page, other, session, control, lost=(3,)), "15/10/3")
    assert summary.worst == {"http": WorstProbe(15.0, 44.0, 48.5, 8.5, 0.2, ("page/b",))}
    assert summary.lost == 1
    unpredicted = summarize_verdict(verdict(series("dns", "dns", 3.0)), "3/1/3").worst["dns"]
    assert (unpredicted.predicted, unpredicted.mispredicted) == (None, ())


def test_row_shows_the_prediction_and_how_often_it_held() -> None:
    runs = [
        run("2026-03-01", http=WorstProbe(15, 44.0, 48.5, 8.5, 0.2, ())),
        run("2026-03-02", http=WorstProbe(15, 57.2, 48.5, 8.5, 0.2, ())),
        run("2026-03-03", http=WorstProbe(15, 62.0, 68.0, 17.0, 0.2, ("page/b",))),
    ]
    found = list(prediction_table.rows(runs))[HEADER_LINES:]
    predicted = "48.5 ± 8.5 s or 68.0 ± 17.0 s"
    assert found == [f"| `worker-down` | 15/10/3 | HTTP | {predicted} | 57.2 s | 62.0 s | 2 of 3 runs |"]


def test_row_shows_median_and_worst_outage_against_the_window() -> None:
    short, long = WorstProbe(15, 3.0, None, None), WorstProbe(15, 47.8, None, None)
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


def test_run_without_per_probe_results_is_judged_by_its_worst_probe() -> None:
    runs = [
        run("2026-03-01", http=WorstProbe(30, 56.8, 48.5, 8.5)),
        run("2026-03-02", http=WorstProbe(30, 57.2, 48.5, 8.5)),
    ]
    assert next(iter(list(prediction_table.rows(runs))[HEADER_LINES:])).endswith("| 57.0 s | 57.2 s | 1 of 2 runs |")


def test_prediction_table_omits_invalid_and_unpredicted_runs() -> None:
    page = WorstProbe(15, 9.0, 8.5, 1.5, 0.2, ())
    runs = [
        run("2026-03-01", "invalid", http=replace(page, seconds=99.0)),
        run("2026-03-02", http=page, dns=WorstProbe(15, 3.0, None, None, 0.2, ())),
        run("2026-03-03", "exceeded", "3/1/3", http=page),
    ]
    assert [row.split(" | ")[1:3] for row in list(prediction_table.rows(runs))[HEADER_LINES:]] == [
        ["15/10/3", "HTTP"],
        ["3/1/3", "HTTP"],
    ]


def test_both_tables_have_a_cell_in_each_column() -> None:
    for rows in (drill_table.rows, prediction_table.rows):
        lines = list(rows(load_runs().values()))
        assert len(lines) > HEADER_LINES
        assert len({row.count("|") for row in lines}) == 1


def test_run_on_an_overloaded_machine_does_not_count() -> None:
    """A machine is overloaded if the control probe's latency reaches the probe interval."""
    page, control = series("page/a", "http", 44.0), replace(series("control", "control", 0.0), window=None)
    assert summarize_verdict(verdict(page, replace(control, latency_p99=0.19)), "15/10/3").is_usable
    assert not summarize_verdict(verdict(page, replace(control, latency_p99=0.5)), "15/10/3").is_usable
    assert not summarize_verdict(verdict(page, control, outcome="invalid"), "15/10/3").is_usable


def test_least_measured_scenario_runs_next() -> None:
    requested = drill_cases(["coredns-gone", "worker-down"])
    coredns, default, quick, last = requested
    assert last == DrillCase("coredns-gone", SETTINGS[1])
    assert least_measured(Counter(), Counter(), requested, 2) == coredns
    assert least_measured(Counter([coredns]), Counter([coredns, default]), requested, 2) == quick
    assert least_measured(Counter(), Counter({coredns: 6, default: 6}), requested, 2) == quick
    assert least_measured(Counter(requested[:3] * 2), Counter(), requested, 2) == last
    assert least_measured(Counter(requested * 2), Counter(), requested, 2) is None
