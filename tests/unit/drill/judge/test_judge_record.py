"""Judging a drill from its record file."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.common.errors import UsageError
from drkit.drill.judge.judge import judge_file, judge_record
from drkit.drill.record import FORMAT, BeginEntry, InstanceRows, ProbeResult, Recorder, to_line
from drkit.drill.verdict import INVALID, PASSED
from tests.support.drill.record_builder import typical_drill
from tests.support.drill.record_edits import page_drill


def test_file_gives_same_verdict_as_its_entries(tmp_path: Path) -> None:
    drill = typical_drill()
    path = drill.write(tmp_path / "record.jsonl")
    assert judge_file(path) == judge_file(path) == judge_record(drill.entries())


def test_record_from_two_writers_is_judged(tmp_path: Path) -> None:
    path = tmp_path / "record.jsonl"
    with Recorder(path, 0.0) as probes, Recorder(path, 0.0) as others:
        for entry in typical_drill().entries():
            (probes if isinstance(entry, ProbeResult) else others).write(entry)
    assert judge_file(path) == judge_record(typical_drill().entries())


def test_truncated_record_is_invalid(tmp_path: Path) -> None:
    path = page_drill().write(tmp_path / "record.jsonl")
    path.write_bytes(path.read_bytes()[:-10])
    verdict = judge_file(path)
    assert (verdict.outcome, verdict.reasons) == (INVALID, ("the record was truncated: it has no end entry",))


def test_unknown_entry_types_are_skipped(tmp_path: Path) -> None:
    """A newer drkit may add entry types without changing the format number."""
    path = page_drill().write(tmp_path / "record.jsonl")
    path.write_bytes(path.read_bytes() + b'{"entry":"weather","at":1.0,"rain":true}\n')
    assert judge_file(path).outcome == PASSED


def test_newer_format_is_rejected_with_drkit_version(tmp_path: Path) -> None:
    path = tmp_path / "record.jsonl"
    begin = json.loads(to_line(page_drill().entries()[0]))
    path.write_text(json.dumps({**begin, "format": FORMAT + 1, "version": "9.0.0", "moon": "full"}) + "\n")
    with pytest.raises(UsageError, match=f"format {FORMAT + 1}, and this drkit reads {FORMAT}") as raised:
        judge_file(path)
    assert "9.0.0" in raised.value.hint


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b"", "it has no begin"),
        (b"\x00\xff\n", "it has no begin"),
        (b'["begin"]\n', "it has no begin"),
        (b'{"entry":"begin","format":2}\n', "it has no begin"),
        (b'{"entry":"end","at":1.0,"outcome":"done"}\n', "it has no begin"),
    ],
)
def test_file_without_begin_entry_is_rejected(tmp_path: Path, text: bytes, message: str) -> None:
    path = tmp_path / "record.jsonl"
    path.write_bytes(text)
    with pytest.raises(UsageError, match=message) as raised:
        judge_file(path)
    assert "drkit drill run" in raised.value.hint


def test_concatenated_records_are_rejected(tmp_path: Path) -> None:
    path = page_drill().write(tmp_path / "record.jsonl")
    path.write_bytes(path.read_bytes() * 2)
    with pytest.raises(UsageError, match="more than one begin"):
        judge_file(path)


def test_unreadable_path_is_reported(tmp_path: Path) -> None:
    for path in (tmp_path / "nowhere.jsonl", tmp_path):
        with pytest.raises(UsageError, match="cannot be read"):
            judge_file(path)


@pytest.mark.parametrize(
    "damage",
    [
        {"due": "soon"},
        {"at": None},
        {"sent": float("nan")},
        {"due": float("inf")},
        {"number": 1.5},
        {"number": 10**30},
        {"outcome": "great"},
        {"row": "first"},
        {"row": 1, "timeline": "new"},
        {"probe": ["page"]},
    ],
    ids=str,
)
def test_malformed_request_is_rejected(tmp_path: Path, damage: dict[str, object]) -> None:
    path = page_drill().write(tmp_path / "record.jsonl")
    line = json.dumps({**json.loads(to_line(page_drill().requests[40])), **damage}).encode()
    path.write_bytes(path.read_bytes() + line + b"\n")
    with pytest.raises(UsageError, match="is not a drill record"):
        judge_file(path)


@pytest.mark.parametrize("change", [{"every": 0}, {"every": "often"}, {"timeout": -1.0}, {"window": -1.0}], ids=str)
def test_invalid_probe_timing_is_rejected(tmp_path: Path, change: dict[str, object]) -> None:
    begin, *others = page_drill().entries()
    assert isinstance(begin, BeginEntry)
    probes = [{**probe, **change} for probe in begin.drill["probes"]]
    path = tmp_path / "record.jsonl"
    entries = [replace(begin, drill={**begin.drill, "probes": probes}), *others]
    path.write_bytes(b"".join(to_line(entry) for entry in entries))
    with pytest.raises(UsageError, match="invalid drill"):
        judge_file(path)


@pytest.mark.parametrize(
    ("ranges", "refused"), [([["a", "b"]], True), ([[None, 2]], True), ([[1]], False), ([1], False)]
)
def test_malformed_row_ranges_are_skipped_or_rejected(tmp_path: Path, ranges: list[object], refused: bool) -> None:
    drill = typical_drill()
    path = drill.write(tmp_path / "record.jsonl")
    line = {"entry": InstanceRows.kind, "at": 73.0, "probe": "write/main-db", "instance": "x", "role": "replica"}
    path.write_bytes(path.read_bytes() + json.dumps({**line, "ranges": ranges}).encode() + b"\n")
    if refused:
        with pytest.raises(UsageError, match="is not a drill record"):
            judge_file(path)
    else:
        assert judge_file(path) == judge_record(drill.entries())
