"""Verification of the archived WAL: signatures, continuity and checksums, and for a deep one two recoveries.

The first recovery goes to a random time of the newest chain, which is the WAL since the last break. It must end between
the signed marks around that time, and have the commits that the primary reported at the earlier mark. Its tables must
be readable, and agree with their indexes.

The second goes to the time of a random dump, because only then are the rows known: the dump's fingerprint is an
independent record of them. A recovery to that instant has all commits that the dump saw. On a busy server it may have
a few more, because a commit gets its timestamp before it becomes visible. The tables that such commits may have changed
are found in the row headers, and are not compared.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from drkit.cluster.sql.session import ManagedSession, SqlSession, StatementFailed, try_statement
from drkit.common.clock import format_timestamp_ms
from drkit.common.errors import NoSuchPoint
from drkit.config.sections import WAL, source_matches
from drkit.sources.interfaces.finding_log import FindingLog
from drkit.sources.postgres import fingerprints
from drkit.sources.postgres.client.database_access import PsycopgSession
from drkit.sources.postgres.cnpg_databases import LIST_DATABASES
from drkit.sources.postgres.details import DumpDetails, Fingerprint
from drkit.sources.postgres.source_settings import neutralize_session, set_statement
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.marks import WalMark
from drkit.sources.postgres.wal.recovery import RecoveredServer, recover
from drkit.sources.postgres.wal.windows import ArchiveRecord, RecoveryWindow, recovery_windows, windows_for
from drkit.vault.copies.copied_vault import CopiedVault
from drkit.vault.points import signing
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.points.descriptor import SourceEntry

_DAY = timedelta(days=1)
_BLOCK_BYTES = 256 * 1024
_CORRUPTION_SQLSTATES = ("XX001", "XX002")  # data_corrupted and index_corrupted

_TABLES = "select oid::regclass::text from pg_class c where relkind = 'r'"

_FIRST_COMMIT = """select min(xid) from generate_series({xmin}, txid_current() - 1) as xid
 where txid_status(xid) = 'committed' """

_CHANGED_SINCE = """ and (age(c.xmin) between 0 and {age} or exists (
  select from generate_series(0, (pg_relation_size(c.oid) / current_setting('block_size')::int)::int - 1) as page,
              heap_page_items(get_raw_page(c.oid::regclass::text, page))
   where age(t_xmin) between 0 and {age} or age(t_xmax) between 0 and {age} or t_infomask & 4224 = 4096))"""
"""Narrows ``_TABLES`` to those whose definition or rows a transaction of at most this age has written or deleted.
The mask adds the rows that a member of a multixact has updated, whose ``t_xmax`` is not a transaction id. They have
HEAP_XMAX_IS_MULTI (4096) without HEAP_XMAX_LOCK_ONLY (128). Source: PostgreSQL, htup_details.h."""

_COUNT_COMMITS = """select count(*) filter (where status = 'committed'), count(*) filter (where status is null)
  from generate_series({first}, least({last}, txid_current())) as xid, txid_status(xid) as status"""

_PLAIN_INDEXES = """
select indexrelid::int8, indexrelid::regclass::text from pg_index join pg_class c on c.oid = indexrelid
  join pg_am am on am.oid = relam
 where amname = 'btree' and relkind = 'i' and relpersistence = 'p' and indisvalid and indexrelid > 16383
   and indexprs is null and indpred is null and 0 = all (indcollation) and 16384 > all (indclass) order by 2"""
"""The user's B-trees without an expression, predicate, collation or custom operator class. OIDs below 16384 are built
in. Other indexes depend on this machine's collations and libraries, or on functions of the database."""

_log = logging.getLogger(__name__)


class Comparison(NamedTuple):
    """How many commits, indexes or tables were compared, and a message for each difference."""

    compared: int
    problems: list[str]


@dataclass(frozen=True)
class _ReachableDump:
    """A dump from a time to which the WAL can be recovered."""

    time: datetime
    """The time of its snapshot, on the PostgreSQL server's clock."""
    database: str
    details: DumpDetails


def verify_archive(archive: WalArchive, catalog: Catalog, findings: FindingLog, now: datetime, *, deep: bool) -> None:
    """Check signatures and continuity, read the last day's archives, and with ``deep`` recover to two times in it.

    The last day ends with a stream's newest archive, however old that is.
    """
    # In a locked copy, old base backups, their parents and their WAL expire in any order.
    is_locked_copy = isinstance(archive.vaults[WAL], CopiedVault)
    listing = archive.audit(now, only_newest_base=is_locked_copy)
    with findings.collect("signatures and continuity of the WAL") as problems:
        problems.extend(dict.fromkeys(listing.damage.values()))

    for stream, records in listing.streams.items():
        with findings.collect(f"the last day's WAL and base backups of {stream}"):
            since = records[-1].created - _DAY
            for record in records:
                if record.created > since and record.size:
                    _verify_checksum(archive, record)

        windows = recovery_windows(records)
        if deep and windows:
            seconds = archive.config.stall_seconds(max(record.size for record in records))
            trial = partial(_verify_recoveries, archive, catalog, windows)
            findings.add_trial(f"point-in-time recovery of {stream}", trial, seconds)


