"""Judging a drill from its record file."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.availability.drill.history import report_drill
from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import ProbeResult, Recorder
from drkit.availability.drill.verdict import INVALID, Verdict
from drkit.common.errors import UsageError
from tests.support.drill.record_builder import typical_drill
from tests.support.drill.record_edits import page_drill


def judge_file(path: Path) -> Verdict:
    return report_drill(path).replace(files=None)


def test_file_gives_same_verdict_as_its_entries(tmp_path: Path) -> None:
    drill = typical_drill()
    path = drill.write(tmp_path / "record.jsonl")
    assert judge_file(path) == judge_file(path) == judge_record(drill.entries())


def test_record_from_two_writers_is_judged(tmp_path: Path) -> None:
    path = tmp_path / "record.jsonl"
    probes = Recorder(path, 0.0)
    others = Recorder(path, 0.0)
    for entry in typical_drill().entries():
        (probes if isinstance(entry, ProbeResult) else others).write(entry)
    assert judge_file(path) == judge_record(typical_drill().entries())


def test_truncated_record_is_invalid(tmp_path: Path) -> None:
    path = page_drill().write(tmp_path / "record.jsonl")
    path.write_bytes(path.read_bytes()[:-10])
    verdict = judge_file(path)
    assert (verdict.outcome, verdict.reasons) == (INVALID, ("the record was truncated: it has no end entry",))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b"", "it has no begin"),
        (b"\x00\xff\n", "it has no begin"),
        (b'["begin"]\n', "another format"),
        (b'{"entry":"begin","format":2}\n', "another format"),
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
