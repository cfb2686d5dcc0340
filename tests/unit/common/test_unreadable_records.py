"""A record that cannot be read is reported until it is repaired, or the user accepts its loss."""

import pytest

from drkit.common import formats, unreadable_records
from drkit.common.errors import NewerFormat
from drkit.common.state import VERSION_FILE, cache_dir, state_dir
from drkit.common.state_files import Journal, StateFile, list_unreadable_records


@pytest.fixture
def damaged() -> StateFile[int]:
    file = StateFile(state_dir() / "verify/a.json", int, default=0)
    file.write(1)
    file.path.write_text("damaged")
    return file


def test_repair_ends_the_report(damaged: StateFile[int]) -> None:
    assert damaged.read() == 0
    assert list_unreadable_records() == [damaged.path]

    damaged.path.write_text("1")
    assert not damaged.has_lost_content()


def test_new_record_hides_nothing_and_survives_the_acceptance(damaged: StateFile[int]) -> None:
    damaged.write(2)
    damaged.write(3)
    assert damaged.has_lost_content()

    unreadable_records.accept(damaged.path)
    assert (damaged.read(), list_unreadable_records()) == (3, [])
    assert (state_dir() / "unreadable/accepted/verify/a.json").read_text() == "damaged"


def test_removal_hides_nothing(damaged: StateFile[int]) -> None:
    damaged.remove()
    assert list_unreadable_records() == [damaged.path]


def test_write_after_a_transient_error_is_a_loss(damaged: StateFile[int]) -> None:
    value = damaged.read()
    damaged.path.write_text("5")
    damaged.write(value + 1)
    assert damaged.has_lost_content()


def test_record_is_reported_although_no_marker_can_be_written(damaged: StateFile[int]) -> None:
    (state_dir() / "unreadable").touch()
    assert damaged.has_lost_content()


def test_caches_are_dropped_silently() -> None:
    cached = StateFile(cache_dir() / "a", int, default=0)
    disposable = StateFile(state_dir() / "a", int, default=0, disposable=True)
    for file in (cached, disposable):
        file.path.write_text("damaged")
        file.write(file.read())

    assert list_unreadable_records() == []


def test_journal_reports_damage_but_not_a_crash() -> None:
    journal = Journal[str](state_dir() / "a.jsonl", str)
    journal.path.write_text('"first"\n"trunca')
    assert (list(journal.read()), list_unreadable_records()) == (["first"], [])
    journal.append("next")
    assert (list(journal.read()), list_unreadable_records()) == (["first", "next"], [])

    journal.path.write_text(journal.path.read_text().replace('"first', "?first"))
    assert (list(journal.read()), list_unreadable_records()) == (["next"], [journal.path])


@pytest.mark.parametrize("disposable", [False, True])
def test_running_process_leaves_the_state_alone_after_an_upgrade(disposable: bool) -> None:
    path = state_dir() / "a.json"
    StateFile(path, int, default=0).write(1)
    version = state_dir() / VERSION_FILE
    assert version.read_text() == str(formats.STATE.version)

    file = StateFile(path, str, default="", disposable=disposable)
    journal = Journal[str](path, str, disposable=disposable)
    version.write_text(str(formats.STATE.version + 1))

    for access in (file.read, file.remove, lambda: file.write("new"), journal.last, lambda: journal.append("new")):
        with pytest.raises(NewerFormat):
            access()

    assert set(path.parent.iterdir()) == {path, version}
    assert file.path.read_text() == "1"
