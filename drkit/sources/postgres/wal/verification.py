"""Verification of the archived WAL: signatures, continuity, checksums, and two recoveries.

The first recovery goes to a random time of the newest chain. It must end between the signed marks around that time,
and have the commits that the primary reported at the earlier mark.
Its tables must be readable, and agree with their indexes.

The second goes to the time of a random dump, because only then are the rows known.
A dump's fingerprint is an independent record of the rows at one instant. A recovery to that instant has all commits
that the dump saw. On a busy server it may have a few more, because a commit gets its timestamp before it becomes
visible. The tables that such commits may have changed are found in the row headers, and are not compared.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from itertools import pairwise

from drkit.cluster.sql.session import ManagedSession, SqlSession, StatementFailed, try_statement
from drkit.common.clock import format_timestamp_ms
from drkit.common.errors import NoSuchPoint
from drkit.config.sections import WAL, source_matches
from drkit.interfaces.finding_log import FindingLog
from drkit.sources.postgres import fingerprints
from drkit.sources.postgres.client.database_access import PsycopgSession
from drkit.sources.postgres.cnpg_databases import LIST_DATABASES
from drkit.sources.postgres.details import DumpDetails, Fingerprint
from drkit.sources.postgres.source_settings import neutralize_session, set_statement
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.marks import WalMark
from drkit.sources.postgres.wal.recovery import recover
from drkit.sources.postgres.wal.windows import RecoveryWindow, ArchiveRecord, recovery_windows, windows_for
from drkit.vault.copies.copied_vault import CopiedVault
from drkit.vault.points import signing
from drkit.vault.points.catalog import Catalog, open_descriptor

_DAY = timedelta(days=1)
_BLOCK = 256 * 1024
_CORRUPTION = ("XX001", "XX002")
_TABLES = "select oid::regclass::text from pg_class c where relkind = 'r'"
_FIRST_COMMIT = """select min(xid) from generate_series({xmin}, txid_current() - 1) as xid
 where txid_status(xid) = 'committed' """
# 4224 and 4096 select the rows that a member of a multixact has updated (htup_details.h).
_CHANGED_SINCE = """ and (age(c.xmin) between 0 and {age} or exists (
  select from generate_series(0, (pg_relation_size(c.oid) / current_setting('block_size')::int)::int - 1) as page,
              heap_page_items(get_raw_page(c.oid::regclass::text, page))
   where age(t_xmin) between 0 and {age} or age(t_xmax) between 0 and {age} or t_infomask & 4224 = 4096))"""
_COMMITS = """select count(*) filter (where status = 'committed'), count(*) filter (where status is null)
  from generate_series({first}, least({last}, txid_current())) as xid, txid_status(xid) as status"""
# Other indexes depend on this machine's collations and libraries, or on functions of the database.
_PLAIN_INDEXES = """
select indexrelid::int8, indexrelid::regclass::text from pg_index join pg_class c on c.oid = indexrelid
  join pg_am am on am.oid = relam
 where amname = 'btree' and relkind = 'i' and relpersistence = 'p' and indisvalid and indexrelid > 16383
   and indexprs is null and indpred is null and 0 = all (indcollation) and 16384 > all (indclass) order by 2"""


@dataclass(frozen=True)
class _KnownRows:
    """The time, database and details of a dump."""

    time: datetime
    database: str
    details: DumpDetails


def verify_archive(archive: WalArchive, catalog: Catalog, findings: FindingLog, now: datetime, *, deep: bool) -> None:
    """Check signatures and continuity, read the last day's archives, and with ``deep`` recover to a time in it."""
    # In a locked copy, old base backups, their parents and their WAL expire in any order.
    listing = archive.audit(now, only_newest_base=isinstance(archive.vaults[WAL], CopiedVault))
    with findings.collect("signatures and continuity of the WAL") as problems:
        problems.extend(dict.fromkeys(listing.damage.values()))
    for stream, records in listing.streams.items():
        with findings.collect(f"the last day's WAL and base backups of {stream}"):
            for record in records:
                if records[-1].created - record.created < _DAY and record.size:
                    _verify_checksum(archive, record)
        windows = recovery_windows(records)
        if deep and windows:
            seconds = archive.config.stall_seconds(max(record.size for record in records))
            findings.add_trial(
                f"point-in-time recovery of {stream}", partial(_recover, archive, catalog, windows), seconds
            )


