"""The history of each source, and the one decision about what a restore recovers.

``status``, ``check``, ``--plan`` and the restore all ask ``choose_recovery``. The history follows a source through all
streams, so that a change of ``drkit.yaml`` hides none of its WAL.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import groupby, pairwise

from drkit.common.clock import format_timestamp, format_timestamp_exact
from drkit.common.errors import DrkitError, NoSuchPoint, PreflightFailed
from drkit.config.model import Config
from drkit.sources.postgres.wal.archive import WalListing
from drkit.sources.postgres.wal.marks import UNLISTED, WalMark, sort_marks
from drkit.sources.postgres.wal.recovery import require_recoverable
from drkit.sources.postgres.wal.windows import RecoveryWindow, windows_for

MAX_LAG_SECONDS = 300
"""How far the archive may be behind. A promoted standby that was further behind has taken the server back in time."""


def find_divergence(earlier: Sequence[WalMark], later: WalMark) -> str:
    """Return how a server fails to continue the sorted marks of a chain, or an empty string."""
    last = earlier[-1]
    if later.system != last.system:
        return "the server was replaced by another one"
    if later.timeline < last.timeline or later.successor > last.successor:
        newer = max(last.timeline, later.successor)
        return f"an old primary on timeline {later.timeline} took the place of timeline {newer}"
    if later.history[: len(last.history)] != last.history or last.timeline not in {
        later.timeline,
        *dict(later.history),
    }:
        return "a server from another branch of the history became the primary"
    discarded = [mark for mark in earlier if mark.timeline == last.timeline and not later.includes(mark)]
    if later.timeline == last.timeline:
        went_back = bool(discarded) or later.xid < last.xid
    else:
        went_back = bool(discarded) and (last.time - discarded[0].time).total_seconds() > MAX_LAG_SECONDS
    return "the server went back to an earlier state" if went_back or later.diverged else ""


def is_own_restore(last: WalMark, later: WalMark) -> bool:
    """Return whether drkit has restored the server between two marks."""
    return later.restored_by not in {"", last.restored_by}


@dataclass(frozen=True)
class HistoryChange:
    """An alarm: ``stream`` does not continue the history that ``ended``."""

    stream: str
    reason: str
    ended: datetime

    @property
    def message(self) -> str:
        return f"{self.reason} after {format_timestamp(self.ended)}"

    @property
    def hint(self) -> str:
        return f"if the change was intended: drkit accept history/{self.stream}"


@dataclass(frozen=True)
class ChainPeriod:
    """The sorted marks of the time that a source spent in one chain."""

    stream: str
    chain: str
    marks: Sequence[WalMark]


@dataclass(frozen=True, kw_only=True)
class SourceHistory:
    """The archive of a database with a connection string, or of a CloudNativePG cluster."""

    source: str
    periods: Sequence[ChainPeriod] = ()
    windows: Sequence[RecoveryWindow] = ()
    changes: Sequence[HistoryChange] = ()
    """Those that the user has not accepted."""
    last_seen: datetime | None = None
    """The newest time for which WAL was stored, even if it is missing or unusable."""

    @property
    def streams(self) -> set[str]:
        return {period.stream for period in self.periods}

    def marks_until(self, window: RecoveryWindow, at: datetime) -> list[WalMark]:
        """Return the marks that a recovery passes, newest first."""
        before = window.marks_around(at)[0]
        marks = (mark for period in self.periods if period.chain == window.record.chain for mark in period.marks)
        return [before, *reversed([mark for mark in marks if before.includes(mark) and mark.time <= at])]

    def database_of(self, source: str, at: datetime) -> str:
        """Return the database that a source meant at a time, or an empty string for an entire cluster."""
        marks = [mark for period in self.periods for mark in period.marks]
        configured = next((mark for mark in reversed(marks) if mark.time <= at), marks[0]).sources[self.source]
        return configured or source[len(self.source) + 1 :]


def read_history(listing: WalListing, source: str) -> SourceHistory:
    """Return what all streams have of a source."""
    located = [
        ChainPeriod(record.stream, record.chain, marks)
        for record in listing.records
        if (marks := [mark for mark in record.marks if source in mark.sources])
    ]
    located.sort(key=lambda part: part.marks[0].time)  # a forgotten spool may be stored long after a later chain
    periods = [
        ChainPeriod(stream, chain, sort_marks(mark for part in parts for mark in part.marks))
        for (stream, chain), parts in groupby(located, lambda part: (part.stream, part.chain))
    ]
    seen = [period.marks[-1].time for period in periods]
    seen += [time for stream, time in listing.lost if stream in {"", *(period.stream for period in periods)}]
    return SourceHistory(
        source=source,
        periods=periods,
        windows=sorted(_clip_windows(listing.windows, periods), key=lambda window: window.start),
        changes=list(_find_changes(listing, periods)),
        last_seen=max(seen, default=None),
    )


def _clip_windows(windows: Iterable[RecoveryWindow], periods: Sequence[ChainPeriod]) -> Iterator[RecoveryWindow]:
    """Leave out the times at which the source may have been on another server. Its first server had it all along."""
    for window in windows:
        for period in (period for period in periods if period.chain == window.record.chain):
            first = (0, 0, 0.0) if period is periods[0] else period.marks[0].order
            last = period.marks[-1].order
            if first <= window.marks[0].order and window.marks[-1].order <= last:
                yield window
            elif marks := [mark for mark in window.marks if first <= mark.order <= last]:
                yield replace(window, marks=marks)


def _find_changes(listing: WalListing, periods: Sequence[ChainPeriod]) -> list[HistoryChange]:
    changes: list[HistoryChange] = []
    for old, new in pairwise(periods):
        last = old.marks[-1]
        first = new.marks[0]
        is_accepted = any(record.accepts and last.time <= record.accepts for record in listing.streams[new.stream])
        if is_accepted or is_own_restore(last, first):
            changes.clear()
        elif reason := find_divergence(old.marks, first):
            changes.append(HistoryChange(new.stream, reason, last.time))
    return changes


@dataclass(frozen=True, kw_only=True)
class DumpChoice:
    """The dump that a restore would use without the WAL."""

    point: str
    time: datetime
    system: str = ""


@dataclass(frozen=True, kw_only=True)
class RecoveryChoice:
    """What a restore does with a source, provided that the user accepts all ``losses``."""

    windows: Sequence[RecoveryWindow] = ()
    """In order of preference. Without any, the dump is restored."""
    losses: Sequence[DrkitError] = ()
    """Each message starts with a headline and a colon. Each hint names the choices."""
    warnings: Sequence[str] = ()


def choose_recovery(
    history: SourceHistory, config: Config, at: datetime | None = None, dump: DumpChoice | None = None
) -> RecoveryChoice:
    """Return how to get a source's state at a time, or its newest state, and how the result would fall short."""
    source = history.source
    windows = windows_for(history.windows, at)
    warnings = list[str]()
    reached = min(windows[0].end, at or windows[0].end) if windows else None
    if dump and (reached is None or dump.time > reached):
        warnings.append(f"{source}: no WAL reaches its dump of {format_timestamp(dump.time)}, so that is restored")
        windows = []
        reached = dump.time
    losses = list(_refuse_changes(history, reached, None if windows else dump))
    wanted = at or history.last_seen
    if reached is None or wanted is None or reached < wanted:
        losses.append(_refuse_shortfall(history, at, reached, None if windows else dump))
    if windows and reached:
        try:
            require_recoverable(config, windows[0].marks_around(at)[0].server)
        except PreflightFailed as error:
            return RecoveryChoice(losses=[*losses, refuse_fallback(source, error, dump)])
        warnings += _describe_discarded(history, windows[0], reached)
    return RecoveryChoice(windows=windows, losses=losses, warnings=warnings)


