"""The recoveries of ``drkit verify --deep``, and the faults that they find."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from drkit.common.errors import VerificationFailed
from drkit.sources.postgres.client.database_access import PsycopgSession
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.scratch.server import unpack_base_backup
from drkit.sources.postgres.wal import recovery
from drkit.sources.postgres.wal.archiver import archive_now
from drkit.sources.postgres.wal.base_backups import back_up_stream
from drkit.sources.postgres.wal.recovery import recover
from drkit.sources.postgres.wal.verification import choose_time, compare_with_dump, verify_time
from drkit.sources.postgres.wal.windows import RecoveryWindow, recovery_windows
from tests.support.postgres.archived_server import Shop, shop

pytestmark = pytest.mark.hours


__all__ = ["shop"]


def test_a_recovery_is_compared_with_the_dump_except_for_concurrent_commits(shop: Shop) -> None:
    shop.sql(*(f"create {table} as select 1 as id" for table in ("table a", "table b", "unlogged table u")))
    back_up_stream(shop.archive, shop.stream)
    too_early = shop.write("first")
    shop.write("second")
    details = shop.dump_details()

    shop.sql("begin", "delete from a", "savepoint s", "insert into b values (2)", "create table c ()", "commit")
    results = {
        too_early: (3, ["table public.notes has 1 rows, expected 2"]),
        datetime.fromisoformat(details["snapshot"]["time"]): (3, []),
        datetime.now(UTC): (1, []),
    }
    archive_now(shop.archive, shop.stream)

    for at, expected in results.items():
        with (
            recover(shop.archive, recovery_windows(shop.records())[0], at) as server,
            closing(PsycopgSession(server.scratch.dsn("shop").connect())) as session,
        ):
            assert compare_with_dump(session, DumpDetails.model_validate(details)) == expected


def _archive_writes(shop: Shop, notes: str) -> list[datetime]:
    back_up_stream(shop.archive, shop.stream)
    times = []
    for note in notes:
        times.append(shop.write(note))
        archive_now(shop.archive, shop.stream)
    return times


def test_any_time_of_the_last_day_is_chosen_and_passes(shop: Shop) -> None:
    shop.sql("begin", "insert into notes (note) values ('aborted')", "rollback")
    _archive_writes(shop, "ab")
    (window,) = recovery_windows(shop.records())
    assert verify_time(shop.archive, [window], choose_time([window])) == []

    def period(*hours: int) -> RecoveryWindow:
        marks = (window.marks[0].model_copy(update={"time": window.end + timedelta(hours=hour)}) for hour in hours)
        return replace(window, marks=tuple(marks))

    windows = [period(-40, -30, -20), period(-3, -2, 0), period(-2, 0)]
    times = [choose_time(windows) for _ in range(1000)]
    assert {(time - window.end) // timedelta(hours=1) for time in times} == {-24, -23, -22, -21, -3, -2, -1}
    assert len(set(times)) > 990


def test_a_recovery_that_ends_before_its_time_fails(shop: Shop) -> None:
    """The marks claim that later commits were made by that time, as after a jump of the server's clock."""
    first, _ = _archive_writes(shop, "ab")
    (window,) = recovery_windows(shop.records())
    *earlier, last = window.marks
    marks = (*(mark.replace(time=min(mark.time, first)) for mark in earlier), last)
    with pytest.raises(VerificationFailed, match=r"the recovery to .* ended at"):
        verify_time(shop.archive, [replace(window, marks=marks)], first)


def test_a_lost_commit_is_found(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    xid = shop.sql("insert into notes (note) values ('lost') returning txid_current()")
    (time,) = _archive_writes(shop, "a")

    def unpack_without_the_commit(source: Any, directory: Path) -> None:
        unpack_base_backup(source, directory)
        log = bytearray((directory / "pg_xact/0000").read_bytes())
        log[xid // 4] ^= 3 << xid % 4 * 2  # two bits for each transaction: committed becomes aborted
        (directory / "pg_xact/0000").write_bytes(log)

    monkeypatch.setattr(recovery, "unpack_base_backup", unpack_without_the_commit)
    (problem,) = verify_time(shop.archive, recovery_windows(shop.records()), time)
    assert "are committed; on the primary" in problem


def test_an_index_that_misses_rows_fails_the_verification(shop: Shop) -> None:
    ready = "update pg_index set indisready = {} where indexrelid = 'notes_pkey'::regclass"
    shop.sql(ready.format("false"), "insert into notes (note) values ('not indexed')", ready.format("true"))
    shop.site.run("backup")
    result = shop.site.run("verify", "--deep", expect=13)
    assert "index public.notes_pkey is damaged" in " ".join((result.out + result.err).split())
