"""The archived WAL as the commands see it: its backup, status, verification and retention."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import NoReturn

from drkit.common.clock import format_timestamp
from drkit.common.config.sections import DATABASES, WAL, source_matches, source_names
from drkit.common.errors import DrkitError, NoRepository, VerificationFailed
from drkit.sources.postgres.wal import wal_archive
from drkit.sources.postgres.wal.wal_archive import WalArchive, WalListing
from drkit.sources.postgres.wal.wal_archiver import WalSpool, archiver_loops, back_up_stream
from drkit.sources.postgres.wal.wal_streams import configured_streams
from drkit.sources.postgres.wal.wal_verification import verify_archive
from drkit.steps.continuous_archive import ContinuousStatus, StreamBackup
from drkit.steps.finding_log import FindingLog
from drkit.vault.points import archive_names
from drkit.vault.points.catalog import Catalog

MAX_LAG_SECONDS = 300


@dataclass(frozen=True)
class ContinuousWal:
    """The ``ContinuousArchive`` of PostgreSQL."""

    archive: WalArchive
    name: str = WAL

    def back_up(self) -> dict[str, StreamBackup]:
        results, reporter = {}, self.archive.reporter
        for stream in configured_streams(self.archive.config):
            try:
                mark, base = back_up_stream(self.archive, stream)
            except DrkitError as error:
                reporter.warn(f"continuous archiving failed: {error.message_with_hint}")
                results[stream.name] = StreamBackup(error=error.message)
            else:
                reporter.note(f"{stream.name}: recoverable up to {format_timestamp(mark.time)}")
                results[stream.name] = StreamBackup(until=mark.time, base_backup=base is not None)
        return results

    def loops(self) -> Sequence[Callable[[], NoReturn]]:
        return archiver_loops(self.archive)

    def status(self, now: datetime) -> Sequence[ContinuousStatus]:
        return continuous_status(self.archive, now)

    def verify(self, catalog: Catalog, findings: FindingLog, now: datetime, *, deep: bool) -> None:
        verify_archive(self.archive, catalog, findings, now, deep=deep)

    def expired(self, now: datetime, *, update_state: bool) -> dict[str, list[str]]:
        return plan_pruning(self.archive, now, update_state=update_state)

    def damage(self, now: datetime) -> dict[str, str]:
        return self.archive.audit(now)[1]

    def accept(self, damage: Mapping[str, str]) -> None:
        self.archive.accepted_damage.write({**self.archive.accepted_damage.read(), **damage})


def streams_with_source(listing: WalListing, source: str) -> list[str]:
    """Return the streams that have a source or a prefix of sources, the most recently active one first."""
    records = [record for records in listing.streams.values() for record in records]
    records.sort(key=lambda record: record.created, reverse=True)
    streams = (record.stream for record in records if any(source_matches(name, source) for name in record.databases))
    return list(dict.fromkeys(streams))


def continuous_status(archive: WalArchive, now: datetime) -> tuple[ContinuousStatus, ...]:
    """Return the status of each source with ``continuous: true``."""
    sources = [source for entry in archive.config.wal_databases for source in source_names(entry)]
    try:
        listing, damage = archive.audit(now)
    except DrkitError as error:
        return tuple(ContinuousStatus(source=source, problem=error.message) for source in sources)
    statuses = []
    for source in sources:
        stream = next(iter(streams_with_source(listing, source)), source.removeprefix("database/"))
        windows = wal_archive.recovery_windows(listing.streams.get(stream, []))
        lag = min((max(0, round((now - window.end).total_seconds())) for window in windows), default=None)
        problems = [text for name, text in damage.items() if name in listing.untrusted or text.startswith(f"{stream}:")]
        attempt, is_behind = WalSpool(archive, stream).last_attempt.read(), lag is None or lag > MAX_LAG_SECONDS
        if is_behind:
            problems.append("there is no base backup yet" if lag is None else f"the archived WAL is {lag} s behind")
        if is_behind or attempt.slot_dropped:
            problems.append(attempt.error)
        periods, problem = (
            tuple(wal_archive.recoverable_periods(windows)),
            "; ".join(filter(None, dict.fromkeys(problems))),
        )
        statuses.append(ContinuousStatus(source=source, periods=periods, lag_seconds=lag, problem=problem))
    return tuple(statuses)


def plan_pruning(archive: WalArchive, now: datetime, *, update_state: bool) -> dict[str, list[str]]:
    """Return the expired archives by vault, in the order in which to delete them.

    Args:
        update_state: record the recovery periods in the state directory.

    Raises:
        VerificationFailed: archives are missing or forged.
    """
    listing, damage = archive.audit(now)
    if damage:
        raise VerificationFailed(
            "\n  ".join(["the WAL archive is damaged; nothing was removed", *dict.fromkeys(damage.values())]),
            f"drkit runbook archives-missing; if you know the cause: drkit accept-loss missing/{WAL}",
        )
    cutoff = now - timedelta(days=archive.days)
    expired = []
    for records in listing.streams.values():
        expired += wal_archive.expired_records(records, archive.days, now)
        if update_state:
            archive.record_windows(wal_archive.recovery_windows(records))
    # Incremental backups first, then full ones, then their WAL: an interruption leaves no record without its data.
    expired.sort(key=lambda item: (item.base is None, not (item.base and item.base.parent)))
    plan = {WAL: [item.name for item in expired]}
    records = [item for records in listing.streams.values() for item in records]
    needed = {item.base.archive for item in records if item.base and item.name not in plan[WAL]}
    # Also finds the base backups of interrupted runs. An untrusted record may refer to any of them.
    for vault in () if listing.untrusted else archive.config.vaults_for_group(DATABASES):
        plan[vault] = [
            name for name, created in _base_archives(archive, vault) if name not in needed and created < cutoff
        ]
    return plan


def _base_archives(archive: WalArchive, vault: str) -> Iterator[tuple[str, datetime]]:
    prefix = archive.prefix("base")
    with suppress(NoRepository):
        for item in archive.vaults[vault].archives():
            if item.name.startswith(prefix) and (created := archive_names.point_time(item.name.removeprefix(prefix))):
                yield item.name, created