def _recover(archive: WalArchive, catalog: Catalog, windows: Sequence[RecoveryWindow]) -> list[str]:
    # After a restore or a gap, the next restore depends on the newest chain alone.
    newest = max(windows, key=lambda window: window.end).record.chain
    current = [window for window in windows if window.record.chain == newest]
    return [*verify_time(archive, current, choose_time(current)), *_verify_random_dump(archive, catalog, windows)]


def _verify_checksum(archive: WalArchive, record: ArchiveRecord) -> None:
    try:
        with archive.open(record) as reader:
            while reader.read(_BLOCK):
                pass
    except NoSuchPoint:
        if record.merged or record.base:  # only a batch can disappear, by being merged
            raise


def choose_time(windows: Sequence[RecoveryWindow]) -> datetime:
    """Return any recoverable time of the WAL's last day, each with the same probability."""
    end = max(window.end for window in windows)
    chance = random.SystemRandom()
    pairs = {(max(old.time, end - _DAY), new.time) for window in windows for old, new in pairwise(window.marks)}
    periods = [(start, stop - start) for start, stop in pairs if start < stop]
    if not periods:
        return end
    ((start, length),) = chance.choices(periods, [length.total_seconds() for _, length in periods])
    return start + length * chance.random()


def verify_time(archive: WalArchive, windows: Sequence[RecoveryWindow], time: datetime) -> list[str]:
    """Recover to a time, and return how the result differs from what the primary reported or contradicts itself."""
    window = windows_for(windows, time)[0]
    label = f"{window.record.stream}, recovered to {format_timestamp_ms(time)}"
    indexes = 0
    with recover(archive, window, time) as recovered:
        with closing(PsycopgSession(recovered.scratch.dsn(recovered.login).connect())) as session:
            fingerprints.prepare_session(session)
            commits, problems = _compare_commits(session, window.marks_around(time)[0])
            databases = [name for name, is_open in session.execute(LIST_DATABASES) if is_open]
        for database in databases:
            recovered.roll_back_prepared(database)
            with closing(PsycopgSession(recovered.scratch.dsn(database).connect())) as session:
                fingerprints.prepare_session(session)
                session.execute("set enable_indexonlyscan = off")
                fingerprints.take_fingerprint(session, checksums=False)
                count, damaged = _check_indexes(session)
            indexes += count
            problems += [f"{database}: {text}" for text in damaged]
    archive.reporter.note(f"{label}: compared {commits} commits and {indexes} indexes, and read all tables")
    return [f"{label}: {problem}" for problem in problems]


def _compare_commits(session: SqlSession, mark: WalMark) -> tuple[int, list[str]]:
    if mark.commits is None:
        return 0, []
    first, last, expected = mark.commits
    ((actual, forgotten),) = session.execute(_COMMITS.format(first=first, last=last))
    if actual <= expected <= actual + forgotten:  # VACUUM may have truncated the commit log since
        return actual, []
    return actual, [f"{actual} of the transactions {first} to {last} are committed; on the primary, {expected} were"]


def _check_indexes(session: SqlSession) -> tuple[int, list[str]]:
    """Return the number of indexes that amcheck has compared with their tables, and its findings."""
    if not _create_own_extension(session, "amcheck"):
        return 0, []
    indexes = session.execute(_PLAIN_INDEXES).fetchall()
    problems = []
    for oid, name in indexes:
        try:
            session.execute(f"select bt_index_check({int(oid)}, true)")
        except StatementFailed as error:
            if error.sqlstate not in _CORRUPTION:
                raise
            problems.append(f"index {name} is damaged: {error.reason}")
    return len(indexes), problems


def _create_own_extension(session: SqlSession, name: str) -> bool:
    neutralize_session(session)
    try_statement(session, f"drop extension if exists {name}")
    return not try_statement(session, f"create extension {name} schema pg_catalog")


