"""``drkit backups find``, ``points show --object`` and ``points diff``, with a real source of every kind."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from drkit.backup.browse.diff_points import diff_points
from drkit.backup.browse.find_items import find_items
from drkit.cli.main import app
from drkit.cluster.kube.resources import SECRETS
from drkit.common import state
from drkit.common.progress import PlainReporter
from drkit.service.console.pages.browse import ListItems
from drkit.service.console.request import ConsoleCall
from drkit_lab.postgres import LabPostgres
from tests.support.every_kind import EveryKind, every_kind
from tests.support.kube.api_server import LIST_VERBS

pytestmark = pytest.mark.hours


INVOICE = "volumes/docfast/uploads:invoice"


@pytest.fixture
def world(
    tmp_path: Path, postgres: LabPostgres, database: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[EveryKind]:
    with every_kind(tmp_path, postgres, database(), "unused") as created:
        monkeypatch.setattr("drkit.vault.site.open_site", lambda _, **__: created.site)
        yield created


def history(world: EveryKind, pattern: str) -> dict[str, list[str]]:
    """Return the last point of each version, by name."""
    return {
        item.name: ["missing"] * bool(item.missing_since) + [version.point for version in item.versions]
        for item in find_items(world.site, pattern, PlainReporter()).items
    }


def test_last_point_of_everything_that_was_deleted_is_found(world: EveryKind) -> None:
    world.back_up()
    good = world.back_up().descriptor.id
    for example in world.examples.values():
        if example.empty:
            example.empty()
    newest = world.back_up().descriptor.id

    assert history(world, "inv*ce") == {INVOICE: ["missing", good]}
    assert history(world, "shop/service/") == {"manifests/shop/Service/sql": ["missing", good]}
    assert history(world, "orders") == {"database/shop:public.orders": ["missing", good]}
    assert history(world, "db0") == {"command/shop/db:db0": ["missing", good]}
    assert history(world, "database/shop") == {"database/shop": [newest, good]}

    printed = CliRunner().invoke(app, ["backups", "find", "invoice"]).stdout
    assert printed.index(INVOICE) < printed.index("MISSING") < printed.index(good)
    assert CliRunner().invoke(app, ["backups", "find", "typo"]).exit_code == 15


def test_console_lists_the_items_of_every_kind_under_the_names_that_find_prints(
    world: EveryKind, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ConsoleCall, "site", lambda _: world.site)
    call = ConsoleCall(world.site.file, PlainReporter())

    def walk(request: ListItems) -> Iterator[str]:
        for item in request.answer(call).items:
            yield from walk(request.replace(folder=request.folder + item.label)) if item.is_folder else [item.name]

    point = world.back_up().descriptor.id
    sources = [source.name for source in ListItems(point=point).answer(call).sources]
    assert sources == sorted(source.name for source in world.sources())
    names = {name for source in sources for name in walk(ListItems(point=point, source=source))}
    assert {INVOICE, "manifests/shop/Service/sql", "command/shop/db:db0", "database/shop:public.orders"} <= names
    assert names == {name for source in sources for name in history(world, f"{source}?") if name not in sources}


def test_second_search_trusts_only_its_own_cache_of_existing_points(world: EveryKind) -> None:
    volume = world.sources("volumes/docfast/uploads")
    old = world.back_up(volume).descriptor
    (world.volume / "invoice").write_text("corrected")
    new = world.back_up(volume).descriptor
    expected = {INVOICE: [new.id, old.id]}
    assert history(world, "invoice") == expected

    cache = state.cache_dir() / "listings/shop"
    first, second = cache.iterdir()
    shutil.copy(first, second)
    assert history(world, "invoice") == expected, "an entry under another name is read again"

    vault = world.vaults["cluster"]
    shutil.rmtree(vault.linked(vault.linked_name("shop", volume[0].name)).repository.url)
    assert history(world, "invoice") == expected, "no archive is read"

    vault.delete([archive.name for archive in vault.archives() if old.id in archive.name])
    assert history(world, "invoice") == {INVOICE: [new.id]}
    assert len(list(cache.iterdir())) == 1


def test_large_volume_is_read_only_on_request(world: EveryKind, monkeypatch: pytest.MonkeyPatch) -> None:
    point = world.back_up(world.sources("volumes/docfast/uploads")).descriptor.id
    monkeypatch.setattr("drkit.backup.browse.find_items._MAX_UNASKED_BYTES", 1)
    found = find_items(world.site, "invoice", PlainReporter())
    assert found.items == ()
    for pattern in (shlex.split(found.not_searched[0])[-1], "docfast/uploads:invoice"):
        assert history(world, pattern) == {INVOICE: [point]}


def test_each_source_is_compared_with_its_own_previous_backup(world: EveryKind) -> None:
    def changes(old: str = "") -> set[tuple[str, str]]:
        return {
            (change.source, change.change) for change in diff_points(world.site, old, "latest", PlainReporter()).changes
        }

    first = world.back_up().descriptor.id
    world.back_up(world.sources("database/shop", "globals/shop"))
    assert changes() == changes(first) == set()
    removed = INVOICE.partition(":")[0]
    for expected in ({(removed, "removed")}, set()):
        world.back_up([source for source in world.sources() if source.name != removed])
        world.back_up(world.sources("database/shop", "globals/shop"))
        assert changes() == expected
    assert history(world, "invoice") == {INVOICE: ["missing", first]}


def test_diff_says_what_it_has_not_compared(world: EveryKind) -> None:
    first = world.back_up().descriptor.id
    (world.volume / "invoice").unlink()
    world.back_up()
    only_database = world.back_up(world.sources("database/shop", "globals/shop")).descriptor.id

    with_newest = diff_points(world.site, first, "latest", PlainReporter())
    assert "file invoice" in [change.item for change in with_newest.changes]

    printed = CliRunner().invoke(app, ["backups", "diff", first, only_database]).stdout.splitlines()
    assert "not compared: database/shop: its rows were only counted" in printed
    assert printed[-2].endswith("only one of the backups has looked for that")
    assert printed[-1] == "no difference in what could be compared"


def test_diff_names_the_files_of_a_volume(world: EveryKind) -> None:
    source = INVOICE.partition(":")[0]
    directory = world.volume
    for name in ("same", "edited"):
        (directory / name).write_text("old")
    world.back_up(world.sources(source))

    (directory / "invoice").unlink()
    (directory / "edited").write_text("new")
    for number in range(22):
        (directory / f"{number:02}").touch()
    world.back_up(world.sources(source))

    changes = diff_points(world.site, "", "latest", PlainReporter()).changes
    assert [(change.change, change.item) for change in changes] == [
        ("changed", "files"),
        ("removed", "file invoice"),
        ("changed", "file edited"),
        *(("added", f"file {number:02}") for number in range(20)),
        ("added", "further files: 2"),
    ]


def test_printed_secret_is_masked(world: EveryKind) -> None:
    secrets = replace(SECRETS, verbs=LIST_VERBS)
    metadata = {"name": "login", "namespace": "shop", "annotations": {"last-applied": "c2VjcmV0"}}
    world.pod.memory.resources.append(secrets)
    world.pod.memory.add(secrets, {"metadata": metadata, "data": {"password": "c2VjcmV0"}})
    point = world.back_up(world.sources("manifests")).descriptor.id
    printed = CliRunner().invoke(app, ["backups", "show", point[-6:], "--object", "manifests/shop/secret/login"])
    assert "password: " in printed.stdout
    assert "c2VjcmV0" not in printed.output
    for name, code in (("manifests/shop", 2), ("manifests/shop/Secret/typo", 15), ("typo", 15)):
        assert CliRunner().invoke(app, ["backups", "show", "latest", "--object", name]).exit_code == code
