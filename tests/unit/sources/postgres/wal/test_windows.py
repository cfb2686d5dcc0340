"""Recovery windows, gaps, timelines and retention of archived WAL."""

from __future__ import annotations

import struct
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import google_crc32c
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.progress import PlainReporter
from drkit.config.loader import parse_config
from drkit.sources.postgres.wal.archive import WalArchive, WalListing
from drkit.sources.postgres.wal.archiver import resume_segment
from drkit.sources.postgres.wal.derive_marks import ReceivedWal
from drkit.sources.postgres.wal.format import WalReader
from drkit.sources.postgres.wal.history import DumpChoice, choose_recovery, find_divergence, read_history
from drkit.sources.postgres.wal.marks import RecentCommits, ServerProfile, WalMark
from drkit.sources.postgres.wal.replication import Heartbeat
from drkit.sources.postgres.wal.spool import WalSpool
from drkit.sources.postgres.wal.windows import (
    ArchiveRecord,
    BaseBackup,
    SegmentPiece,
    StoredSegments,
    expired_records,
    recovery_windows,
)
from drkit_lab.rehearse import AttemptedWrite, account_for_writes
from tests.support.vault.memory_vault import MemoryVault

SEGMENT = 16 * 1024**2
SERVER = ServerProfile(major=17, architecture="vax", superuser="postgres", settings={})
CONFIG = parse_config(Path("drkit.yaml"), "vaults: {databases: {url: db, passphrase: {env: P}}}", Path)


def mark(day: int, **changes: Any) -> WalMark:
    """Return a mark of a server that writes one segment a day."""
    time = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(days=day)
    lsn = day * SEGMENT + 100
    plain = WalMark(time=time, floor=lsn, lsn=lsn, timeline=1, system="1", segment_bytes=SEGMENT, server=SERVER)
    return plain.replace(sources={"database/shop": "shop"}, **changes)


def record(name: str, day: int, **fields: Any) -> ArchiveRecord:
    return ArchiveRecord(name=name, stream="shop", chain="a", created=mark(day).time, size=0, sha256="", **fields)


def batch(day: int, suffix: str = "") -> ArchiveRecord:
    piece = SegmentPiece(end=100, complete=not suffix)
    return record(f"wal {day}", day, pieces={mark(day).segment_name(day): piece}, marks=(mark(day),))


def base(day: int, parent: str = "") -> ArchiveRecord:
    backup = BaseBackup(vault="databases", archive="", start=mark(day), end=mark(day), parent=parent)
    return record(f"base {day}", day, base=backup)


def test_the_commits_of_a_mark_are_stored_as_an_array() -> None:
    stored = mark(1, commits=RecentCommits(oldest_xid=3, newest_xid=9, committed=5)).model_dump_json()
    assert '"commits":[3,9,5]' in stored

    commits = WalMark.model_validate_json(stored).commits
    assert commits is not None
    assert commits.newest_xid == 9


def test_segment_names_follow_the_history() -> None:
    promoted = mark(300, timeline=3, history=((1, 255 * SEGMENT + 8), (2, 256 * SEGMENT)))
    assert [promoted.segment_name(number) for number in (254, 255, 256)] == [
        "0000000100000000000000FE",
        "0000000200000000000000FF",
        "000000030000000100000000",
    ]


@pytest.mark.parametrize(("middle", "last"), [([batch(2)], 3), ([batch(2, ".partial")], 2), ([], 1)])
def test_a_window_ends_at_a_missing_or_partial_segment(middle: list[ArchiveRecord], last: int) -> None:
    (window,) = recovery_windows([batch(1), base(1), *middle, batch(3)])
    assert (window.end, window.has_gap) == (mark(last).time, last != 3)


def test_a_segment_is_assembled_from_the_fewest_pieces_up_to_a_hole() -> None:
    ranges = [(0, 10), (10, 20), (10, 30), (25, 40), (50, 60)]
    records = [record(str(end), 1, pieces={"a": SegmentPiece(start=start, end=end)}) for start, end in ranges]
    assert [item.name for item in StoredSegments(records).records_for("a")] == ["10", "30", "40"]


