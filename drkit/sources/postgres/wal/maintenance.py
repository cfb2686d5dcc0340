"""The archived WAL as the commands see it: its backup, status, verification and retention."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NoReturn

from drkit.common.clock import format_timestamp
from drkit.common.errors import DrkitError, NoRepository, VerificationFailed
from drkit.config.sections import DATABASES, WAL, Database, source_names
from drkit.interfaces.continuous_archive import ArchivedPart, ChangedHistory, ContinuousStatus, StreamBackup
from drkit.interfaces.finding_log import FindingLog
from drkit.sources.postgres.wal.archive import WalArchive, WalListing
from drkit.sources.postgres.wal.archiver import archiver_loops, as_stream_error, back_up_stream
from drkit.sources.postgres.wal.history import (
    MAX_LAG_SECONDS,
    SourceHistory,
    choose_recovery,
    predict_absence,
    read_history,
    recoverable_periods,
)
from drkit.sources.postgres.wal.spool import WalSpool
from drkit.sources.postgres.wal.streams import configured_streams, source_of
from drkit.sources.postgres.wal.verification import verify_archive
from drkit.sources.postgres.wal.windows import ArchiveRecord, expired_records
from drkit.vault.points import archive_names
from drkit.vault.points.catalog import Catalog


@dataclass(frozen=True)
class ContinuousWal:
    """The ``ContinuousArchive`` of PostgreSQL."""

    archive: WalArchive
    name: str = WAL

    def back_up(self) -> dict[str, StreamBackup]:
        results = {}
        reporter = self.archive.reporter
        if self.archive.config.is_remote_control:  # a slot has one client: the archiver in the cluster
            return {}
        for stream in configured_streams(self.archive.config):
            try:
                mark, base = back_up_stream(self.archive, stream)
            except Exception as failure:  # noqa: BLE001 - see as_stream_error
                error = as_stream_error(stream, failure)
                reporter.warn(f"continuous archiving failed: {error.message_with_hint}")
                results[stream.name] = StreamBackup(error=error.message)
            else:
                reporter.note(f"{stream.name}: recoverable up to {format_timestamp(mark.time)}")
                results[stream.name] = StreamBackup(until=mark.time, base_backup=base is not None)
        with suppress(DrkitError):  # reported above
            for change in self.changed_histories():
                reporter.warn(f"{change.message}; a restore will ask which state to use; see: drkit status")
        return results

    def loops(self) -> Sequence[Callable[[], NoReturn]]:
        return archiver_loops(self.archive)

    def status(self, now: datetime) -> Sequence[ContinuousStatus]:
        return continuous_status(self.archive, now)

    def verify(self, catalog: Catalog, findings: FindingLog, now: datetime, *, deep: bool) -> None:
        verify_archive(self.archive, catalog, findings, now, deep=deep)

    def parts(self) -> Sequence[ArchivedPart]:
        return self.archive.parts()

    def expired(self, now: datetime, *, update_state: bool) -> dict[str, list[str]]:
        return plan_pruning(self.archive, now, update_state=update_state)

    def damage(self, now: datetime) -> Mapping[str, str]:
        return self.archive.audit(now).damage

    def accept(self, damage: Mapping[str, str]) -> None:
        self.archive.accepted_damage.write({**self.archive.accepted_damage.read(), **damage})

    def changed_histories(self) -> Sequence[ChangedHistory]:
        changes = [
            (item.source, change) for item in _histories(self.archive, self.archive.read()) for change in item.changes
        ]
        result = []
        for stream in dict.fromkeys(change.stream for _, change in changes):
            own = {f"{source}: {change.message}": change.ended for source, change in changes if change.stream == stream}
            name = self.archive.new_name(WAL)
            now = datetime.now(UTC)
            record = ArchiveRecord(name=name, stream=stream, chain="", created=now, accepts=max(own.values()))
            result.append(ChangedHistory(stream, "; ".join(own), partial(self.archive.store, record)))
        return result


def _histories(archive: WalArchive, listing: WalListing) -> list[SourceHistory]:
    return [read_history(listing, source_of(entry)) for entry in archive.config.wal_databases]


def continuous_status(archive: WalArchive, now: datetime) -> tuple[ContinuousStatus, ...]:
    """Return the status of each source with ``continuous: true``."""
    entries = archive.config.wal_databases
    try:
        listing = archive.audit(now)
    except DrkitError as error:
        sources = [source for entry in entries for source in source_names(entry)]
        return tuple(ContinuousStatus(source=source, problem=error.message) for source in sources)
    return tuple(status for entry in entries for status in _entry_status(archive, listing, entry, now))


def _entry_status(
    archive: WalArchive, listing: WalListing, entry: Database, now: datetime
) -> Iterator[ContinuousStatus]:
    history = read_history(listing, source_of(entry))
    stream = history.periods[-1].stream if history.periods else history.source.removeprefix("database/")
    lag = min((max(0, round((now - window.end).total_seconds())) for window in history.windows), default=None)
    own = tuple(f"{name}:" for name in {stream, *history.streams})
    problems = [text for name, text in listing.damage.items() if name in listing.untrusted or text.startswith(own)]
    attempt = WalSpool(archive, stream).last_attempt.read()
    is_behind = lag is None or lag > MAX_LAG_SECONDS
    hint = "drkit runbook archives-missing" if problems else "drkit check"
    if lag and is_behind:
        problems.append(f"the archived WAL is {lag} s behind")
    if is_behind or attempt.slot_dropped:
        problems.append(attempt.error)
    choice = choose_recovery(history, archive.config)
    for source in source_names(entry):
        refusals = (*choice.losses, *predict_absence(history, choice, source))
        yield ContinuousStatus(
            source=source,
            periods=tuple(recoverable_periods(history.windows)),
            lag_seconds=lag,
            problem="; ".join(filter(None, dict.fromkeys([*(error.message for error in refusals), *problems]))),
            hint="drkit runbook earlier-time" if history.changes else hint,
        )


def plan_pruning(archive: WalArchive, now: datetime, *, update_state: bool) -> dict[str, list[str]]:
    """Return the expired archives by vault, in the order in which to delete them.

    Args:
        update_state: record the recovery periods in the state directory.

    Raises:
        VerificationFailed: archives are missing or forged.
    """
    listing = archive.audit(now)
    if damage := listing.damage:
        raise VerificationFailed(
            "\n  ".join(["the WAL archive is damaged; nothing was removed", *dict.fromkeys(damage.values())]),
            f"drkit runbook archives-missing; if you know the cause: drkit accept missing/{WAL}",
        )
    cutoff = now - timedelta(days=archive.days)
    # Until the user has decided, the history before a change may be the only good one.
    undecided = {stream for history in _histories(archive, listing) if history.changes for stream in history.streams}
    expired = []
    for stream in listing.streams.keys() - undecided:
        expired += expired_records(listing.streams[stream], archive.days, now)
    if update_state:
        archive.record_reach(listing.records)
    # Incremental backups first, then full ones, then their WAL: an interruption leaves no record without its data.
    expired.sort(key=lambda item: (item.base is None, not (item.base and item.base.parent)))
    plan = {WAL: [item.name for item in expired]}
    needed = {item.base.archive for item in listing.records if item.base and item.name not in plan[WAL]}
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
