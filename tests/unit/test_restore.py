"""Database restore planning, the journal, and reading archives from a vault."""

from __future__ import annotations

import hashlib
import io
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.config.model import Config, DsnDatabase, Secret, Target, VaultConfig
from drkit.errors import DrkitError, PreflightFailed, TargetNotEmpty, VaultUnreachable, VerificationFailed
from drkit.observe.progress import PlainReporter
from drkit.points.catalogue import Catalogue
from drkit.points.select import Chosen, RecoverySet
from drkit.postgres.connection import parse
from drkit.restore import files, plan
from drkit.restore.engine import journal
from drkit.restore.planning import Asked, Planning
from drkit.restore.run import DatabaseRestore
from drkit.restore.stream import feed
from tests.contract.memory_vault import MemoryVault
from tests.contract.streams import stream
from tests.unit.builders import NOON, failed, point, source, verifier

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.restore.engine.plan import Plan
    from drkit.vault.port import Reader

NOW = NOON + timedelta(hours=1)


def _chosen(*names: str) -> list[Chosen]:
    sources = [source(name) for name in names]
    recovery_point = point(NOON, sources)
    return [Chosen(entry, recovery_point) for entry in sources]


def _plan(databases: list[str], *names: str, roles: tuple[str, ...] = ("globals/a",)) -> Plan:
    return plan.make("spare", databases, RecoverySet(tuple(_chosen(*names))), _chosen(*roles), NOW)


def _of(made: Plan, what: str) -> set[str]:
    """Return the values of one detail across all load steps."""
    return {step.details[what] for step in made.steps if step.action == plan.LOAD}


def _read(begun: journal.Journal) -> journal.History:
    history = journal.read(begun)
    assert history is not None
    return history


def test_a_plan_is_the_same_each_time() -> None:
    assert _plan(["a", "b"], "database/a", "database/b") == _plan(["a", "b"], "database/a", "database/b")


def test_a_servers_own_database_needs_no_place() -> None:
    """The database is still required if it is the only one requested."""
    default, shop = "database/postgres/main-db/postgres", "database/postgres/main-db/shop"
    restore_plan = _plan(["shop"], default, shop)
    assert _of(restore_plan, "source") == {shop}
    assert restore_plan.warnings == (f"{default} is skipped: target spare has no database for it",)
    assert _of(_plan(["shop", "postgres"], default, shop), "database") == {"shop", "postgres"}
    with pytest.raises(PreflightFailed, match="no database for"):
        _plan(["shop"], default)
    with pytest.raises(PreflightFailed, match="no database for"):
        _plan(["shop"], "database/postgres", "database/shop")


def test_roles_come_before_databases_and_proofs_last() -> None:
    steps = [step.id for step in _plan(["a"], "database/a").steps]
    assert steps == [
        "roles globals/a",
        *(f"{action} a" for action in ("create", "load", "analyze", "verify", "rename-database", "settings")),
    ]


@given(st.lists(st.sampled_from("abcdefgh"), min_size=1, max_size=8, unique=True))
def test_a_step_needs_only_what_stands_before_it(databases: list[str]) -> None:
    restore_plan = _plan(databases, *(f"database/{name}" for name in databases))
    done: set[str] = set()
    for step in restore_plan.steps:
        assert step.id not in done
        assert set(step.needs) <= done
        done.add(step.id)
    assert _of(restore_plan, "database") == set(databases)


def test_a_source_without_a_place_is_refused() -> None:
    with pytest.raises(PreflightFailed, match=r"no database for database/b \(it has: a\)") as refused:
        _plan(["a"], "database/a", "database/b")
    assert "clusters.spare.databases" in refused.value.hint


def _planning(*names: str, problems: tuple[DrkitError, ...] = ()) -> Planning:
    vault = VaultConfig(url="vault", passphrase=Secret(env="NOT_ASKED_FOR"))
    spare = Target(databases=[DsnDatabase(name="a", dsn=Secret(env="NOT_ASKED_FOR"))])
    config = Config(vaults={"databases": vault}, clusters={"spare": spare})
    catalog = Catalogue((point(NOON, [source(name) for name in names]),), problems)
    return Planning(config, {}, verifier(), catalog, NOW)


def test_what_is_asked_for_comes_from_a_point_that_lacks_something_else() -> None:
    planning = _planning("database/a")
    incomplete = point(NOON, [source("database/a"), failed("database/b")])
    planning.catalogue = Catalogue((incomplete,), ())
    restore_plan, needed = planning.databases(Asked(point=incomplete.id, only=("database/a",)), "spare")
    assert ([entry.source.name for entry in needed], restore_plan.warnings) == (["database/a"], ())
    with pytest.raises(PreflightFailed, match="is incomplete: database/b failed"):
        planning.databases(Asked(point=incomplete.id), "spare")


def test_a_database_is_not_restored_without_its_roles() -> None:
    """A dump refers to the roles that own its objects."""
    planning = _planning("database/a")
    incomplete = point(NOON, [source("database/a"), failed("globals/a")])
    planning.catalogue = Catalogue((incomplete,), ())
    with pytest.raises(PreflightFailed, match="is incomplete: globals/a failed"):
        planning.databases(Asked(point=incomplete.id, only=("database/a",)), "spare")


def test_a_restore_of_nothing_is_refused() -> None:
    planning = _planning("manifests", "globals/a")
    for request in (Asked(), Asked(only=("manifests",))):
        with pytest.raises(PreflightFailed, match="no complete database backup"):
            planning.databases(request, "spare")
    restore_plan, _ = planning.databases(Asked(only=("globals",)), "spare")
    assert [step.action for step in restore_plan.steps] == [plan.ROLES]


