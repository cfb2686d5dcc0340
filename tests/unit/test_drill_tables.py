"""Tests for building the documented drill tables from verdicts."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from bench import drill_table
from bench.drill_results import DrillRunSummary, WorstProbe, load_runs, summarize_verdict
from bench.drill_runs import SETTINGS, DrillCase, drill_cases, least_measured
from drkit.common.clock import parse_timestamp
from drkit.drill.verdict import Outage, ProbeSeries, Verdict, WriteSummary

HEADER_LINES = 2


def series(probe: str, kind: str, longest: float) -> ProbeSeries:
    """Return the results of a probe that sends a request every 0.2 s."""
    outage = Outage(
        first_failure=1.0, last_failure=1.0, first_success=1.0 + longest, seconds=longest, error=0.2, failed=1, sent=1
    )
    outages = (outage,) if longest else ()
    return ProbeSeries(
        probe=probe,
        kind=kind,
        where="",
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


def verdict(*series: ProbeSeries, outcome: str = "passed", lost: tuple[int, ...] = ()) -> Verdict:
    ledger = WriteSummary(probe="write", acknowledged=9, failed=0, unknown=0, lost=lost)
    started = parse_timestamp("2026-03-01T04:00:00Z")
    return Verdict(
        run="r",
        scenario="worker-down",
        title="",
        cluster="c",
        started=started,
        outcome=outcome,
        reasons=(),
        notes=(),
        faults=(),
        recoveries=(),
        series=series,
        ledgers=(ledger,),
        ended=9.0,
    )


def run(at: str, outcome: str = "passed", checks: str = "15/10/3", **worst: WorstProbe) -> DrillRunSummary:
    """Return a recorded run."""
    return DrillRunSummary("worker-down", parse_timestamp(at), outcome, checks, 0, worst)


def test_run_records_the_worst_probe_of_each_kind() -> None:
    """Sessions and the control probe are excluded."""
    page, other = series("page/a", "http", 44.0), series("page/b", "http", 20.0)
    session = series("page/a", "http", 99.0).replace(session=True)
    control = series("control", "control", 99.0).replace(window=None)
    summary = summarize_verdict(verdict(page, other, session, control, lost=(3,)), "15/10/3")
    assert summary.worst == {"http": WorstProbe(15.0, 44.0)}
    assert summary.lost == 1


def test_row_shows_median_and_worst_outage_against_the_window() -> None:
    short, long = WorstProbe(15, 3.0), WorstProbe(15, 47.8)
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


def test_table_has_a_cell_in_each_column() -> None:
    lines = list(drill_table.rows(load_runs().values()))
    assert len(lines) > HEADER_LINES
    assert len({row.count("|") for row in lines}) == 1


def test_run_on_an_overloaded_machine_does_not_count() -> None:
    """A machine is overloaded if the control probe's latency reaches the probe interval."""
    page, control = series("page/a", "http", 44.0), series("control", "control", 0.0).replace(window=None)
    assert summarize_verdict(verdict(page, control.replace(latency_p99=0.19)), "15/10/3").is_usable
    assert not summarize_verdict(verdict(page, control.replace(latency_p99=0.5)), "15/10/3").is_usable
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