@pytest.mark.parametrize(
    ("now", "acknowledged", "segment"),
    [(mark(9), 4 * SEGMENT, 4), (mark(9), 0, 3), (mark(9, timeline=2, history=((1, 2 * SEGMENT + 8),)), 0, 2)],
)
def test_stored_wal_is_compared_unless_the_slot_confirms_it(now: WalMark, acknowledged: int, segment: int) -> None:
    stored = StoredSegments([batch(1), batch(2), batch(3)])
    assert resume_segment(stored, mark(3), now, acknowledged) == mark(3).segment_name(segment)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, ""),
        ({"timeline": 3, "history": ((1, 8), (2, 3 * SEGMENT))}, ""),
        ({"timeline": 3, "history": ((1, 8), (2, 16))}, "went back"),
        ({"lsn": 2 * SEGMENT}, "went back"),
        ({"diverged": True}, "went back"),
        ({"system": "2"}, "replaced"),
        ({"timeline": 1, "history": ()}, "old primary"),
        ({"successor": 3}, "old primary"),
        ({"history": ((1, 16),)}, "another branch"),
        ({"timeline": 3}, "another branch"),
    ],
)
def test_only_the_same_history_continues_a_chain(changes: dict[str, Any], reason: str) -> None:
    *earlier, later = (mark(day, timeline=2, history=((1, 8),)) for day in (2, 3, 9))
    found = find_divergence(earlier, later.replace(**changes))
    assert reason in found
    assert bool(found) == bool(reason)


@pytest.mark.parametrize(("restored_by", "alarms"), [("", 1), ("first", 1), ("second", 0)])
def test_a_server_that_drkit_has_restored_is_no_alarm(restored_by: str, alarms: int) -> None:
    old = record("old", 1, marks=(mark(1, restored_by="first"),))
    new = record("new", 2, marks=(mark(2, system="2", restored_by=restored_by),)).replace(chain="b")
    assert len(read_history(WalListing(records=[old, new]), "database/shop").changes) == alarms


@pytest.mark.parametrize(
    ("at", "dumped", "system", "reason"),
    [(None, 5, "1", ""), (None, 5, "2", "another server"), (2, 1, "", "before its oldest base"), (1, 1, "", "")],
)
def test_a_dump_is_taken_without_asking_only_if_nothing_is_better(
    at: int | None, dumped: int, system: str, reason: str
) -> None:
    history = read_history(WalListing(records=[batch(3), base(3)]), "database/shop")
    dump = DumpChoice(point="P", time=mark(dumped).time, system=system)
    choice = choose_recovery(history, CONFIG, mark(at).time if at else None, dump)
    assert not choice.windows
    assert [reason in loss.message for loss in choice.losses] == [True] * bool(reason)


def test_a_source_that_has_never_archived_has_only_its_dump() -> None:
    dump = DumpChoice(point="P", time=mark(1).time, system="1")
    history = read_history(WalListing(), "database/shop")

    assert not choose_recovery(history, CONFIG, None, dump).losses
    assert choose_recovery(history, CONFIG, mark(2).time, dump).losses


@pytest.mark.parametrize(("database", "is_offered"), [("shop", True), ("blog", False)])
@pytest.mark.parametrize("requested_day", [1, 5])
def test_a_state_is_offered_only_if_it_has_the_database(requested_day: int, database: str, is_offered: bool) -> None:
    archived = mark(3, databases={database: 16384})
    backup = BaseBackup(vault="databases", archive="", start=archived, end=archived)
    records = [batch(3).replace(marks=(archived,)), record("base", 3, base=backup)]
    history = read_history(WalListing(records=records), "database/shop")

    shortfall, *_ = choose_recovery(history, CONFIG, mark(requested_day).time).losses
    assert ("--at" in shortfall.hint) == is_offered