def refuse_fallback(source: str, error: DrkitError, dump: DumpChoice | None) -> DrkitError:
    """Return the loss for a recovery that is impossible or has failed."""
    alternative = "to continue without its WAL, add --allow-data-loss"
    if dump:
        alternative = (
            f"to restore its dump of {format_timestamp(dump.time)} and lose all later writes,"
            f" add --allow-data-loss or use --point {dump.point}"
        )
    hint = "\n".join(filter(None, (error.hint, alternative)))
    return type(error)(f"cannot recover {source} from its WAL: {error.message}", hint)


def combine_losses(losses: Sequence[DrkitError], consequence: str) -> DrkitError:
    """Return one error with all losses, because one option accepts them all."""
    messages = dict.fromkeys(loss.message for loss in losses)
    hints = dict.fromkeys(loss.hint for loss in losses)
    return type(losses[0])("\n".join((*messages, consequence)), "\n".join(hints))


def _at(time: datetime) -> str:
    return f"--at {format_timestamp_exact(time)}"


def _last_state(history: SourceHistory, time: datetime) -> datetime:
    """Return the time to offer in place of one at which the source's database had been dropped."""
    if any(predict_absence(history, RecoveryChoice(windows=windows_for(history.windows, time)), history.source, time)):
        return last_existence(history, history.database_of(history.source, time), time) or time
    return time


