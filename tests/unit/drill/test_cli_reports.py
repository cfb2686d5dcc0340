"""``drkit drill report`` and ``run``: exit codes, report files, trends and usage errors."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from xml.etree import ElementTree as ET

import pytest
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.drill import history
from drkit.drill.record import Begin, End, to_line
from drkit.drill.values import HTTP, NOTHING_LOST, SQL_WRITE
from tests.unit.drill.records import NEW_PRIMARY, OLD_PRIMARY, Story

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from drkit.drill.record import Entry

RUN = "20261122T024500Z-worker-down"


pytestmark = pytest.mark.usefixtures("elsewhere")


def _drill(*words: str) -> tuple[int, str]:
    """Run a ``drkit drill`` subcommand and return its exit code and output."""
    done = CliRunner().invoke(app, ["drill", *words])
    assert done.exception is None or isinstance(done.exception, SystemExit), done.exception
    return done.exit_code, done.output


def _story(out: float = 1.0) -> Story:
    builder = Story(steady=2, fault_at=3, lasts=6, after=4).probe("page", HTTP, window=2.0, out=[(0.0, out)])
    return builder.probe("write", SQL_WRITE, window=5.0).holding(NOTHING_LOST)


def _lost(made: Story) -> Story:
    missing = made.acknowledged("write")[4:7]
    return made.instance(OLD_PRIMARY, "primary", lacking=missing).instance(NEW_PRIMARY, "replica", lacking=missing)


def _unended(path: Path) -> None:
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(line for line in lines if b'"entry":"end"' not in line))


@pytest.mark.parametrize(
    ("make", "damage", "status", "says"),
    [
        (_story, lambda _: None, 0, "kept: every window"),
        (lambda: _story(3.0), lambda _: None, 20, "exceeded: page was down for 3.0 ± 0.5 s, 1.0 s more"),
        (lambda: _lost(_story()), lambda _: None, 21, "lost: 3 of "),
        (lambda: _lost(_story(3.0)), _unended, 21, "lost: 3 of "),
        (lambda: _story(3.0), _unended, 22, "invalid: the record was truncated"),
    ],
    ids=["kept", "exceeded", "lost", "lost and invalid", "invalid"],
)
def test_the_exit_code_is_the_verdict(
    tmp_path: Path, make: Callable[[], Story], damage: Callable[[Path], None], status: int, says: str
) -> None:
    path = make().write(tmp_path / f"{RUN}.jsonl")
    damage(path)
    code, output = _drill("report", str(path))
    assert (code, says in output.splitlines()[0]) == (status, True), output
    json_code, document = _drill("report", str(path), "--json")
    parsed = json.loads(document)
    assert (json_code, parsed["exit_code"]) == (status, status)
    assert parsed == {**json.loads((tmp_path / f"{RUN}.verdict.json").read_text()), "files": parsed["files"]}
    assert ET.parse(parsed["files"]["junit"]).getroot().get("errors") == ("1" if "invalid" in says else "0")  # noqa: S314 - made just now
    assert "<!doctype html>" in (tmp_path / f"{RUN}.html").read_text().lower()


def test_a_record_where_nothing_can_be_written_is_told_from_a_broken_one(tmp_path: Path) -> None:
    path = _story().write(tmp_path / f"{RUN}.jsonl")
    (tmp_path / f"{RUN}.verdict.json").mkdir()
    code, output = _drill("report", str(path))
    assert (code, "cannot write the reports: Is a directory" in output) == (2, True), output


def test_without_a_name_the_newest_record_is_reported() -> None:
    code, output = _drill("report")
    assert (code, "no drill was run on this machine" in output) == (2, True)
    _story().write(history.directory() / "20261121T024500Z-worker-down.jsonl")
    _story(3.0).write(history.directory() / f"{RUN}.jsonl")
    assert _drill("report")[0] == 20


def _past(day: int, out: float, cluster: str = "docfast", *, valid: bool = True) -> None:
    path = history.directory() / f"202611{day:02}T024500Z-worker-down.jsonl"
    entries: list[Entry] = []
    for entry in _story(out).entries():
        if isinstance(entry, Begin):
            started = f"2026-11-{day:02}T02:45:00.000Z"
            entries.append(replace(entry, run=path.stem, started=started, cluster=cluster))
        elif valid or not isinstance(entry, End):
            entries.append(entry)
    path.write_bytes(b"".join(to_line(entry) for entry in entries))
    _drill("report", str(path))


def _trend(*words: str) -> dict[str, Any]:
    code, output = _drill("report", "--trend", "worker-down", "--json", *words)
    assert code == 0, output
    trend: dict[str, Any] = json.loads(output)
    return trend


def test_a_trend_is_of_all_past_runs_of_a_scenario(tmp_path: Path) -> None:
    for day, outage_seconds in ((1, 1.0), (2, 1.5), (3, 3.0)):
        _past(day, outage_seconds)
    _past(4, 6.0, valid=False)
    (history.directory() / "20261105T024500Z-worker-down.verdict.json").write_text("{}")
    trend = _trend()
    assert [run["outcome"] for run in trend["runs"]] == ["kept", "kept", "exceeded", "invalid"]
    line = next(line for line in trend["lines"] if line["probe"] == "page")
    assert (line["median"], line["worst"], line["of"]) == (1.5, 3.0, 3)
    assert len(trend["unreadable"]) == 1
    assert "20261105T024500Z-worker-down" in trend["unreadable"][0]
    code, output = _drill("report", "--trend", "worker-down")
    assert (code, "4 runs: 2 kept, 1 exceeded, 1 invalid" in output) == (0, True)
    assert "skipped: 20261105T024500Z-worker-down" in output
    assert (tmp_path / "home/drkit/drills/worker-down.trend.html").is_file()


def test_a_trend_is_of_one_cluster(tmp_path: Path) -> None:
    _past(1, 6.0, "docfast-lab")
    _past(2, 1.0)
    _past(3, 1.5)
    trend = _trend()
    line = next(line for line in trend["lines"] if line["probe"] == "page")
    assert (trend["cluster"], trend["elsewhere"], len(trend["runs"])) == ("docfast", ["docfast-lab"], 2)
    assert (line["worst"], line["of"]) == (1.5, 2)
    assert "excluded: runs on docfast-lab" in _drill("report", "--trend", "worker-down")[1]
    assert "excluded: runs on docfast-lab" in (tmp_path / "home/drkit/drills/worker-down.trend.html").read_text()


@pytest.mark.parametrize(
    "words", [("report", "x.jsonl", "--trend", "worker-down"), ("run",), ("run", "a", "--suite", "b")]
)
def test_what_cannot_be_both_is_refused(words: tuple[str, ...]) -> None:
    code, output = _drill(*words)
    assert (code, "expected either " in output) == (2, True)


@pytest.mark.parametrize(
    ("words", "status", "says"),
    [
        (("run", "worker-dwon"), 2, "there is no scenario worker-dwon"),
        (("run", "--suite", "nihgtly"), 2, "there is no suite nihgtly"),
        (("run", "worker-down", "--plan", "--force", "luck"), 2, "--force luck: luck is not a known check"),
        (("undo", "--config", "none.yaml"), 4, "none.yaml"),
        (("report", "--trend", "../worker-dwon"), 2, "no run of ../worker-dwon has a verdict on this machine"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_what_there_is_not_is_said_before_anything_is_touched(
    tmp_path: Path, words: tuple[str, ...], status: int, says: str
) -> None:
    (tmp_path / "drkit.yaml").write_text(
        "cluster: {name: c, kubeconfig: k}\nvaults: {a: {url: /v}}\n", encoding="utf-8"
    )
    code, output = _drill(*words)
    assert (code, says in output) == (status, True), output