def test_what_may_hide_newer_backups_is_said() -> None:
    unreachable = VaultUnreachable("vault offsite (ssh://box) cannot be reached\nssh: connect to host box port 23: timed out")
    restore_plan, _ = _planning("database/a", problems=(unreachable,)).databases(Asked(), "spare")
    assert restore_plan.warnings == ("there may be newer backups: vault offsite (ssh://box) cannot be reached",)


def test_a_long_name_finds_its_place_by_its_end() -> None:
    assert plan.bind("database/postgres/main-db/docfast", ["docfast"]) == "docfast"
    assert plan.bind("database/a/b", ["b", "a/b"]) == "a/b"
    assert plan.bind("database/a/b", ["a"]) is None


def test_the_plan_shows_what_it_draws_on_and_how_old_that_is() -> None:
    restore_plan = _plan(["a"], "database/a")
    assert [(entry.source, entry.age) for entry in restore_plan.draws_on] == [("globals/a", 3600), ("database/a", 3600)]
    assert not restore_plan.steps[0].details["all"]
    assert _plan(["a"], "database/a", "globals/a").steps[0].details["all"]


def test_a_plan_whose_database_is_gone_from_the_target_is_refused() -> None:
    restore_plan = _plan(["a", "b"], "database/a", "database/b")
    config = Config(vaults={"databases": VaultConfig(url="vault", passphrase=Secret(env="NOT_ASKED_FOR"))})
    work = DatabaseRestore(config, {}, restore_plan, {}, {"a": parse("dbname=a", "a")})
    with pytest.raises(PreflightFailed, match="no longer has database b"), work.prepared("1", journal.History({})):
        pytest.fail("it began")


def test_a_journal_tells_what_was_written() -> None:
    log = journal.begin("spare", "1", {"target": "Größe"})
    log.write(step="load a", status=journal.STARTED)
    assert _read(log).plan == {"target": "Größe"}
    assert _read(log).steps == {"load a": journal.STARTED}
    log.write(step="load a", status=journal.DONE, result={"rows": 3})
    assert not _read(log).finished
    log.write(status=journal.FINISHED)
    assert _read(log).steps == {"load a": journal.DONE}
    assert _read(log).results == {"load a": {"rows": 3}}
    assert _read(log).finished


def test_a_line_that_was_cut_off_was_not_written() -> None:
    log = journal.begin("spare", "1", {"target": "spare"})
    log.write(step="load a", status=journal.STARTED)
    before = log.path.read_bytes()
    log.write(step="load a", status=journal.DONE)
    complete = log.path.read_bytes()
    for end in range(len(before), len(complete) - 1):
        log.path.write_bytes(complete[:end])
        assert _read(log).steps == {"load a": journal.STARTED}


def test_a_journal_without_a_plan_is_none() -> None:
    log = journal.begin("spare", "1", {})
    log.path.write_bytes(b'{"pla')
    assert journal.read(log) is None


def test_the_newest_journal_is_the_one_that_was_begun_last() -> None:
    assert journal.newest("spare") is None
    for name in ("20260301T000000Z-ffffff", "20260302T000000Z-000000"):
        journal.begin("spare", name, {})
    journal.begin("other", "20270101T000000Z-000000", {})
    newest = journal.newest("spare")
    assert newest is not None
    assert newest.path.stem == "20260302T000000Z-000000"


class _SlowVault(MemoryVault):
    """A vault that returns archives ten bytes at a time."""

    @contextmanager
    def open(self, name: str) -> Iterator[Reader]:
        with super().open(name) as reader:
            yield _SmallBlocks(reader)


class _SmallBlocks(io.RawIOBase):
    def __init__(self, reader: Reader) -> None:
        self._reader = reader

    def read(self, size: int = -1) -> bytes:
        return self._reader.read(min(10, size))


def _stored(content: bytes) -> MemoryVault:
    vault = _SlowVault()
    vault.create()
    with stream(content) as reader:
        vault.store("archive", reader, file_name="f")
    return vault


@given(st.binary(max_size=100))
def test_what_was_sealed_is_written_in_order(content: bytes) -> None:
    written: list[bytes] = []
    sealed = source(archive="archive", size=len(content), sha256=hashlib.sha256(content).hexdigest())
    feed(_stored(content), sealed, written.append)
    assert b"".join(written) == content


@pytest.mark.parametrize(("size", "sha256"), [(35, "00" * 32), (34, None), (36, None)])
def test_the_last_block_waits_for_the_checksum(size: int, sha256: str | None) -> None:
    """The consumer must never be able to commit a corrupt stream."""
    content = b"x" * 35
    written: list[bytes] = []
    sealed = source(archive="archive", size=size, sha256=sha256 or hashlib.sha256(content).hexdigest())
    with pytest.raises(VerificationFailed, match="does not match its checksum"):
        feed(_stored(content), sealed, written.append)
    assert b"".join(written) == content[:30]


def test_one_at_a_time_writes_into_a_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The second process would delete the files of the first."""

    def write() -> list[Path]:
        return files.write_out(tmp_path, [source()], {"databases": MemoryVault()}, PlainReporter())

    def write_concurrently(*_: object) -> None:
        monkeypatch.setattr(files, "feed", lambda *_: None)
        with pytest.raises(TargetNotEmpty, match="is being written to by process"):
            write()

    monkeypatch.setattr(files, "feed", write_concurrently)
    assert [path.exists() for path in write()] == [True]
