"""Everyday accidents in a running cluster. Each test leaves the namespace as it was backed up."""

from __future__ import annotations

import shlex
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from drkit.backup.browse.find_items import find_items
from drkit.backup.browse.read_backup import format_item, list_files
from drkit.cluster.kube.api import get_if_exists
from drkit.common import process
from drkit.common.errors import Interrupted, TargetNotEmpty, UsageError
from drkit.common.progress import PlainReporter
from drkit.restore.extract_files import extract
from drkit.restore.run import preview_restore, restore
from drkit.restore.undo import run as undo_run
from drkit.restore.undo.run import UndoResult
from drkit.sources.volumes.steps import MergeFiles
from drkit.steps.request import RestoreRequest
from tests.support.draws import draw
from tests.support.lab.live_wiki import BOOTSTRAP, CNPG, DEPLOYMENTS, WIKI, LiveWiki, live_wiki
from tests.support.waiting import until

pytestmark = pytest.mark.hours

SETTINGS = f"{WIKI}/configmaps/settings"
WEB = f"{DEPLOYMENTS}/web"
CLUSTER_KINDS = ("manifests", "volumes", "command")


@pytest.fixture(scope="module")
def wiki(tmp_path_factory: pytest.TempPathFactory, lab_directory: Path) -> Iterator[LiveWiki]:
    with live_wiki(tmp_path_factory.mktemp("wiki"), lab_directory) as running:
        running.back_up("database", "globals")
        running.back_up(*CLUSTER_KINDS)
        yield running


def here(*names: str, **options: Any) -> RestoreRequest:
    return RestoreRequest(target="here", only=names, **options)


def undo(wiki: LiveWiki, *names: str, reporter: PlainReporter | None = None, **options: Any) -> UndoResult:
    result = undo_run.undo(wiki.site, here(*names, **options), lambda _: None, reporter or PlainReporter())
    assert result.report is None or result.report.partial == ()
    return result


def revert(wiki: LiveWiki, result: UndoResult) -> UndoResult:
    _, _, *names, _, point = shlex.split(result.revert)
    return undo(wiki, *names, point=point)


@pytest.mark.slow
def test_deleted_file_is_found_and_the_application_keeps_running(wiki: LiveWiki) -> None:
    starts = len(wiki.starts)
    other = wiki.page.with_name("b.png")
    wiki.page.rename(other)
    wiki.back_up(*CLUSTER_KINDS)
    other.write_text("newer")

    result = undo(wiki, "wiki/pages:uploads/a.png")
    assert (wiki.page.read_text(), other.read_text(), len(wiki.starts)) == ("good", "newer", starts)

    revert(wiki, result)
    assert list(other.parent.iterdir()) == [other]

    wiki.page.write_text("edited")
    revert(wiki, undo(wiki, "wiki/pages:uploads/a.png"))
    assert wiki.page.read_text() == "edited"

    wiki.page.write_text("good")
    other.unlink()
    wiki.back_up(*CLUSTER_KINDS)


def test_application_is_stopped_for_the_undo_of_its_sqlite_database(wiki: LiveWiki) -> None:
    path = wiki.page.with_name("app.db")
    starts = len(wiki.starts)

    with closing(sqlite3.connect(path)) as application:
        application.executescript("PRAGMA journal_mode = WAL; CREATE TABLE notes AS SELECT 'good' AS body")
        wiki.back_up(*CLUSTER_KINDS)
        application.executescript("UPDATE notes SET body = 'oops'")
        undo(wiki, "wiki/pages:uploads/app.db")

    assert len(wiki.starts) == starts + 1
    with closing(sqlite3.connect(path)) as restored:
        assert restored.execute("SELECT body FROM notes").fetchall() == [("good",)]

    path.unlink()
    wiki.back_up(*CLUSTER_KINDS)


def test_undo_of_a_living_namespace_can_be_undone(wiki: LiveWiki) -> None:
    spec = wiki.api.get(WEB)["spec"]
    wiki.write("oops")
    wiki.plane.kubectl(
        "-n", "wiki", "patch", "configmap", "settings", "-p", '{"data": {"theme": "dark", "debug": "1"}}'
    )
    wiki.api.patch(WEB, {"metadata": {"labels": {"edited": "yes"}}})

    result = undo(wiki, "wiki")
    wiki.wait_for_pods()
    assert (wiki.read(), wiki.api.get(SETTINGS)["data"]) == (["good"] * 3, {"theme": "light"})
    assert [change.description.split()[0] for change in result.changes] == [
        "stop",
        "revert",
        "revert",
        "replace",
        "overwrite",
        "replace",
    ]

    revert(wiki, result)
    wiki.wait_for_pods()
    assert (wiki.read(), wiki.api.get(SETTINGS)["data"]) == (["oops"] * 3, {"theme": "dark", "debug": "1"})
    assert (wiki.starts[-1], wiki.api.get(WEB)["spec"]) == (("oops", "oops"), spec)
    assert "drkit" not in str(wiki.api.get(WEB))

    wiki.write("good")
    undo(wiki, "wiki/configmaps", "wiki/deployment.apps/web")


def test_names_of_find_work_in_other_commands(wiki: LiveWiki, tmp_path: Path) -> None:
    for pattern, content in {"a.png": "good", "wiki/ConfigMap/settings": "theme: light"}.items():
        (item,) = find_items(wiki.site, pattern, PlainReporter()).items
        (output,) = extract(wiki.site, here(item.name), tmp_path, PlainReporter()).files
        (file,) = filter(Path.is_file, [output, *output.rglob("*")])
        assert content in file.read_text()
    assert find_items(wiki.site, "database/articles", PlainReporter()).items[0].name == "database/wiki/db/articles"
    assert "theme" in format_item(wiki.site, "latest", "wiki/configmap/settings", PlainReporter()).text
    assert len(list_files(wiki.site, "latest", "wiki/pages:uploads/a.png", PlainReporter()).files) == 1


