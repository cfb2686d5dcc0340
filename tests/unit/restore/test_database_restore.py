"""Database restore planning, the journal, and reading archives from a vault."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.clock import SystemClock
from drkit.common.errors import (
    ConfigurationError,
    DrkitError,
    PreflightFailed,
    TargetNotEmpty,
    VaultUnreachable,
    VerificationFailed,
)
from drkit.common.progress import PlainReporter
from drkit.restore import extract_files
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.planner import build_plan
from drkit.restore.engine.prepare import plan_restore
from drkit.sources.commands.dump_step import LoadedDump
from drkit.sources.postgres.restore.database_steps import CreateRoles, LoadDatabase
from drkit.sources.postgres.restore.target_database import match_database
from drkit.steps.base import RestorePlan
from drkit.steps.plan_findings import PlanCode, with_code
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import StatusEntry, read_history
from drkit.steps.restore_summaries import RunStatus, journal_paths, read_summaries
from drkit.target.gate.rebuild_steps import CloseGate
from drkit.vault.base import VaultReader
from drkit.vault.points.archive_reader import stream_archive
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import SourceArchives
from tests.support.builders import NOON, descriptor, failed, point, point_id, source
from tests.support.restore.planning import actions
from tests.support.restore.step_runner import (
    StepRunner,
    make_backups,
    make_config,
    make_plan,
    summary_of,
    write_journal,
)
from tests.support.streams import stream
from tests.support.vault.memory_vault import MemoryVault


def _plan(databases: list[str], *names: str) -> RestorePlan:
    backups = _planning(*map(source, dict.fromkeys((*names, "globals/a"))), databases=databases)
    return _build(backups, only=names)


def _build(backups: Backups, **options: Any) -> RestorePlan:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SystemClock, "now", lambda _: NOON + timedelta(hours=1))
        return plan_restore(backups, RestoreRequest(target="spare", **options))


def _load_details(restore_plan: RestorePlan, key: str) -> set[str]:
    """Return the values of one field across all load steps."""
    return {getattr(step, key) for step in restore_plan.steps_of(LoadDatabase)}


def test_plan_is_deterministic() -> None:
    assert _plan(["a", "b"], "database/a", "database/b") == _plan(["a", "b"], "database/a", "database/b")


def test_postgres_database_is_skipped_if_target_has_none() -> None:
    """The database is still required if it is the only one requested."""
    default = "database/postgres/main-db/postgres"
    shop = "database/postgres/main-db/shop"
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
        "roles a",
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


def _planning(
    *sources: SourceEntry, databases: Sequence[str] = ("a",), problems: tuple[DrkitError, ...] = ()
) -> Backups:
    """Return one recovery point that is an hour old, and the target ``spare``."""
    config = make_config(
        targets={"spare": {"databases": [{"name": name, "dsn": {"env": "DSN"}} for name in databases]}}
    )
    used = [entry.replace(details={"fingerprint": {"large_objects": 1}}) for entry in sources]
    newest = point(NOON, used)
    return make_backups(
        config,
        vaults={"databases": MemoryVault()},
        catalog=Catalog((newest,), problems),
        descriptors={newest.id: descriptor(NOON, used)},
    )


def test_complete_source_can_be_restored_from_incomplete_point() -> None:
    backups = _planning(source("database/a"), failed("database/b"))
    plan = _build(backups, point=point_id(NOON), only=("database/a",))
    assert ([entry.source for entry in plan.sources], plan.warnings) == (["database/a"], ())
    with pytest.raises(PreflightFailed, match="is incomplete: database/b failed"):
        _build(backups, point=point_id(NOON))


@pytest.mark.parametrize("operation", [Operation.RESTORE, Operation.EXTRACT])
@pytest.mark.parametrize(
    ("unusable", "refusal"),
    [(failed("database/b"), PreflightFailed), (source("database/b").replace(vault="former"), ConfigurationError)],
)
def test_gap_is_a_finding_that_has_to_be_accepted(
    operation: Operation, unusable: SourceEntry, refusal: type[DrkitError]
) -> None:
    backups = _planning(source("database/a"), unusable)
    request = RestoreRequest(operation=operation, target="spare", point=point_id(NOON))

    (gap,) = with_code(build_plan(backups, request).findings, PlanCode.GAP)
    with pytest.raises(refusal, match="database/b"):
        plan_restore(backups, request)

    accepted = plan_restore(backups, request.replace(allow_data_loss=True))
    assert [planned.source for planned in accepted.sources] == ["database/a"]
    assert gap in accepted.findings


def test_unused_backup_in_an_unconfigured_vault_is_no_gap() -> None:
    backups = _planning(source("database/a"), source("globals/a"), source("globals/shop/db").replace(vault="former"))

    plan = _build(backups, only=("database/a",), allow_data_loss=True)

    assert not plan.losses


def test_database_is_not_restored_without_its_roles() -> None:
    """A dump refers to the roles that own its objects."""
    with pytest.raises(PreflightFailed, match="is incomplete: globals/a failed"):
        _build(_planning(source("database/a"), failed("globals/a")), point=point_id(NOON), only=("database/a",))


def test_restore_with_no_database_or_roles_is_refused() -> None:
    backups = _planning(source("manifests"), source("globals/a"))
    for only in ((), ("manifests",)):
        with pytest.raises(PreflightFailed, match="no complete database backup"):
            _build(backups, only=only)
    assert actions(_build(backups, only=("globals",))) == ["roles"]


def test_unreachable_vault_warns_of_possibly_newer_backups() -> None:
    unreachable = VaultUnreachable(
        "vault offsite (ssh://box) cannot be reached\nssh: connect to host box port 23: timed out"
    )
    restore_plan = _build(_planning(source("database/a"), problems=(unreachable,)))
    assert restore_plan.warnings == ("there may be newer backups: vault offsite (ssh://box) cannot be reached",)


def test_database_is_matched_by_full_name_then_by_last_component() -> None:
    assert match_database("database/postgres/main-db/docfast", ["docfast"]) == "docfast"
    assert match_database("database/a/b", ["b", "a/b"]) == "a/b"
    assert match_database("database/a/b", ["a"]) is None


def test_plan_lists_its_sources_with_their_age() -> None:
    restore_plan = _plan(["a"], "database/a")
    assert [(entry.source, entry.age) for entry in restore_plan.sources] == [("globals/a", 3600), ("database/a", 3600)]
    assert not restore_plan.steps_of(CreateRoles)[0].all_roles
    assert _plan(["a"], "database/a", "globals/a").steps_of(CreateRoles)[0].all_roles


def test_plan_is_refused_if_database_was_removed_from_target(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSN", "dbname=a")
    with pytest.raises(PreflightFailed, match="no longer has database b"):
        StepRunner(
            _plan(["a", "b"], "database/a", "database/b"),
            [source("database/a"), source("database/b")],
            config=_planning().config,
        ).preflight()


def test_journal_records_plan_step_status_and_completion() -> None:
    log = write_journal(make_plan(target="Größe"))
    log.append(StatusEntry(step="load a", status=RunStatus.STARTED))
    assert read_history(log.path).plan == make_plan(target="Größe")
    assert read_history(log.path).steps == {"load a": RunStatus.STARTED}
    log.append(StatusEntry(step="load a", status=RunStatus.DONE, result=LoadedDump(records=3)))
    assert not summary_of(log.path).finished
    log.append(StatusEntry(status=RunStatus.FINISHED))
    assert read_history(log.path).steps == {"load a": RunStatus.DONE}
    assert read_history(log.path).results == {"load a": LoadedDump(records=3)}
    assert summary_of(log.path).finished


def test_truncated_journal_line_is_ignored() -> None:
    log = write_journal(make_plan(target="Größe"))
    log.append(StatusEntry(step="load a", status=RunStatus.STARTED))
    before = log.path.read_bytes()
    log.append(StatusEntry(step="load a", status=RunStatus.DONE))
    complete = log.path.read_bytes()
    for end in range(len(before), len(complete) - 1):
        log.path.write_bytes(complete[:end])
        assert read_history(log.path).steps == {"load a": RunStatus.STARTED}


def test_journal_without_a_plan_is_ignored() -> None:
    log = write_journal(make_plan(target="Größe"))
    log.path.write_bytes(b'{"pla')
    assert not list(read_summaries([log.path]))


def test_newest_journal_is_selected_per_target() -> None:
    assert not journal_paths("spare")
    for name in ("20260301T000000Z-ffffff", "20260302T000000Z-000000"):
        write_journal(make_plan(target="spare"), restore_id=name)
    write_journal(make_plan(target="other"), restore_id="20270101T000000Z-000000")
    assert journal_paths("spare")[0].stem == "20260302T000000Z-000000"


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
        return extract_files.extract_sources(
            tmp_path, SourceArchives([source()]), {"databases": MemoryVault()}, PlainReporter()
        )

    def write_concurrently(*_: object) -> None:
        monkeypatch.setattr("drkit.sources.interfaces.extraction.stream_archive", lambda *_: None)
        with pytest.raises(TargetNotEmpty, match="is being written to by process"):
            write()

    monkeypatch.setattr("drkit.sources.interfaces.extraction.stream_archive", write_concurrently)
    assert [path.exists() for path in write()] == [True]


def test_missing_connection_string_stops_a_rebuild_in_the_preflight() -> None:
    plan = make_plan(CloseGate(), LoadDatabase(source="database/a", database="a"), target="spare")
    context = StepRunner(plan, config=_planning().config).context

    with pytest.raises(ConfigurationError, match="DSN"):
        CloseGate.preflight(context)
