"""Declared data survives its files, also after a crash."""

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import pytest

from drkit.common.redaction import register_secret
from drkit.common.state_files import Journal, StateFile
from drkit.common.values import Ref, Timestamp, Value


class Sample(Value):
    at: Timestamp
    claim: Ref | None = None
    sizes: dict[Ref, int]
    text: str = ""


SAMPLE = Sample(at=datetime(2026, 1, 2, tzinfo=UTC), claim=Ref("wiki", "pages"), sizes={Ref("", "pv-1"): 1})


def test_times_and_names_are_text_only_in_the_file(tmp_path: Path) -> None:
    file: StateFile[Sample | None] = StateFile(tmp_path / "new" / "a.json", Sample, default=None)
    file.write(SAMPLE)
    assert file.read() == SAMPLE
    stored = json.loads(file.path.read_text())
    assert stored == {"at": "2026-01-02T00:00:00Z", "claim": "wiki/pages", "sizes": {"pv-1": 1}, "text": ""}


def test_a_file_name_that_is_not_utf_8_is_preserved(tmp_path: Path) -> None:
    name = b"caf\xe9".decode(errors="surrogateescape")
    file: StateFile[dict[str, Sample]] = StateFile(tmp_path / "a.json", dict[str, Sample], default={})
    file.write({name: SAMPLE.replace(text=name)})
    assert file.read()[name].text == name


def test_a_missing_file_or_another_format_gives_the_default(tmp_path: Path) -> None:
    file = StateFile(tmp_path / "a.json", int, default=7)
    assert file.read() == 7
    file.path.write_text("[]")
    assert file.read() == 7


def test_a_truncated_entry_costs_only_itself(tmp_path: Path) -> None:
    journal: Journal[Sample] = Journal(tmp_path / "a.jsonl", Sample)
    journal.append(SAMPLE)
    line = journal.path.read_bytes()
    for length in range(len(line) - 1):
        journal.path.write_bytes(line + line[:length])
        journal.append(SAMPLE.replace(text="next"), sync=False)
        assert [entry.text for entry in journal.read()] == ["", "next"]


def test_an_entry_of_another_format_is_an_error(tmp_path: Path) -> None:
    journal: Journal[Sample] = Journal(tmp_path / "a.jsonl", Sample)
    journal.path.write_text('{"other": 1}\n')
    with pytest.raises(ValueError, match="Field required"):
        list(journal.read())


def test_concurrent_entries_are_all_recorded_without_secrets(tmp_path: Path) -> None:
    secret = register_secret("a secret of the journal's test")
    journal: Journal[str] = Journal(tmp_path / "a.jsonl", str)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: journal.append(f"{number} {secret}", sync=False), range(500)))
    assert sorted(journal.read()) == sorted(f"{number} ***" for number in range(500))
    assert journal.path.stat().st_mode & 0o777 == 0o600


def test_a_copy_cannot_get_an_unknown_field() -> None:
    with pytest.raises(TypeError, match="Sample has no field txet"):
        SAMPLE.replace(txet="")
