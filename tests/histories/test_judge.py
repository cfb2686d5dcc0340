"""The judge is independent of drkit, and each of its checks can fail."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path

import grimp
import pytest

from tests.histories.judge.command import Command, Selector, Words
from tests.histories.judge.contents import DatabasePrograms, Values
from tests.histories.judge.invariants import Judge, Promise, Violation
from tests.histories.judge.state import Item, State, Volume
from tests.histories.judge.vaults import Entry, Point, Repository, VaultReader

BACKUP = "20270101T100000Z-aaaaaa"
SAVED = "20270101T110000Z-bbbbbb"
VOLUME = Volume(name="app1/data", node="one", path="/mnt/app1/data", identity="1", is_mounted=True)

SOURCES = f"volumes/app1/data  {BACKUP}  1 h\n"
CHANGES = "changes:\n  overwrite all files in volume app1/data\n"
SAVE = f"the current state is saved in backup {SAVED}\n"


@dataclass(kw_only=True)
class ListedVault(VaultReader):
    """A stand-in for the vaults, with the values of one volume by the id of each point."""

    contents: dict[str, set[str]] = field(default_factory=dict)

    def points(self, config: Path) -> list[Point]:  # noqa: ARG002 - there is only one vault
        vault = Repository("", "")
        entries = {point: Entry(vault, {"name": "volumes/app1/data", "archive_id": point}) for point in self.contents}
        return [Point(point, point == SAVED, [entry]) for point, entry in entries.items()]

    def _read(self, entry: Entry) -> Values:
        return frozenset(self.contents[entry.fields["archive_id"]])


def state(**files: str) -> State:
    items = {Item("one", f"{VOLUME.path}/{name}"): frozenset({value}) for name, value in files.items()}
    return State(items=items, volumes=(VOLUME,))


def command(line: str, before: State, after: State, output: str = "") -> Command:
    words = Words(tuple(line.split()))
    return Command(
        words=words, typed=words, config=Path(), status=0, output=output, before=before, after=after, started=100
    )


def judge_with(**contents: set[str]) -> Judge:
    """Return a judge that has seen a backup of the page ``old``."""
    points = {BACKUP: contents.get("backup", {"old"}), SAVED: contents.get("saved", {"new"})}
    vaults = ListedVault(borg="", scratch=Path(), programs=DatabasePrograms(environment={}), contents=points)

    judge = Judge(vaults=vaults)
    judge.judge(command("backups", state(page="old"), state(page="old")))
    return judge


def broken(violations: Iterable[Violation]) -> set[Promise]:
    return {violation.promise for violation in violations}


UNDO = command("undo app1/data", state(page="new"), state(page="old"), SOURCES + CHANGES + SAVE)


def test_judge_imports_nothing_of_drkit() -> None:
    graph = grimp.build_graph("tests", "drkit", "drkit_lab", cache_dir=None)

    assert graph.chain_exists("tests.histories.owner", "drkit", as_packages=True)
    assert not graph.chain_exists("tests.histories.judge", "drkit", as_packages=True)


@pytest.mark.parametrize(
    ("status", "line", "is_true"),
    [
        (0, "restored in 1.0 s; state of 2027-01-01T10:00:00Z from vault cluster; files match the backup", True),
        (0, "restored in 1.0 s; state of 2027-01-01T10:30:00Z from vault cluster; files match the backup", False),
        (3, "restored in 1.0 s; files match the backup", False),
        (0, "partially restored in 1.0 s; items not restored: 1", False),
        (0, "nothing to restore from this backup", False),
        (16, "error: the vault is locked", True),
        (16, "error: nothing was changed: the vault is locked", False),
        (0, "error: the vault is locked", False),
        (0, "", False),
    ],
)
def test_last_line_has_to_agree_with_what_has_happened(status: int, line: str, is_true: bool) -> None:
    violations = judge_with().judge_result(replace(UNDO, status=status, output=f"{UNDO.output}{line}\n"))

    assert broken(violations) == (set() if is_true else {Promise.TRUE_RESULT})


def test_correct_undo_passes() -> None:
    assert judge_with().judge(UNDO) == []


@pytest.mark.parametrize(
    ("undo", "promise"),
    [
        (replace(UNDO, output=SOURCES + CHANGES), Promise.SAVED),
        (replace(UNDO, before=state(page="new", upload="unsaved")), Promise.SAVED),
        (replace(UNDO, streamed=frozenset({"streamed-app1-1"})), Promise.SAVED),
        (replace(UNDO, output=SOURCES + SAVE), Promise.PREVIEWED),
        (replace(UNDO, after=state(page="other")), Promise.AS_ASKED),
        (replace(UNDO, after=state(page="old", upload="new")), Promise.AS_ASKED),
        (replace(UNDO, typed=Words(("undo", "app1/data:upload"))), Promise.AS_ASKED),
    ],
    ids=["unnamed-point", "not-in-point", "write-during-undo", "no-preview", "wrong-file", "added-file", "wider-hint"],
)
def test_wrong_undo_breaks_a_promise(undo: Command, promise: Promise) -> None:
    assert broken(judge_with().judge(undo)) == {promise}


@pytest.mark.parametrize(
    ("source", "promises"),
    [("", {Promise.SAVED}), ("volumes/app1/other", {Promise.SAVED}), ("volumes/app1/data", set())],
)
def test_only_a_named_loss_is_excused(source: str, promises: set[Promise]) -> None:
    output = f"{SOURCES}warning: lost for good: {source}\n{CHANGES}"
    undo = command("undo app1/data --no-save", UNDO.before, UNDO.after, output)

    assert broken(judge_with().judge(undo)) == promises


def test_object_without_a_namespace_can_be_named() -> None:
    selector = Selector.parse("manifests/-/namespaces/app1")

    assert selector.selects_object("Namespace app1")
    assert not selector.selects_object("ConfigMap app1/settings")


@pytest.mark.parametrize(("files", "promises"), [([], {Promise.AS_ASKED}), (["app.db"], set())])
def test_only_a_volume_with_files_may_be_kept(files: list[str], promises: set[Promise]) -> None:
    """A file counts even if it has no write, as an SQLite database with an empty table."""
    without_values = frozenset(Item("one", f"{VOLUME.path}/{name}") for name in files)
    reinstalled = State(items={}, without_values=without_values, volumes=(replace(VOLUME, identity="2"),))
    undo = command("undo app1/data", reinstalled, reinstalled, f"{SOURCES}changes:\n  keep volume app1/data\n")

    assert broken(judge_with().judge(undo)) == promises


def test_backup_must_have_the_live_data() -> None:
    backup = command("backup", state(page="new"), state(page="new"), f"backup {BACKUP}: complete\n")

    assert judge_with(backup={"new"}).judge(backup) == []
    assert broken(judge_with().judge(backup)) == {Promise.AS_ASKED}


@pytest.mark.parametrize(("removed", "promises"), [(BACKUP, set()), (SAVED, {Promise.SAVED})])
def test_prune_must_keep_what_an_undo_has_saved(removed: str, promises: set[Promise]) -> None:
    judge = judge_with()
    judge.judge(UNDO)

    assert isinstance(judge.vaults, ListedVault)
    del judge.vaults.contents[removed]

    assert broken(judge.judge(command("backups prune", UNDO.after, UNDO.after))) == promises


def test_revert_must_give_the_state_from_before() -> None:
    assert broken(judge_with().judge_revert(UNDO, UNDO.before)) == set()
    assert broken(judge_with().judge_revert(UNDO, UNDO.after)) == {Promise.AS_ASKED}


@pytest.mark.parametrize(("last_line", "seconds"), [("", 0), ("and 26 more: drkit status --json", 180)])
def test_application_without_a_row_loses_nothing_unless_the_table_is_cut(last_line: str, seconds: int) -> None:
    status = command("status", state(), state(), f"app1  the last 2 min of files\n{last_line}\n")

    assert status.stated_loss("app2") == seconds


def test_stored_key_must_keep_its_points() -> None:
    assert broken(judge_with().judge_keys({"key": {BACKUP}}, {"key": {BACKUP, SAVED}})) == set()
    assert broken(judge_with().judge_keys({"key": {BACKUP}}, {"key": {SAVED}})) == {Promise.SAVED}


@pytest.mark.parametrize(("loss", "promises"), [("2 min", set()), ("10 s", {Promise.RECOVERABLE})])
def test_safe_covers_the_writes_before_the_stated_loss(loss: str, promises: set[Promise]) -> None:
    """The page was written 100 seconds before the status, and is in no backup."""
    judge = judge_with(backup=set())
    status = command("status", state(page="old"), state(page="old"), f"k3s: SAFE\napp1  the last {loss} of files\n")

    assert broken(judge.judge_safe(status, [Path()])) == promises
