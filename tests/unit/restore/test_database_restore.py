"""Database restore planning, the journal, and reading archives from a vault."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.sql.connection import parse_dsn
from drkit.common.config.model import Config
from drkit.common.config.sections import DsnDatabase, Secret, Target, VaultConfig
from drkit.common.errors import DrkitError, PreflightFailed, TargetNotEmpty, VaultUnreachable, VerificationFailed
from drkit.common.progress import PlainReporter
from drkit.restore import extract_files
from drkit.restore.plan.planner import RestorePlanner
from drkit.restore.request import RestoreRequest
from drkit.sources.postgres.restore import database_plan
from drkit.sources.postgres.restore.database_actions import DatabaseRestore
from drkit.steps import restore_journal as journal
from drkit.steps.step_graph import RestorePlan, RolesDetails
from drkit.vault.points.archive_reader import stream_archive
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.selection import RecoverySet, SelectedSource
from drkit.vault.vault import VaultReader
from tests.support.builders import NOON, failed, point, source, verifier
from tests.support.streams import stream
from tests.support.vault.memory_vault import MemoryVault

NOW = NOON + timedelta(hours=1)


def _chosen(*names: str) -> list[SelectedSource]:
    sources = [source(name) for name in names]
    recovery_point = point(NOON, sources)
    return [SelectedSource(entry, recovery_point) for entry in sources]


def _plan(databases: list[str], *names: str, roles: tuple[str, ...] = ("globals/a",)) -> RestorePlan:
    return database_plan.build_database_plan(
        "spare", databases, RecoverySet(tuple(_chosen(*names))), _chosen(*roles), NOW
    )


def _load_details(restore_plan: RestorePlan, key: str) -> set[str]:
    """Return the values of one detail across all load steps."""
    return {getattr(step.details, key) for step in restore_plan.steps if step.action == database_plan.LOAD}


def _read(log: journal.Journal) -> journal.RestoreHistory:
    history = journal.read_journal(log)
    assert history is not None
    return history


def test_plan_is_deterministic() -> None:
    assert _plan(["a", "b"], "database/a", "database/b") == _plan(["a", "b"], "database/a", "database/b")


def test_postgres_database_is_skipped_if_target_has_none() -> None:
    """The database is still required if it is the only one requested."""
    default, shop = "database/postgres/main-db/postgres", "database/postgres/main-db/shop"
    restore_plan = _plan(["shop"], default, shop)
    assert _load_details(restore_plan, "source") == {shop}
    assert restore_plan.warnings == (f"{default} is skipped: target spare has no database for it",)
    assert restore_plan.skipped == (default,)
    assert _load_details(_plan(["shop", "postgres"], default, shop), "database") == {"shop", "postgres"}
    with pytest.raises(PreflightFailed, match="no database for"):
        _plan(["shop"], default)
    with pytest.raises(PreflightFailed, match="no database for"):
        _plan(["shop"], "database/postgres", "database/shop")


def test_roles_come_first_and_verification_precedes_publishing() -> None:
    steps = [step.id for step in _plan(["a"], "database/a").steps]
    assert steps == [
        "roles globals/a",
        *(f"{action} a" for action in ("create", "load", "analyze", "verify", "rename-database", "settings")),
    ]


@given(st.lists(st.sampled_from("abcdefgh"), min_size=1, max_size=8, unique=True))
def test_steps_depend_only_on_earlier_steps(databases: list[str]) -> None:
    restore_plan = _plan(databases, *(f"database/{name}" for name in databases))
    done: set[str] = set()
    for step in restore_plan.steps:
        assert step.id not in done
        assert set(step.needs) <= done
        done.add(step.id)
    assert _load_details(restore_plan, "database") == set(databases)


def test_source_without_a_target_database_is_refused() -> None:
    with pytest.raises(PreflightFailed, match=r"no database for database/b \(it has: a\)") as refused:
        _plan(["a"], "database/a", "database/b")
    assert "targets.spare.databases" in refused.value.hint


def _planning(*names: str, problems: tuple[DrkitError, ...] = ()) -> RestorePlanner:
    vault = VaultConfig(url="vault", passphrase=Secret(env="UNSET_VARIABLE"))
    spare = Target(databases=[DsnDatabase(name="a", dsn=Secret(env="UNSET_VARIABLE"))])
    config = Config(vaults={"databases": vault}, targets={"spare": spare})
    catalog = Catalog((point(NOON, [source(name) for name in names]),), problems)
    return RestorePlanner(config, {}, verifier(), catalog, NOW)


def test_complete_source_can_be_restored_from_incomplete_point() -> None:
    planning = _planning("database/a")
    incomplete = point(NOON, [source("database/a"), failed("database/b")])
    planning.catalog = Catalog((incomplete,), ())
    restore_plan, needed = planning.plan_databases(RestoreRequest(point=incomplete.id, only=("database/a",)), "spare")
    assert ([entry.source.name for entry in needed], restore_plan.warnings) == (["database/a"], ())
    with pytest.raises(PreflightFailed, match="is incomplete: database/b failed"):
        planning.plan_databases(RestoreRequest(point=incomplete.id), "spare")


def test_database_is_not_restored_without_its_roles() -> None:
    """A dump refers to the roles that own its objects."""
    planning = _planning("database/a")
    incomplete = point(NOON, [source("database/a"), failed("globals/a")])
    planning.catalog = Catalog((incomplete,), ())
    with pytest.raises(PreflightFailed, match="is incomplete: globals/a failed"):
        planning.plan_databases(RestoreRequest(point=incomplete.id, only=("database/a",)), "spare")


def test_restore_with_no_database_or_roles_is_refused() -> None:
    planning = _planning("manifests", "globals/a")
    for request in (RestoreRequest(), RestoreRequest(only=("manifests",))):
        with pytest.raises(PreflightFailed, match="no complete database backup"):
            planning.plan_databases(request, "spare")
    restore_plan, _ = planning.plan_databases(RestoreRequest(only=("globals",)), "spare")
    assert [step.action for step in restore_plan.steps] == [database_plan.ROLES]


def test_unreachable_vault_warns_of_possibly_newer_backups() -> None:
    unreachable = VaultUnreachable(
        "vault offsite (ssh://box) cannot be reached\nssh: connect to host box port 23: timed out"
    )
    restore_plan, _ = _planning("database/a", problems=(unreachable,)).plan_databases(RestoreRequest(), "spare")
    assert restore_plan.warnings == ("there may be newer backups: vault offsite (ssh://box) cannot be reached",)


def test_database_is_matched_by_full_name_then_by_last_component() -> None:
    assert database_plan.match_database("database/postgres/main-db/docfast", ["docfast"]) == "docfast"
    assert database_plan.match_database("database/a/b", ["b", "a/b"]) == "a/b"
    assert database_plan.match_database("database/a/b", ["a"]) is None


def test_plan_lists_its_sources_with_their_age() -> None:
    restore_plan = _plan(["a"], "database/a")
    assert [(entry.source, entry.age) for entry in restore_plan.sources] == [("globals/a", 3600), ("database/a", 3600)]
    assert not restore_plan.steps[0].details_as(RolesDetails).all
    assert _plan(["a"], "database/a", "globals/a").steps[0].details_as(RolesDetails).all


def test_plan_is_refused_if_database_was_removed_from_target() -> None:
    restore_plan = _plan(["a", "b"], "database/a", "database/b")
    config = Config(vaults={"databases": VaultConfig(url="vault", passphrase=Secret(env="UNSET_VARIABLE"))})
    work = DatabaseRestore(config, {}, restore_plan, {}, {"a": parse_dsn("dbname=a", "a")})
    with (
        pytest.raises(PreflightFailed, match="no longer has database b"),
        work.prepare("1", journal.RestoreHistory({})),
    ):
        pytest.fail("it began")


def test_journal_records_plan_step_status_and_completion() -> None:
    log = journal.create_journal("spare", "1", {"target": "Größe"})
    log.write(step="load a", status=journal.STARTED)
    assert _read(log).plan == {"target": "Größe"}
    assert _read(log).steps == {"load a": journal.STARTED}
    log.write(step="load a", status=journal.DONE, result={"rows": 3})
    assert not _read(log).finished
    log.write(status=journal.FINISHED)
    assert _read(log).steps == {"load a": journal.DONE}
    assert _read(log).results == {"load a": {"rows": 3}}
    assert _read(log).finished


def test_truncated_journal_line_is_ignored() -> None:
    log = journal.create_journal("spare", "1", {"target": "spare"})
    log.write(step="load a", status=journal.STARTED)
    before = log.path.read_bytes()
    log.write(step="load a", status=journal.DONE)
    complete = log.path.read_bytes()
    for end in range(len(before), len(complete) - 1):
        log.path.write_bytes(complete[:end])
        assert _read(log).steps == {"load a": journal.STARTED}


def test_journal_without_a_plan_is_ignored() -> None:
    log = journal.create_journal("spare", "1", {})
    log.path.write_bytes(b'{"pla')
    assert journal.read_journal(log) is None


def test_newest_journal_is_selected_per_target() -> None:
    assert journal.latest_journal("spare") is None
    for name in ("20260301T000000Z-ffffff", "20260302T000000Z-000000"):
        journal.create_journal("spare", name, {})
    journal.create_journal("other", "20270101T000000Z-000000", {})
    newest = journal.latest_journal("spare")
    assert newest is not None
    assert newest.path.stem == "20260302T000000Z-000000"


class _SlowVault(MemoryVault):
    """A vault that returns archives ten bytes at a time."""

    @contextmanager
    def open(self, name: str, path: str = "") -> Iterator[VaultReader]:
        with super().open(name, path) as reader:
            yield _SmallBlocks(reader)


class _SmallBlocks(io.RawIOBase):
    def __init__(self, reader: VaultReader) -> None:
        self._reader = reader

    def read(self, size: int = -1) -> bytes:
        return self._reader.read(min(10, size))


def _vault_with(content: bytes) -> MemoryVault:
    vault = _SlowVault()
    vault.create()
    with stream(content) as reader:
        vault.store("archive", reader, file_name="f")
    return vault


@given(st.binary(max_size=100))
def test_intact_archive_is_written_completely(content: bytes) -> None:
    written: list[bytes] = []
    sealed = source(archive="archive", size=len(content), sha256=hashlib.sha256(content).hexdigest())
    stream_archive(_vault_with(content), sealed, written.append)
    assert b"".join(written) == content


@pytest.mark.parametrize(("size", "sha256"), [(35, "00" * 32), (34, None), (36, None)])
def test_last_block_is_withheld_if_the_checksum_is_wrong(size: int, sha256: str | None) -> None:
    """The consumer must never be able to commit a corrupt stream."""
    content = b"x" * 35
    written: list[bytes] = []
    sealed = source(archive="archive", size=size, sha256=sha256 or hashlib.sha256(content).hexdigest())
    with pytest.raises(VerificationFailed, match="does not match its checksum"):
        stream_archive(_vault_with(content), sealed, written.append)
    assert b"".join(written) == content[:30]


def test_concurrent_extraction_into_one_directory_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The second process would delete the files of the first."""

    def write() -> list[Path]:
        return extract_files.extract_sources(tmp_path, [source()], {"databases": MemoryVault()}, PlainReporter())

    def write_concurrently(*_: object) -> None:
        monkeypatch.setattr(extract_files, "stream_archive", lambda *_: None)
        with pytest.raises(TargetNotEmpty, match="is being written to by process"):
            write()

    monkeypatch.setattr(extract_files, "stream_archive", write_concurrently)
    assert [path.exists() for path in write()] == [True]
