"""Local drill history: run names, pruning and the newest verdict per scenario."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from drkit.availability.drill import history
from drkit.common.clock import SystemClock, parse_timestamp
from drkit.common.state import write_durably
from drkit.common.values import to_document
from tests.support.drill import example


@pytest.fixture(autouse=True)
def _state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def _write_verdict(scenario: str, hour: int, outcome: str) -> Path:
    started = datetime(2026, 11, 22, hour, 45, tzinfo=UTC)
    run = history.run_name(scenario, started)
    path = history.record_path(run).with_name(f"{run}.verdict.json")
    verdict = example.passed().replace(run=run, scenario=scenario, outcome=outcome, started=started)
    write_durably(path, json.dumps(to_document(verdict)))
    return path


def test_concurrent_drills_get_unique_run_names() -> None:
    """Cron jobs for two clusters must not share a record or revert notes."""
    with ThreadPoolExecutor(3) as pool:
        names = set(pool.map(lambda _: history.reserve_run_name("worker-down", SystemClock()), range(3)))
    assert len(names) == 3
    assert all(name.endswith("Z-worker-down") for name in names)


def test_old_records_are_pruned_but_verdicts_remain() -> None:
    _write_verdict("worker-down", 2, "passed")
    for day in range(1, history.RETAINED_RUNS + 3):
        path = history.record_path(history.run_name("worker-down", datetime(2026, 1, 1, tzinfo=UTC) + timedelta(day)))
        path.touch()
        path.with_suffix(".html").touch()
    other = history.record_path("20250101T000000Z-coredns-gone")
    other.touch()
    history.reserve_run_name("worker-down", SystemClock())
    names = sorted(file.name for file in history.drills_dir().glob("2026*"))
    assert len([name for name in names if name.endswith(".jsonl")]) == history.RETAINED_RUNS - 1
    assert len([name for name in names if name.endswith(".html")]) == history.RETAINED_RUNS - 1
    assert names[-1] == "20261122T024500Z-worker-down.verdict.json"
    assert other.exists()


def test_newest_verdict_is_returned_per_scenario() -> None:
    _write_verdict("worker-down", 4, "exceeded")
    _write_verdict("worker-down", 2, "passed")
    _write_verdict("coredns-gone", 3, "lost")
    started = parse_timestamp("2026-11-22T04:45:00+00:00")
    latest = history.newest_verdicts()
    assert (latest["worker-down"].run, latest["worker-down"].started) == ("20261122T044500Z-worker-down", started)
    assert (history.newest_verdicts("docfast"), history.newest_verdicts("another")) == (latest, {})
    assert {name: run.outcome for name, run in latest.items()} == {"worker-down": "exceeded", "coredns-gone": "lost"}


@pytest.mark.parametrize("text", ["", "{", "[]", "5", '{"outcome": 5}', "\udcff"])
def test_malformed_verdict_file_is_skipped(text: str) -> None:
    broken = _write_verdict("worker-down", 4, "passed")
    broken.write_text(text, encoding="utf-8", errors="surrogateescape")
    (broken.parent / "notes.verdict.json").write_text('{"outcome": "passed"}', encoding="utf-8")
    _write_verdict("worker-down", 2, "passed")
    assert [past.run for past in history.newest_verdicts().values()] == ["20261122T024500Z-worker-down"]