def _reachable_dumps(archive: WalArchive, catalog: Catalog, windows: Sequence[RecoveryWindow]) -> list[_KnownRows]:
    since = max(window.end for window in windows) - _DAY
    servers = {source for window in windows for source in window.marks[-1].sources}
    dumps = []
    verifier = signing.load_verifier(archive.config)
    for point in catalog.points:
        names = {item.name for item in point.complete_sources if any(source_matches(item.name, own) for own in servers)}
        for source in (
            open_descriptor(point, archive.vaults, verifier).sources if names and point.created >= since else ()
        ):
            if source.name in names and (details := DumpDetails.of(source)).snapshot and details.tables:
                with suppress(ValueError, TypeError):  # the server has reported something that is not a time
                    time = datetime.fromisoformat(details.snapshot["time"])
                    if database := _dumped_database(windows, source.name, time):
                        dumps.append(_KnownRows(time, database, details))
    return dumps


def _dumped_database(windows: Sequence[RecoveryWindow], source: str, time: datetime) -> str:
    """Return a source's database at a time, unless the WAL has a gap there or the configuration was changing."""
    for window in windows_for(windows, time)[:1]:
        before, after = window.marks_around(time)
        for name, database in before.sources.items() & after.sources.items() if time <= window.end else ():
            if source_matches(source, name):
                return database or source.removeprefix(f"{name}/")
    return ""


def _verify_random_dump(archive: WalArchive, catalog: Catalog, windows: Sequence[RecoveryWindow]) -> list[str]:
    stream = windows[0].record.stream
    dumps = _reachable_dumps(archive, catalog, windows)
    if not dumps:
        archive.reporter.note(f"{stream}: no rows were compared: the WAL reaches no recent dump of the primary")
        return []
    dump = random.SystemRandom().choice(dumps)
    with (
        recover(archive, windows_for(windows, dump.time)[0], dump.time) as recovered,
        closing(PsycopgSession(recovered.scratch.dsn(dump.database).connect())) as session,
    ):
        recovered.roll_back_prepared(dump.database)
        fingerprints.prepare_session(session)
        details = dump.details
        if not recovered.has_own_locales:  # amounts of money are printed differently
            tables = {name: table.replace(checksum=None) for name, table in details.tables.items()}
            details = details.replace(fingerprint=Fingerprint(tables=tables), session={"lc_monetary": "C"})
        count, differences = compare_with_dump(session, details)
    label = f"{stream}, recovered to {format_timestamp_ms(dump.time)}"
    total = len(dump.details.tables)
    archive.reporter.note(f"{label}: compared {count} of {total} tables of {dump.database} with a dump from that time")
    return [f"{label}: {dump.database}: {difference}" for difference in differences]


def compare_with_dump(session: ManagedSession, details: DumpDetails) -> tuple[int, list[str]]:
    """Return the number of compared tables and their differences, in a database recovered to the time of a dump."""
    # This comes first, because reading a table prunes the headers of its deleted rows.
    skipped = _changed_since(session, int(details.snapshot["xmin"]))
    skipped |= {name for (name,) in session.execute(f"{_TABLES} and relpersistence = 'u'")}
    expected = {name: table for name, table in details.tables.items() if name not in skipped}
    session.execute(set_statement(details.session, local=False))
    checksums = details.fingerprint.has_checksums
    tables = fingerprints.take_fingerprint(session, checksums=checksums, original=details).tables
    actual = {name: table for name, table in tables.items() if name not in skipped}
    return len(expected), fingerprints.diff_fingerprints(Fingerprint(tables=expected), Fingerprint(tables=actual))


def _changed_since(session: SqlSession, xmin: int) -> set[str]:
    """Return the tables that transactions from ``xmin`` on may have changed."""
    ((first,),) = session.execute(_FIRST_COMMIT.format(xmin=xmin))
    if first is None:
        return set()
    query = f"{_TABLES} and relpersistence = 'p'"
    if _create_own_extension(session, "pageinspect"):
        query += _CHANGED_SINCE.format(age=f"age('{int(first) % 2**32}'::xid)")
    return {name for (name,) in session.execute(query)}