def _refuse_changes(history: SourceHistory, reached: datetime | None, dump: DumpChoice | None) -> Iterator[DrkitError]:
    changes = [change for change in history.changes if reached and change.ended < reached]
    hints = [change.hint for change in changes[-1:]]
    for period in history.periods[-1:]:
        last = period.marks[-1]
        if dump and dump.time > last.time and dump.system not in {"", last.system}:
            changes.append(HistoryChange(period.stream, "the dumps come from another server", last.time))
    if not (changes and reached):
        return
    choices = []
    for change in changes:
        for window in windows_for(history.windows, change.ended)[:1]:
            end = _last_state(history, min(window.end, change.ended))
            option = _at(end) + (" --allow-data-loss" if changes[0].ended < end else "")
            choices.append(f"for the last state before {change.reason}: {option}")
    choices.append(f"for the later server's state of {format_timestamp(reached)}, add --allow-data-loss")
    reasons = "; ".join(change.message for change in changes)
    yield PreflightFailed(f"the history of {history.source} has changed: {reasons}", "\n".join((*choices, *hints)))


def _refuse_shortfall(
    history: SourceHistory, at: datetime | None, reached: datetime | None, dump: DumpChoice | None
) -> DrkitError:
    following = next((window.start for window in history.windows if at and window.start > at), None)
    if not history.windows:
        reason = "there is no base backup yet" if history.periods else "it has no archived WAL"
    elif at is None:
        reason = "its newest WAL is missing, or follows a gap and has no base backup yet"
    elif at < history.windows[0].start:
        reason = "that is before its oldest base backup"
    else:
        reason = "that is in a gap of its WAL" if following else "its WAL ends before that"
    choices = []
    if reached:
        state = f"its dump of {format_timestamp(reached)}" if dump else "the last state before that"
        option = f"--point {dump.point}" if dump else _at(_last_state(history, reached))
        choices.append(f"for {state}: {option}, or add --allow-data-loss")
    else:
        choices.append("to continue without its WAL, add --allow-data-loss")
    if following and not any(change.ended < following for change in history.changes):
        choices.append(f"for the first state after that: {_at(following)}")
    elif not following:
        choices.append("if its server still runs, archive the rest first: drkit backup databases")
    goal = format_timestamp(at) if at else "its last commit"
    return NoSuchPoint(f"cannot recover {history.source} to {goal}: {reason}", "\n".join(choices))