def test_restore_overwrites_nothing_and_offers_no_resume(wiki: LiveWiki) -> None:
    (refusal,) = preview_restore(wiki.site, here("database/articles"), PlainReporter()).refusals
    assert "drkit undo" in refusal.hint
    wiki.page.write_text("newer")
    for request in (here("volumes/wiki"), here()):
        with pytest.raises(TargetNotEmpty) as raised:
            restore(wiki.site, request, lambda _: None, PlainReporter())
        assert "--resume" not in raised.value.hint
    wiki.write("good")


def test_loss_without_a_save_is_named(wiki: LiveWiki) -> None:
    wiki.write("oops")
    wiki.note.unlink()

    result = undo(wiki, "wiki", no_save=True)

    (loss,) = (warning for warning in result.warnings if "lost for good" in warning)
    assert loss.endswith("database/wiki/db/articles, volumes/wiki/pages, command/wiki/notes")
    assert (wiki.read(), result.revert) == (["good"] * 3, "")


@pytest.mark.parametrize(("name", "index"), draw([("wiki/pages", 0), ("wiki/notes", 2)], 1))
def test_last_write_of_the_application_is_saved(wiki: LiveWiki, name: str, index: int) -> None:
    wiki.wait_for_pods()
    result = undo(wiki, name, reporter=_OnNote("waiting for pods to stop: wiki/web", lambda: wiki.write("last")))
    assert wiki.read()[index] == "good"
    revert(wiki, result)
    wiki.wait_for_pods()
    assert wiki.read()[index] == "last"
    wiki.write("good")


def test_interrupted_undo_starts_the_application(wiki: LiveWiki, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MergeFiles, "run", lambda *_: process.note_interrupt())
    with pytest.raises(Interrupted) as raised:
        undo(wiki, "wiki/pages")
    assert "to revert: drkit undo volumes/wiki/pages --point" in raised.value.hint
    assert "drkit" not in str(wiki.api.get(WEB))
    wiki.wait_for_pods()


def test_undo_interrupted_before_the_save_says_so(wiki: LiveWiki) -> None:
    def press_ctrl_c() -> None:
        raise KeyboardInterrupt

    wiki.wait_for_pods()
    with pytest.raises(Interrupted, match="no data was changed"):
        undo(wiki, "wiki/pages", reporter=_OnNote("waiting for pods to stop: wiki/web", press_ctrl_c))
    process.allow_spawning()  # drkit would have exited
    wiki.wait_for_pods()


def test_database_is_copied_under_another_name(wiki: LiveWiki) -> None:
    wiki.write("newer")
    undo(wiki, "database/articles", new_name="staging")
    assert (wiki.query(), wiki.query("staging")) == ("newer", "good")
    for name in ("wiki", "database/articles"):
        with pytest.raises(UsageError, match="--as"):
            undo(wiki, name, new_name="articles")
    wiki.write("good")


@pytest.mark.parametrize("case", draw(["restore", "terminating", "backed up since"], 1))
def test_deleted_namespace_starts_with_its_data(wiki: LiveWiki, case: str, capsys: pytest.CaptureFixture[str]) -> None:
    wiki.wait_for_pods()
    point = wiki.back_up(*CLUSTER_KINDS)
    wiki.api.delete(WIKI)
    wiki.starts.clear()

    if case == "restore":
        assert restore(wiki.site, here("wiki"), lambda _: None, PlainReporter()).partial == ()
    elif case == "terminating":
        wiki.api.patch(SETTINGS, {"metadata": {"finalizers": ["example.org/slow"]}})
        unblock = _OnNote("is being deleted", lambda: wiki.api.patch(SETTINGS, {"metadata": {"finalizers": None}}))
        result = undo(wiki, "wiki", point=point[-6:], reporter=unblock)
        assert result.remove == ("kubectl delete --ignore-not-found --wait=false namespaces/wiki",)
        assert "namespace wiki is being deleted" in capsys.readouterr().err
    else:
        wiki.back_up("manifests")
        until(lambda: get_if_exists(wiki.api, WIKI) is None)
        wiki.back_up(*CLUSTER_KINDS)
        wiki.plane.kubectl("create", "namespace", "wiki")
        wiki.back_up(*CLUSTER_KINDS)

        result = undo(wiki, "wiki")
        assert result.report
        assert (result.revert, result.report.differing_objects) == ("", 0), result.report.warnings

    wiki.wait_for_pods()
    assert (wiki.starts, wiki.read()) == ([("good", "good")], ["good"] * 3)
    assert wiki.api.get(f"{CNPG}/clusters/db")["spec"]["bootstrap"] == BOOTSTRAP
    assert wiki.api.get(f"{WIKI}/secrets/db-ca")["metadata"]["ownerReferences"][0]["name"] == "db"
    assert wiki.api.get(f"{CNPG}/poolers/pool")["spec"]["instances"] == 1
    assert "drkit" not in str([wiki.api.get(WEB), wiki.api.get(f"{CNPG}/clusters/db")])


class _OnNote(PlainReporter):
    """Acts when drkit prints a text."""

    def __init__(self, text: str, action: Callable[[], object]) -> None:
        super().__init__()
        self._text = text
        self._action = action

    def note(self, message: str) -> None:
        super().note(message)
        if self._text in message:
            self._action()
