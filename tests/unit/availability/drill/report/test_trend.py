"""Trends over past drills, and the report files that they are computed from."""

from __future__ import annotations

import json
import stat
from pathlib import Path
from statistics import median

from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill import history, record
from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import record_journal
from drkit.availability.drill.report import trend, verdict_text
from drkit.availability.drill.report.suite import SuiteResult
from drkit.availability.drill.verdict import INVALID, PASSED, Verdict
from drkit.cluster.views.workloads import DeploymentView
from drkit.common.clock import parse_timestamp
from drkit.common.values import to_document
from drkit_lab.plugin import PROVIDER
from tests.support.drill import example, record_builder
from tests.support.html_checks import EVIL


def _run(number: int, seconds: float, *, valid: bool = True) -> Verdict:
    verdict = example.passed()
    outage = verdict.series[0].outages[0].replace(seconds=seconds)
    page = verdict.series[0].replace(outages=(outage,), longest=seconds, beyond=seconds - 15)
    started = parse_timestamp(f"2026-11-22T02:45:00.{number:03}Z")
    outcome = PASSED if valid else INVALID
    return verdict.replace(run=f"run-{number}", started=started, outcome=outcome, series=(page, *verdict.series[1:]))


@given(
    st.lists(st.tuples(st.integers(1, 1000).map(lambda tenths: tenths / 10), st.booleans()), min_size=1, max_size=12),
    st.randoms(),
)
def test_median_and_worst_use_last_five_valid_runs(runs: list[tuple[float, bool]], random: object) -> None:
    verdicts = [_run(number, seconds, valid=valid) for number, (seconds, valid) in enumerate(runs)]
    random.shuffle(verdicts)  # type: ignore[attr-defined]  # hypothesis gives a random.Random
    line = trend.build_trend(example.SCENARIO, verdicts).lines[0]
    counted = [seconds for seconds, valid in runs if valid][-5:]
    assert line.recent_runs == len(counted)
    assert line.median == (median(counted) if counted else None)
    assert line.worst == max(counted, default=None)
    assert [point.seconds for point in line.points] == [seconds for seconds, _ in runs]


def test_other_scenarios_and_probes_without_window_are_excluded() -> None:
    result = trend.build_trend(
        example.SCENARIO, [*example.nightly_verdicts(), example.passed().replace(scenario="another")]
    )
    assert len(result.runs) == 13
    assert [line.probe for line in result.lines] == [
        "page/docfast.example",
        "sql-write/main-db",
        "sql-write/main-db (session)",
        "kube-api/k3s-mgr",
    ]


def test_text_trend_lists_runs_median_and_worst() -> None:
    lines = [
        " ".join(line.split())
        for line in trend.render_trend(trend.build_trend(example.SCENARIO, example.nightly_verdicts()))
    ]
    assert lines[0].startswith("worker-with-primary-down on docfast: 13 runs: 10 passed, 2 exceeded, 1 invalid")
    assert any("exceeded 31.0 ± 0.1 s exceeded 52.7 ± 0.2 s exceeded 23.8 ± 0.2 s no outage" in line for line in lines)
    assert lines[-3:-1] == ["median 13.1 s 22.3 s 23.8 s 0.0 s", "worst 14.9 s 25.3 s 23.8 s 0.0 s"]


def test_trend_with_stand_ins_has_disclaimer() -> None:
    caveats = PROVIDER.drill_caveats(
        [DeploymentView.model_validate({"metadata": {"namespace": "a", "name": "stand-in"}})]
    )
    verdicts = [verdict.replace(caveats=caveats) for verdict in example.nightly_verdicts()]
    label = "these windows neither prove nor refute what is claimed of the reference cluster"
    assert trend.render_trend(trend.build_trend(example.SCENARIO, verdicts))[1] == f"stand-ins: a/stand-in: {label}"
    assert label not in "".join(trend.render_trend(trend.build_trend(example.SCENARIO, example.nightly_verdicts())))


def test_trend_escapes_control_characters() -> None:
    verdict = example.passed().replace(run=EVIL, cluster=EVIL)
    verdict = verdict.replace(series=tuple(series.replace(probe=f"{series.probe}{EVIL}") for series in verdict.series))
    assert all(line.isprintable() for line in trend.render_trend(trend.build_trend(example.SCENARIO, [verdict])))


def test_reports_are_written_privately_next_to_record(tmp_path: Path) -> None:
    path = tmp_path / f"{example.RUN}.jsonl"
    record_journal(path).extend(example.entries())
    verdict = example.lost()

    written = history.write_reports(path, verdict, record.read_record(path))

    assert sorted(file.name for file in tmp_path.iterdir()) == [
        f"{example.RUN}.html",
        f"{example.RUN}.jsonl",
        f"{example.RUN}.verdict.json",
    ]
    assert all(stat.S_IMODE(file.stat().st_mode) == 0o600 for file in (written.verdict, written.page))
    assert history.verdict_file(written.verdict).read() == verdict

    document = json.loads(json.dumps(to_document(verdict.replace(files=written))))
    assert document["files"]["page"] == str(written.page)
    assert (document["outcome"], document["exit_code"]) == ("lost", 21)
    assert "77 of 1500" in written.page.read_text(encoding="utf-8")


def test_unreadable_verdict_files_are_reported_and_skipped(tmp_path: Path) -> None:
    for number, verdict in enumerate(example.nightly_verdicts()):
        (tmp_path / f"{number}.verdict.json").write_text(json.dumps(to_document(verdict)), encoding="utf-8")
    (tmp_path / "cut.verdict.json").write_text('{"run": ', encoding="utf-8")
    (tmp_path / "odd.verdict.json").write_text(
        json.dumps({**to_document(example.passed()), "outcome": "fine"}), encoding="utf-8"
    )
    verdicts, errors = history.read_verdicts(tmp_path)
    assert len(verdicts) == 13
    assert [error.split(" has no verdict")[0] for error in errors] == ["cut.verdict.json", "odd.verdict.json"]
    (as_json,) = history.store_suite(
        SuiteResult(suite="nightly", verdicts=tuple(verdicts)), verdicts[0].started
    ).reports
    assert json.loads(as_json.read_text(encoding="utf-8"))["exit_code"] == 20


def test_judged_record_is_reported_with_all_requirements(tmp_path: Path) -> None:
    builder = record_builder.typical_drill()
    path = builder.write(tmp_path / "20261122T024500Z-worker-down.jsonl")
    verdict = judge_record(record.read_record(path))
    written = history.write_reports(path, verdict, record.read_record(path))
    assert history.verdict_file(written.verdict).read() == verdict
    assert [(requirement.name, requirement.met) for requirement in verdict_text.list_requirements(verdict)][-3:] == [
        ("promoted", True),
        ("no acknowledged write lost", True),
        ("one primary", True),
    ]
    assert "load balancer check 14.1 s" in written.page.read_text(encoding="utf-8")


def test_unfinished_outage_is_never_reported_as_passing() -> None:
    verdict = judge_record(
        record_builder.RecordBuilder().probe("page/a", "http", every=0.1, window=15, outages=[(55, 5)]).entries()
    )
    assert verdict_text.verdict_headline(verdict) == "exceeded: page/a was down for 4.9 ± 0.1 s, ongoing"
    assert verdict_text.format_margin(verdict.series[0]) == "ongoing at the end"
    assert not verdict_text.list_requirements(verdict)[0].met
    assert not trend.build_trend(verdict.scenario, [verdict]).lines[0].points[0].within_window