def test_the_archiver_keeps_only_the_records_of_its_spool() -> None:
    spool = WalSpool(WalArchive(CONFIG, {"wal": MemoryVault()}, PlainReporter()), "shop")
    chain = spool.chain("a", [*map(batch, range(1, 500)), batch(500, ".partial")])
    chain.directory.mkdir(parents=True)
    (chain.directory / f"{mark(500).segment_name(500)}.partial").touch()
    chain.store(())
    assert chain.records == [batch(500, ".partial")]


@given(st.integers(0, 2**32 - 1), st.sampled_from([0, 1, 4, 5]), st.binary(min_size=1, max_size=200))
def test_any_bytes_can_be_read_as_wal(
    tmp_path_factory: pytest.TempPathFactory, length: int, manager: int, rest: bytes
) -> None:
    path = tmp_path_factory.mktemp("wal") / mark(1).segment_name(1)
    path.write_bytes(struct.pack("<8xQ8xI13xB", SEGMENT, length, manager) + rest)
    for wal_record in WalReader(path.parent, [path.name], mark(1)).records(SEGMENT):
        assert SEGMENT < wal_record.end <= 2 * SEGMENT
        assert not ((wal_record.time or wal_record.database) and wal_record.is_intact)


def test_last_mark_is_not_earlier_than_a_commit_before_it(tmp_path: Path) -> None:
    """A mark commits after it has read the clock. A heartbeat can come in between, and then nothing else arrives."""
    server_mark = mark(1, floor=SEGMENT + 40, lsn=SEGMENT + 80)
    heartbeat = Heartbeat(time=server_mark.time + timedelta(milliseconds=3), lsn=server_mark.floor)
    committed = server_mark.time + timedelta(milliseconds=4)

    name = server_mark.segment_name(1)
    first_page_header = struct.pack("<2xH4xQ24x", 2, SEGMENT)
    (tmp_path / name).write_bytes(first_page_header + commit_record(committed))
    received = ReceivedWal(tmp_path, {name: 81}, server_mark, heartbeat)

    (last,) = received.derive_marks([server_mark])

    assert (last.floor, last.time) == (server_mark.lsn, committed)


def commit_record(time: datetime) -> bytes:
    """Return the record of a transaction that has changed nothing (PostgreSQL's xlogrecord.h and xact.h)."""
    microseconds = (time - datetime(2000, 1, 1, tzinfo=UTC)) // timedelta(microseconds=1)
    data = struct.pack("<BBq", 255, 8, microseconds)
    header = struct.pack("<II9xB2x", 24 + len(data), 700, 1)

    return header + struct.pack("<I", google_crc32c.value(data + header)) + data


def test_retention_keeps_the_base_before_the_cutoff_and_its_parent() -> None:
    records = [*map(batch, range(1, 10)), base(1), base(3), base(4, "base 3"), base(6, "base 3"), base(9)]
    expired = expired_records(records, 2, mark(9).time)
    assert {item.name for item in expired} == {"base 1", "base 4", "wal 1", "wal 2"}


@pytest.mark.parametrize(("continuous", "urls"), [("false", ["k3s-db"]), ("true", ["k3s-db", "k3s-wal"])])
def test_the_vault_exists_only_with_continuous_archiving(continuous: str, urls: list[str]) -> None:
    text = "vaults: {databases: {url: k3s-db, passphrase: {env: P}}}\n"
    config = parse_config(Path("drkit.yaml"), f"{text}databases: [{{cnpg: a/b, continuous: {continuous}}}]", Path)
    assert [vault.url for vault in config.vaults.values()] == urls


@pytest.mark.parametrize(("recovered", "passes"), [("abc", True), ("ab", False), ("acd", False), ("", False)])
def test_the_drill_tolerates_only_the_loss_of_the_last_minute(recovered: str, *, passes: bool) -> None:
    writes = [AttemptedWrite(key, 40.0 * number) for number, key in enumerate("abcd")]
    assert account_for_writes(writes, set(recovered))["rpo_met"] is passes