def _describe_discarded(history: SourceHistory, window: RecoveryWindow, reached: datetime) -> Iterator[str]:
    mark = window.marks_around(reached)[0]
    ancestors = (other for other in history.windows if other.timeline in dict(mark.history))
    ends = {other.timeline: other.marks[-1] for other in ancestors if other.marks[-1].system == mark.system}
    for last in ends.values():
        if not (mark.includes(last) or is_own_restore(last, mark)):
            yield (
                f"{history.source}: a failover discarded the last commits of timeline {last.timeline};"
                f" for the old primary's last state: {_at(last.time)}"
            )


def locate_database(name: str, marks: Sequence[WalMark], databases: Mapping[str, int]) -> str | None:
    """Return the name under which a database is among ``databases``, given the marks before them, newest first."""
    if name in databases or UNLISTED in databases:
        return name
    oid = next((mark.databases[name] for mark in marks if name in mark.databases), None)
    return next((other for other in databases if databases[other] == oid), None)


def describe_recreation(
    source: str, name: str, marks: Sequence[WalMark], databases: Mapping[str, int], dump: DumpChoice | None
) -> list[str]:
    """Warn if another database has had the name since the last dump. For earlier ones, a dump reports the shrinkage."""
    times = [mark.time for mark in marks if mark.databases.get(name) not in {None, databases.get(name)}]
    if not times or (dump and times[0] < dump.time):
        return []
    return [f"{source}: the database {name} was recreated; for the last state of the earlier one: {_at(times[0])}"]


def last_existence(history: SourceHistory, name: str, before: datetime) -> datetime | None:
    """Return the last recoverable time at which a database is known to have existed, under any name."""
    times = []
    for period in history.periods:
        oid = None
        for mark in (mark for mark in period.marks if mark.time < before):
            oid = mark.databases.get(name, oid)
            if oid in mark.databases.values():
                times.append(mark.time)
    covered = (time for time in reversed(times) if any(item.start <= time <= item.end for item in history.windows))
    return next(covered, None)


def predict_absence(
    history: SourceHistory,
    choice: RecoveryChoice,
    source: str,
    at: datetime | None = None,
    dump: DumpChoice | None = None,
) -> Iterator[DrkitError]:
    """Yield the loss if the marks on both sides of a time show that a source's database is missing."""
    for window in choice.windows[:1]:
        time = min(at or window.end, window.end)
        name = history.database_of(source, time)
        marks = history.marks_until(window, time)
        if name and not any(locate_database(name, marks, mark.databases) for mark in window.marks_around(time)):
            yield refuse_absence(source, time, last_existence(history, name, time), dump)


class DatabaseDropped(NoSuchPoint):
    """A database no longer existed at the requested time, but the WAL has an earlier state of it."""

    def __init__(self, message: str, hint: str, existed: datetime | None = None) -> None:
        super().__init__(message, hint)
        self.existed = existed


def refuse_absence(source: str, time: datetime, existed: datetime | None, dump: DumpChoice | None) -> DrkitError:
    """Return the loss for a database that the recovered server does not have."""
    if existed is None:
        hint = "if it was created later, or existed only between two batches, choose such a time (--at)"
        return refuse_fallback(
            source, NoSuchPoint(f"the database did not exist at {format_timestamp(time)}", hint), dump
        )
    message = f"{source} was dropped: the database no longer existed at {format_timestamp(time)}"
    return DatabaseDropped(message, f"for its last state: {_at(existed)}, or add --allow-data-loss", existed)


def recoverable_periods(windows: Iterable[RecoveryWindow]) -> list[tuple[datetime, datetime]]:
    """Join overlapping windows and return their first and last full second."""
    joined: list[list[datetime]] = []
    for window in windows:
        if joined and window.start <= joined[-1][1]:
            joined[-1][1] = max(joined[-1][1], window.end)
        else:
            joined.append([window.start, window.end])
    round_up = timedelta(microseconds=999_999)
    rounded = [((start + round_up).replace(microsecond=0), end.replace(microsecond=0)) for start, end in joined]
    return [(start, max(start, end)) for start, end in rounded]
