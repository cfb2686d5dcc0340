"""Recovery windows, gaps, timelines and retention of archived WAL."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from drkit.common.config.loader import parse_config
from drkit.common.errors import PreflightFailed
from drkit.sources.postgres.wal.replication import ServerProfile, WalMark
from drkit.sources.postgres.wal.wal_archive import (
    BaseBackup,
    WalRecord,
    expired_records,
    recovery_windows,
    resume_segment,
)
from drkit.sources.postgres.wal.wal_recovery import require_architecture
from drkit_lab.rehearse import AttemptedWrite, account_for_writes

SEGMENT = 16 * 1024**2
SERVER = ServerProfile(major=17, architecture="vax", superuser="postgres", settings={})


def mark(day: int, **changes: Any) -> WalMark:
    """Return a mark of a server that writes one segment a day."""
    time = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(days=day)
    plain = WalMark(time=time, xid=day, lsn=day * SEGMENT + 100, timeline=1, system="1", segment_bytes=SEGMENT)
    return plain.model_copy(update=changes)


def record(name: str, day: int, **fields: Any) -> WalRecord:
    return WalRecord(name=name, stream="shop", chain="a", created=mark(day).time, size=0, sha256="", **fields)


def batch(day: int, suffix: str = "") -> WalRecord:
    return record(f"wal {day}", day, files={mark(day).segment_name(day) + suffix: 100}, marks=(mark(day),))


def base(day: int, parent: str = "") -> WalRecord:
    backup = BaseBackup(vault="databases", archive="", start=mark(day), end=mark(day), server=SERVER, parent=parent)
    return record(f"base {day}", day, base=backup)


def test_segment_names_follow_the_history() -> None:
    promoted = mark(300, timeline=3, history=((1, 255 * SEGMENT + 8), (2, 256 * SEGMENT)))
    assert [promoted.segment_name(number) for number in (254, 255, 256)] == [
        "0000000100000000000000FE",
        "0000000200000000000000FF",
        "000000030000000100000000",
    ]


@pytest.mark.parametrize(("middle", "last"), [([batch(2)], 3), ([batch(2, ".partial")], 2), ([], 1)])
def test_a_window_ends_at_a_missing_or_partial_segment(middle: list[WalRecord], last: int) -> None:
    (window,) = recovery_windows([batch(1), base(1), *middle, batch(3)])
    assert (window.end, window.has_gap) == (mark(last).time, last != 3)


@pytest.mark.parametrize(
    ("now", "segment"),
    [
        (mark(9), 3),
        (mark(9, timeline=2, history=((1, 2 * SEGMENT + 8),)), 2),
        (mark(9, system="recreated"), None),
        (mark(2), None),
    ],
)
def test_only_the_same_history_continues_a_chain(now: WalMark, segment: int | None) -> None:
    assert resume_segment([batch(1), batch(2), batch(3, ".partial")], "a", now) == segment


def test_retention_keeps_the_base_before_the_cutoff_and_its_parent() -> None:
    records = [*map(batch, range(1, 10)), base(1), base(3), base(4, "base 3"), base(6, "base 3"), base(9)]
    expired = expired_records(records, 2, mark(9).time)
    assert {item.name for item in expired} == {"base 1", "base 4", "wal 1", "wal 2"}


def test_another_architecture_is_refused() -> None:
    with pytest.raises(PreflightFailed, match="vax"):
        require_architecture("shop", SERVER)


@pytest.mark.parametrize(("continuous", "urls"), [("false", ["k3s-db"]), ("true", ["k3s-db", "k3s-wal"])])
def test_the_vault_exists_only_with_continuous_archiving(continuous: str, urls: list[str]) -> None:
    text = "vaults: {databases: {url: k3s-db, passphrase: {env: P}}}\n"
    config = parse_config(Path("drkit.yaml"), f"{text}databases: [{{cnpg: a/b, continuous: {continuous}}}]", Path)
    assert [vault.url for vault in config.vaults.values()] == urls


@pytest.mark.parametrize(("recovered", "passes"), [("abc", True), ("ab", False), ("acd", False), ("", False)])
def test_the_drill_tolerates_only_the_loss_of_the_last_minute(recovered: str, *, passes: bool) -> None:
    writes = [AttemptedWrite(key, 40.0 * number) for number, key in enumerate("abcd")]
    assert account_for_writes(writes, set(recovered))["rpo_met"] is passes