def _verify_checksum(archive: WalArchive, record: ArchiveRecord) -> None:
    try:
        with archive.open(record) as reader:
            while reader.read(_BLOCK_BYTES):  # reaching the end verifies the checksum
                pass
    except NoSuchPoint:
        if record.merged or record.base:  # only a batch may disappear, by being merged
            raise


def _verify_recoveries(archive: WalArchive, catalog: Catalog, windows: Sequence[RecoveryWindow]) -> list[str]:
    # After a restore or a gap, the next restore depends on the newest chain alone.
    newest_chain = max(windows, key=lambda window: window.end).record.chain
    current_windows = [window for window in windows if window.record.chain == newest_chain]

    problems = verify_time(archive, current_windows, choose_time(current_windows))
    problems += _verify_random_dump(archive, catalog, windows)
    return problems


def choose_time(windows: Sequence[RecoveryWindow]) -> datetime:
    """Return any recoverable time of the WAL's last day, each with the same probability."""
    end = max(window.end for window in windows)

    # Windows overlap, and the set counts the interval between two marks only once.
    distinct_intervals: set[tuple[datetime, timedelta]] = set()
    for window in windows:
        for earlier, later in pairwise(window.marks):
            start = max(earlier.time, end - _DAY)
            if start < later.time:
                distinct_intervals.add((start, later.time - start))

    intervals = list(distinct_intervals)
    if not intervals:
        return end

    chance = random.SystemRandom()
    weights = [length.total_seconds() for _, length in intervals]
    ((start, length),) = chance.choices(intervals, weights)
    return start + length * chance.random()


def verify_time(archive: WalArchive, windows: Sequence[RecoveryWindow], time: datetime) -> list[str]:
    """Recover to a time, and return how the result differs from what the primary reported or contradicts itself.

    Raises:
        VerificationFailed: the recovery or a query failed.
    """
    window = windows_for(windows, time)[0]

    with recover(archive, window, time) as recovered:
        with _open_session(recovered, recovered.login) as session:
            fingerprints.prepare_session(session)
            commit_count, problems = _compare_commits(session, window.marks_around(time).before)
            databases = [name for name, is_open in session.execute(LIST_DATABASES) if is_open]

        index_count = 0
        for database in databases:
            recovered.roll_back_prepared(database)
            with _open_session(recovered, database) as session:
                _read_all_tables(session)
                indexes = _check_indexes(session)

            index_count += indexes.compared
            problems += [f"{database}: {problem}" for problem in indexes.problems]

    label = f"{window.record.stream}, recovered to {format_timestamp_ms(time)}"
    archive.reporter.note(f"{label}: compared {commit_count} commits and {index_count} indexes, and read all tables")
    return [f"{label}: {problem}" for problem in problems]


def _compare_commits(session: SqlSession, mark: WalMark) -> Comparison:
    if mark.commits is None:
        return Comparison(0, [])

    first, last, expected = mark.commits
    ((actual, unknown),) = session.execute(_COUNT_COMMITS.format(first=first, last=last))

    # A transaction's outcome is unknown if VACUUM has truncated the commit log since the mark.
    if actual <= expected <= actual + unknown:
        return Comparison(actual, [])

    problem = f"{actual} of the transactions {first} to {last} are committed; on the primary, {expected} were"
    return Comparison(actual, [problem])


def _read_all_tables(session: ManagedSession) -> None:
    """Count the rows in the tables themselves, not in their indexes, so that an unreadable table raises an error."""
    fingerprints.prepare_session(session)
    session.execute("set enable_indexonlyscan = off")
    fingerprints.take_fingerprint(session, checksums=False)


def _check_indexes(session: SqlSession) -> Comparison:
    """Compare the plain indexes with their tables."""
    if not _recreate_extension(session, "amcheck"):
        _log.info("comparing no indexes: the extension amcheck cannot be created")
        return Comparison(0, [])

    indexes = session.execute(_PLAIN_INDEXES).fetchall()
    problems = []
    for oid, name in indexes:
        try:
            session.execute(f"select bt_index_check({int(oid)}, true)")
        except StatementFailed as error:
            if error.sqlstate not in _CORRUPTION_SQLSTATES:
                raise
            problems.append(f"index {name} is damaged: {error.reason}")

    return Comparison(len(indexes), problems)


