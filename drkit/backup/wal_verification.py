"""Verification of the archived WAL: signatures, continuity, checksums, and a recovery that is compared with a dump.

A dump's fingerprint is an independent record of the rows at one instant. A recovery to that instant has all commits
that the dump saw. On a busy server it may have a few more, because a commit gets its timestamp before it becomes
visible. The tables that such commits may have changed are found in the row headers, and are not compared.
"""

from __future__ import annotations

import random
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from typing import TYPE_CHECKING

from drkit.backup.sources.cnpg_databases import LIST_DATABASES
from drkit.backup.wal_recovery import recover
from drkit.common.clock import format_timestamp_ms
from drkit.common.errors import NoSuchPoint
from drkit.points import signing, wal_archive
from drkit.points.catalog import open_descriptor
from drkit.postgres import fingerprints
from drkit.postgres.database_access import PsycopgSession
from drkit.postgres.source_settings import neutralize_session, set_statement
from drkit.postgres.sql_session import try_statement

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.backup.verify_results import VerifyResults
    from drkit.common.source_details import SourceDetails
    from drkit.points.catalog import Catalog
    from drkit.points.wal_archive import RecoveryWindow, WalArchive, WalRecord
    from drkit.postgres.sql_session import ManagedSession, SqlSession


_DAY = timedelta(days=1)
_BLOCK = 256 * 1024
_TABLES = "select oid::regclass::text from pg_class c where relkind = 'r'"
_FIRST_COMMIT = """select min(xid) from generate_series({xmin}, txid_current() - 1) as xid
 where txid_status(xid) = 'committed' """
# 4224 and 4096 select the rows that a member of a multixact has updated (htup_details.h).
_CHANGED_SINCE = """ and (age(c.xmin) between 0 and {age} or exists (
  select from generate_series(0, (pg_relation_size(c.oid) / current_setting('block_size')::int)::int - 1) as page,
              heap_page_items(get_raw_page(c.oid::regclass::text, page))
   where age(t_xmin) between 0 and {age} or age(t_xmax) between 0 and {age} or t_infomask & 4224 = 4096))"""


@dataclass(frozen=True)
class _KnownState:
    """A time, and the details of the dumps from that time by database."""

    time: datetime
    dumps: Mapping[str, SourceDetails]


def verify_archive(
    archive: WalArchive, catalog: Catalog, findings: VerifyResults, now: datetime, *, deep: bool
) -> None:
    """Check signatures and continuity, read the last day's archives, and with ``deep`` recover to a time in it."""
    listing, damage = archive.audit(now)
    with findings.collect("signatures and continuity of the WAL") as problems:
        problems.extend(dict.fromkeys(damage.values()))
    for stream, records in listing.streams.items():
        with findings.collect(f"the last day's WAL and base backups of {stream}"):
            for record in records:
                if records[-1].created - record.created < _DAY:
                    _verify_checksum(archive, record)
        windows = wal_archive.recovery_windows(records)
        if deep and windows:
            with findings.collect(f"point-in-time recovery of {stream}") as problems:
                problems.extend(_recover_and_compare(archive, windows, _choose_state(archive, catalog, windows)))


def _verify_checksum(archive: WalArchive, record: WalRecord) -> None:
    try:
        with archive.open(record) as reader:
            while reader.read(_BLOCK):
                pass
    except NoSuchPoint:
        if record.merged or record.base:  # only a batch can disappear, by being merged
            raise


def _choose_state(archive: WalArchive, catalog: Catalog, windows: Sequence[RecoveryWindow]) -> _KnownState:
    """Choose one of the last day's dumps that the WAL reaches or, if there is none, one of its marks."""
    since, chance = max(window.end for window in windows) - _DAY, random.SystemRandom()
    databases = {source: name for record in windows[0].records for source, name in record.databases.items()}
    # Between two timelines, a dump may have seen commits that the failover discarded.
    periods = [pair for window in windows for pair in pairwise(window.marks) if pair[0].timeline == pair[1].timeline]
    states, verifier = [], signing.load_verifier(archive.config)
    for point in catalog.points:
        if point.created < since or databases.keys().isdisjoint(source.name for source in point.complete_sources):
            continue
        for source in open_descriptor(point, archive.vaults, verifier).sources:
            if source.name in databases and source.details.get("snapshot") and source.details["fingerprint"]["tables"]:
                with suppress(ValueError, TypeError):  # the server has reported something that is not a time
                    time = datetime.fromisoformat(source.details["snapshot"]["time"])
                    if any(before.time <= time <= after.time for before, after in periods):
                        states.append(_KnownState(time, {databases[source.name]: source.details}))
    marks = [_KnownState(mark.time, {}) for window in windows for mark in window.marks if mark.time >= since]
    return chance.choice(states or marks)


def _recover_and_compare(archive: WalArchive, windows: Sequence[RecoveryWindow], known: _KnownState) -> list[str]:
    label = f"{windows[0].record.stream}, recovered to {format_timestamp_ms(known.time)}"
    outcome = "no rows were compared, because the WAL reaches no dump of the primary from the last day"
    with recover(archive, wal_archive.windows_for(windows, known.time)[0], known.time) as recovered:
        with recovered.scratch.dsn("template1").connect() as server:
            databases = {name for name, is_open in server.execute(LIST_DATABASES) if is_open}
        problems = []
        for database in sorted({*databases, *known.dumps}):
            with closing(PsycopgSession(recovered.scratch.dsn(database).connect())) as session:
                fingerprints.prepare_session(session)
                if details := known.dumps.get(database):
                    count, differences = compare_with_dump(session, details)
                    problems += [f"{label}: {database}: {difference}" for difference in differences]
                    total = len(details["fingerprint"]["tables"])
                    outcome = f"compared {count} of {total} tables of {database} with its dump from that time"
                else:
                    fingerprints.take_fingerprint(session, content=False)
    archive.reporter.note(f"{label}: read all tables; {outcome}")
    return problems


def compare_with_dump(session: ManagedSession, details: SourceDetails) -> tuple[int, list[str]]:
    """Return the number of compared tables and their differences, in a database recovered to the time of a dump."""
    # This comes first, because reading a table prunes the headers of its deleted rows.
    skipped = _changed_since(session, int(details["snapshot"]["xmin"]))
    skipped |= {name for (name,) in session.execute(f"{_TABLES} and relpersistence = 'u'")}
    expected = {name: table for name, table in details["fingerprint"]["tables"].items() if name not in skipped}
    session.execute(set_statement(details["session"], local=False))
    content = any("checksum" in table for table in expected.values())
    tables = fingerprints.take_fingerprint(session, content=content, original=details)["tables"]
    actual = {name: table for name, table in tables.items() if name not in skipped}
    return len(expected), fingerprints.diff_fingerprints({"tables": expected}, {"tables": actual})


def _changed_since(session: SqlSession, xmin: int) -> set[str]:
    """Return the tables that transactions from ``xmin`` on may have changed."""
    ((first,),) = session.execute(_FIRST_COMMIT.format(xmin=xmin))
    if first is None:
        return set()
    neutralize_session(session)
    query = f"{_TABLES} and relpersistence = 'p'"
    try_statement(session, "drop extension if exists pageinspect")
    if not try_statement(session, "create extension pageinspect schema pg_catalog"):
        query += _CHANGED_SINCE.format(age=f"age('{int(first) % 2**32}'::xid)")
    return {name for (name,) in session.execute(query)}
