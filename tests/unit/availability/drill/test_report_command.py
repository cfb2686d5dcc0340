"""``drkit drill list --last`` and ``run``: exit codes, report files, trends and usage errors."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from drkit.availability.drill import history
from drkit.availability.drill.record import BeginEntry, EndEntry, RecordEntry, record_journal
from drkit.availability.drill.resolved_scenario import HTTP, NOTHING_LOST, SQL_WRITE
from drkit.cli.main import app
from drkit.common.clock import parse_timestamp
from tests.support.drill.record_builder import NEW_PRIMARY, OLD_PRIMARY, RecordBuilder

RUN = "20261122T024500Z-worker-down"


pytestmark = pytest.mark.usefixtures("isolated_home")


def _run_command(*args: str) -> tuple[int, str]:
    """Run a ``drkit drill`` subcommand and return its exit code and output."""
    result = CliRunner().invoke(app, ["drill", *args])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, result.output


def _sample_drill(outage_seconds: float = 1.0) -> RecordBuilder:
    builder = RecordBuilder(steady=2, fault_at=3, duration=6, after=4).probe(
        "page", HTTP, window=2.0, outages=[(0.0, outage_seconds)]
    )
    return builder.probe("write", SQL_WRITE, window=5.0).requiring(NOTHING_LOST)


def _lose_writes(builder: RecordBuilder) -> RecordBuilder:
    missing = builder.acknowledged("write")[4:7]
    return builder.instance(OLD_PRIMARY, "primary", missing=missing).instance(NEW_PRIMARY, "replica", missing=missing)


def _remove_end_entry(path: Path) -> None:
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(line for line in lines if b'"entry":"end"' not in line))


@pytest.mark.parametrize(
    ("make", "damage", "status", "message"),
    [
        (_sample_drill, lambda _: None, 0, "passed: worker-down\npages:  down for 1.0 s"),
        (lambda: _sample_drill(3.0), lambda _: None, 20, "exceeded: worker-down\npages:  down for 3.0 s"),
        (lambda: _lose_writes(_sample_drill()), lambda _: None, 21, "lost: worker-down: 3 of "),
        (lambda: _lose_writes(_sample_drill(3.0)), _remove_end_entry, 21, "lost: worker-down: 3 of "),
        (lambda: _sample_drill(3.0), _remove_end_entry, 22, "invalid: worker-down: the record was truncated"),
    ],
    ids=["passed", "exceeded", "lost", "lost and invalid", "invalid"],
)
def test_exit_code_and_reports_match_verdict(
    tmp_path: Path, make: Callable[[], RecordBuilder], damage: Callable[[Path], None], status: int, message: str
) -> None:
    path = make().write(tmp_path / f"{RUN}.jsonl")
    damage(path)
    code, output = _run_command("list", "--record", str(path))
    assert (code, output.startswith(message)) == (status, True), output
    json_code, document = _run_command("list", "--record", str(path), "--json")
    parsed = json.loads(document)
    assert (json_code, parsed["exit_code"]) == (status, status)
    assert parsed == {**json.loads((tmp_path / f"{RUN}.verdict.json").read_text()), "files": parsed["files"]}
    assert "<!doctype html>" in (tmp_path / f"{RUN}.html").read_text().lower()


def test_unwritable_report_is_a_usage_error(tmp_path: Path) -> None:
    path = _sample_drill().write(tmp_path / f"{RUN}.jsonl")
    (tmp_path / f"{RUN}.verdict.json").mkdir()
    code, output = _run_command("list", "--record", str(path))
    assert (code, "cannot write the reports: Is a directory" in output) == (2, True), output


def test_newest_record_is_reported_by_default() -> None:
    code, output = _run_command("list", "--last")
    assert (code, "no drill was run on this machine" in output) == (2, True)
    _sample_drill().write(history.drills_dir() / "20261121T024500Z-worker-down.jsonl")
    _sample_drill(3.0).write(history.drills_dir() / f"{RUN}.jsonl")
    assert _run_command("list", "--last")[0] == 20


def _add_past_run(day: int, outage_seconds: float, cluster: str = "docfast", *, valid: bool = True) -> None:
    path = history.drills_dir() / f"202611{day:02}T024500Z-worker-down.jsonl"
    entries: list[RecordEntry] = []
    for entry in _sample_drill(outage_seconds).entries():
        if isinstance(entry, BeginEntry):
            started = f"2026-11-{day:02}T02:45:00.000Z"
            entries.append(replace(entry, run=path.stem, started=parse_timestamp(started), cluster=cluster))
        elif valid or not isinstance(entry, EndEntry):
            entries.append(entry)
    path.unlink(missing_ok=True)
    record_journal(path).extend(entries)
    _run_command("list", "--record", str(path))


def _trend(*args: str) -> dict[str, Any]:
    code, output = _run_command("list", "worker-down", "--json", *args)
    assert code == 0, output
    trend: dict[str, Any] = json.loads(output)
    return trend


def test_trend_covers_past_runs_and_reports_unreadable_ones(tmp_path: Path) -> None:
    for day, outage_seconds in ((1, 1.0), (2, 1.5), (3, 3.0)):
        _add_past_run(day, outage_seconds)
    _add_past_run(4, 6.0, valid=False)
    (history.drills_dir() / "20261105T024500Z-worker-down.verdict.json").write_text("{}")
    trend = _trend()
    assert [run["outcome"] for run in trend["runs"]] == ["passed", "passed", "exceeded", "invalid"]
    line = next(line for line in trend["lines"] if line["probe"] == "page")
    assert (line["median"], line["worst"], line["recent_runs"]) == (1.5, 3.0, 3)
    assert len(trend["unreadable"]) == 1
    assert "20261105T024500Z-worker-down" in trend["unreadable"][0]
    code, output = _run_command("list", "worker-down")
    assert (code, "4 runs: 2 passed, 1 exceeded, 1 invalid" in output) == (0, True)
    assert "skipped: 20261105T024500Z-worker-down" in output


def test_trend_excludes_other_clusters(tmp_path: Path) -> None:
    _add_past_run(1, 6.0, "docfast-lab")
    _add_past_run(2, 1.0)
    _add_past_run(3, 1.5)
    trend = _trend()
    line = next(line for line in trend["lines"] if line["probe"] == "page")
    assert (trend["cluster"], trend["other_clusters"], len(trend["runs"])) == ("docfast", ["docfast-lab"], 2)
    assert (line["worst"], line["recent_runs"]) == (1.5, 2)
    assert "excluded: runs on docfast-lab" in _run_command("list", "worker-down")[1]


@pytest.mark.parametrize(
    ("words", "message"),
    [(("list", "--record", "x.jsonl", "worker-down"), "expected either "), (("run",), "expected NAME… or --suite")],
)
def test_conflicting_or_missing_arguments_are_rejected(words: tuple[str, ...], message: str) -> None:
    code, output = _run_command(*words)
    assert (code, message in output) == (2, True)


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        (("run", "worker-dwon"), 2, "there is no scenario worker-dwon"),
        (("run", "--suite", "nihgtly"), 2, "there is no suite nihgtly"),
        (("run", "worker-down", "--plan", "--force", "luck"), 2, "--force luck: luck is not a known check"),
        (("revert", "--config", "none.yaml"), 4, "none.yaml"),
        (("list", "../worker-dwon"), 2, "no run of ../worker-dwon has a verdict on this machine"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_unknown_names_are_rejected_before_any_action(
    tmp_path: Path, words: tuple[str, ...], status: int, message: str
) -> None:
    (tmp_path / "drkit.yaml").write_text(
        "cluster: {name: c, kubeconfig: k}\nvaults: {a: {url: /v}}\n", encoding="utf-8"
    )
    code, output = _run_command(*words)
    assert (code, message in output) == (status, True), output