def _verify_random_dump(archive: WalArchive, catalog: Catalog, windows: Sequence[RecoveryWindow]) -> list[str]:
    stream = windows[0].record.stream
    dumps = _reachable_dumps(archive, catalog, windows)
    if not dumps:
        archive.reporter.note(f"{stream}: rows will be compared once the WAL covers a recent dump of the primary")
        return []

    dump = random.SystemRandom().choice(dumps)
    window = windows_for(windows, dump.time)[0]

    with recover(archive, window, dump.time) as recovered, _open_session(recovered, dump.database) as session:
        recovered.roll_back_prepared(dump.database)
        fingerprints.prepare_session(session)

        details = dump.details
        if not recovered.has_own_locales:
            # A substitute prints amounts of money differently, which changes the checksums.
            _log.info("comparing only the row counts of %s: a locale is missing here", dump.database)
            tables = {name: table.replace(checksum=None) for name, table in details.tables.items()}
            details = details.replace(fingerprint=Fingerprint(tables=tables), session={"lc_monetary": "C"})

        count, differences = compare_with_dump(session, details)

    label = f"{stream}, recovered to {format_timestamp_ms(dump.time)}"
    total = len(dump.details.tables)
    archive.reporter.note(f"{label}: compared {count} of {total} tables of {dump.database} with a dump from that time")
    return [f"{label}: {dump.database}: {difference}" for difference in differences]


def _reachable_dumps(archive: WalArchive, catalog: Catalog, windows: Sequence[RecoveryWindow]) -> list[_ReachableDump]:
    dumps = []
    for source in _recent_dumps(archive, catalog, windows):
        details = DumpDetails.of(source)
        if not details.snapshot.time or not details.tables:  # the dump of a standby records no snapshot
            continue

        with suppress(ValueError, TypeError):  # the server has reported something that is not a time
            time = datetime.fromisoformat(details.snapshot.time)
            if database := _dumped_database(windows, source.name, time):
                dumps.append(_ReachableDump(time, database, details))

    return dumps


def _recent_dumps(archive: WalArchive, catalog: Catalog, windows: Sequence[RecoveryWindow]) -> Iterator[SourceEntry]:
    """Yield the complete dumps of the windows' sources, from the WAL's last day on."""
    since = max(window.end for window in windows) - _DAY
    archived_sources = {source for window in windows for source in window.marks[-1].sources}
    verifier = signing.load_verifier(archive.config)

    def is_archived(name: str) -> bool:
        return any(source_matches(name, archived) for archived in archived_sources)

    for point in catalog.points:
        names = {source.name for source in point.complete_sources if is_archived(source.name)}
        if names and point.created >= since:
            descriptor = open_descriptor(point, archive.vaults, verifier)
            yield from (source for source in descriptor.sources if source.name in names)


def _dumped_database(windows: Sequence[RecoveryWindow], source: str, time: datetime) -> str:
    """Return a source's database at a time. It is empty if the WAL has a gap there, or ``drkit.yaml`` was changing."""
    candidates = windows_for(windows, time)
    if not candidates or time > candidates[0].end:
        return ""

    before, after = candidates[0].marks_around(time)
    unchanged_sources = before.sources.items() & after.sources.items()
    for name, database in unchanged_sources:
        if source_matches(source, name):
            return database or source.removeprefix(f"{name}/")  # a CloudNativePG source ends with its database

    return ""


def compare_with_dump(session: ManagedSession, details: DumpDetails) -> Comparison:
    """Compare the tables of a database that was recovered to the time of a dump with the dump's fingerprint."""
    # This comes first, because reading a table prunes the headers of its deleted rows.
    changed = _changed_since(session, details.snapshot.xmin)
    unlogged = {name for (name,) in session.execute(f"{_TABLES} and relpersistence = 'u'")}
    skipped = changed | unlogged

    session.execute(set_statement(details.session, local=False))
    recovered = fingerprints.take_fingerprint(session, checksums=details.fingerprint.has_checksums, original=details)

    expected = {name: table for name, table in details.tables.items() if name not in skipped}
    actual = {name: table for name, table in recovered.tables.items() if name not in skipped}
    differences = fingerprints.diff_fingerprints(Fingerprint(tables=expected), Fingerprint(tables=actual))
    return Comparison(len(expected), differences)


def _changed_since(session: SqlSession, xmin: int) -> set[str]:
    """Return the tables that transactions from ``xmin`` on may have changed."""
    ((first_commit,),) = session.execute(_FIRST_COMMIT.format(xmin=xmin))
    if first_commit is None:
        return set()

    query = f"{_TABLES} and relpersistence = 'p'"
    if _recreate_extension(session, "pageinspect"):
        xid = int(first_commit) % 2**32  # row headers have 32-bit ids, without the epoch
        query += _CHANGED_SINCE.format(age=f"age('{xid}'::xid)")
    else:
        _log.info("counting all tables as changed since the dump: the extension pageinspect cannot be created")

    return {name for (name,) in session.execute(query)}


def _recreate_extension(session: SqlSession, name: str) -> bool:
    """Create an extension in ``pg_catalog``, in place of any that the database has. Return whether that worked."""
    neutralize_session(session)
    try_statement(session, f"drop extension if exists {name}")
    refusal = try_statement(session, f"create extension {name} schema pg_catalog")
    return not refusal


def _open_session(recovered: RecoveredServer, database: str) -> closing[PsycopgSession]:
    return closing(PsycopgSession(recovered.scratch.dsn(database).connect()))
