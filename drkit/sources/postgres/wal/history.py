"""The history of each source, and the one decision about what a restore recovers.

The archive is organized by PostgreSQL server: ``windows.py`` explains its streams, chains, marks and windows. The user
asks for a source, which ``drkit.yaml`` may have placed on several servers over time. Its *history* follows it through
all streams, so that such a change hides none of its WAL.

Invariant: a restore never silently gives less than the user has asked for. Each reason is a *loss*: an error that is
returned, not raised, so that the caller can show all of them, and the user can accept them. There are four:

- A *change*: the server was replaced or went back in time, so its newest state may not be the wanted one.
- A *shortfall*: no window reaches the requested time.
- A *fallback*: the recovery is impossible on this machine, or has failed, so at most a dump is left.
- An *absence*: the database did not exist at the requested time.

``status``, ``check``, ``--plan`` and the restore all ask ``choose_recovery``, so they follow the same rules.
"""

from __future__ import annotations

import logging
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
_MAINTENANCE = frozenset({"postgres", "template0", "template1"})
_BEFORE_ALL_MARKS = (0, 0, 0.0)
"""A lower bound for ``WalMark.order``."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class HistoryChange:
    """An alarm: ``stream`` does not continue the history whose last mark has the time ``ended``."""

    stream: str
    reason: str
    ended: datetime

    @property
    def message(self) -> str:
        return f"{self.reason} after {format_timestamp(self.ended)}"

    @property
    def hint(self) -> str:
        return f"if the change was intended: drkit status accept history/{self.stream}"


@dataclass(frozen=True)
class ChainPeriod:
    """The sorted marks of the time that a source spent in one chain. There is at least one."""

    stream: str
    chain: str
    marks: Sequence[WalMark]


@dataclass(frozen=True, kw_only=True)
class SourceHistory:
    """What is archived of a database with a connection string, or of a CloudNativePG cluster, oldest first."""

    source: str
    """Such as ``database/shop``, or ``database/postgres/main-db`` for a cluster."""
    periods: Sequence[ChainPeriod] = ()
    windows: Sequence[RecoveryWindow] = ()
    changes: Sequence[HistoryChange] = ()
    """The changes that the user has not accepted."""
    last_seen: datetime | None = None
    """The newest time for which WAL was stored, even if it is missing or unusable."""

    @property
    def streams(self) -> set[str]:
        return {period.stream for period in self.periods}

    def marks_until(self, window: RecoveryWindow, at: datetime) -> list[WalMark]:
        """Return the marks that lead to a time in a window, newest first, also from before its base backup."""
        newest = window.marks_around(at).before

        passed: list[WalMark] = []
        for period in self.periods:
            if period.chain == window.record.chain:
                passed += [mark for mark in period.marks if newest.includes(mark) and mark.time <= at]

        return [newest, *reversed(passed)]

    def database_of(self, source: str, at: datetime) -> str:
        """Return the database that a source meant at a time, or an empty string for an entire cluster.

        Args:
            source: this history's source, or a database of its cluster, such as ``database/postgres/main-db/shop``.
        """
        marks = [mark for period in self.periods for mark in period.marks]
        mark_at_time = next((mark for mark in reversed(marks) if mark.time <= at), marks[0])

        configured = mark_at_time.sources[self.source]
        name_in_cluster = source[len(f"{self.source}/") :]
        return configured or name_in_cluster


@dataclass(frozen=True, kw_only=True)
class DumpChoice:
    """The dump that a restore would use without the WAL."""

    point: str
    """The id of its recovery point."""
    time: datetime
    system: str = ""
    """The system identifier of the dumped PostgreSQL server, if known."""


@dataclass(frozen=True, kw_only=True)
class RecoveryChoice:
    """What a restore does with a source, provided that the user accepts all ``losses``."""

    windows: Sequence[RecoveryWindow] = ()
    """In order of preference. Without any, the dump is restored."""
    losses: Sequence[DrkitError] = ()
    """Each has an id in ``loss_ids``, and a hint that names the choices."""
    warnings: Sequence[str] = ()


class DatabaseDropped(NoSuchPoint):
    """A database no longer existed at the requested time, but the WAL has its state at the time ``existed``."""

    def __init__(self, message: str, hint: str, existed: datetime | None = None) -> None:
        super().__init__(message, hint)
        self.existed = existed


def read_history(listing: WalListing, source: str) -> SourceHistory:
    """Return what all streams have of a source. The history of a source that was never archived has no periods."""
    periods = _find_periods(listing, source)

    return SourceHistory(
        source=source,
        periods=periods,
        windows=sorted(_clip_windows(listing.windows, periods), key=lambda window: window.start),
        changes=_find_changes(listing, periods),
        last_seen=_last_seen(listing, periods),
    )


def _find_periods(listing: WalListing, source: str) -> list[ChainPeriod]:
    parts: list[ChainPeriod] = []
    for record in listing.records:
        marks = [mark for mark in record.marks if source in mark.sources]
        if marks:
            parts.append(ChainPeriod(record.stream, record.chain, marks))

    # The order of the records is not enough: a forgotten spool may be stored long after a later chain.
    parts.sort(key=lambda part: part.marks[0].time)

    periods = []
    for (stream, chain), successive_parts in groupby(parts, key=lambda part: (part.stream, part.chain)):
        marks = sort_marks(mark for part in successive_parts for mark in part.marks)
        periods.append(ChainPeriod(stream, chain, marks))

    return periods


def _clip_windows(windows: Iterable[RecoveryWindow], periods: Sequence[ChainPeriod]) -> Iterator[RecoveryWindow]:
    """Leave out the times at which the source may have been on another server."""
    for window in windows:
        for period in periods:
            if period.chain != window.record.chain:
                continue

            # The source's first server is taken to have had it all along, also before it was configured.
            first = _BEFORE_ALL_MARKS if period is periods[0] else period.marks[0].order
            last = period.marks[-1].order
            if first <= window.marks[0].order and window.marks[-1].order <= last:
                yield window
                continue

            marks = [mark for mark in window.marks if first <= mark.order <= last]
            if marks:
                yield replace(window, marks=marks)


def _last_seen(listing: WalListing, periods: Sequence[ChainPeriod]) -> datetime | None:
    times = [period.marks[-1].time for period in periods]
    streams = {period.stream for period in periods}

    for problem in listing.problems.values():
        may_concern_source = not problem.stream or problem.stream in streams
        if problem.lost_until and may_concern_source:
            times.append(problem.lost_until)

    return max(times, default=None)


def _find_changes(listing: WalListing, periods: Sequence[ChainPeriod]) -> list[HistoryChange]:
    """Return the changes since the user last chose a history, by accepting a change or by restoring."""
    changes: list[HistoryChange] = []

    for old, new in pairwise(periods):
        last_old = old.marks[-1]
        first_new = new.marks[0]
        acceptances = [record.accepts for record in listing.streams[new.stream] if record.accepts]
        is_accepted = any(last_old.time <= accepted_until for accepted_until in acceptances)

        if is_accepted or is_own_restore(last_old, first_new):
            changes.clear()
        elif reason := find_divergence(old.marks, first_new):
            changes.append(HistoryChange(new.stream, reason, last_old.time))

    return changes


def sources_before_change(history: SourceHistory) -> set[str]:
    """Return the sources that the server had before its first change, or else at its last mark. It must have one.

    A cluster's maintenance databases, and those that an undo has set aside, count only if it has no others.
    """
    marks = [mark for period in history.periods for mark in period.marks]
    if history.changes:
        marks = [mark for mark in marks if mark.time <= history.changes[0].ended]
    last = marks[-1]

    is_cluster = not last.sources[history.source]
    if not is_cluster:
        return {history.source}

    names = [name for name in last.databases if name not in _MAINTENANCE and not name.startswith("drkit_")]
    return {f"{history.source}/{name}" for name in names or ["postgres"]}


def find_divergence(earlier: Sequence[WalMark], later: WalMark) -> str:
    """Return how a server fails to continue the sorted marks of a chain, or an empty string if it continues them."""
    last = earlier[-1]
    if later.system != last.system:
        return "the server was replaced by another one"

    if later.timeline < last.timeline or later.successor > last.successor:
        newer = max(last.timeline, later.successor)
        return f"an old primary on timeline {later.timeline} took the place of timeline {newer}"

    has_same_ancestors = later.history[: len(last.history)] == last.history
    follows_timeline = later.timeline == last.timeline or later.fork_from(last.timeline) is not None
    if not (has_same_ancestors and follows_timeline):
        return "a server from another branch of the history became the primary"

    if _went_back(earlier, later) or later.diverged:
        return "the server went back to an earlier state"

    return ""


def _went_back(earlier: Sequence[WalMark], later: WalMark) -> bool:
    last = earlier[-1]
    discarded = [mark for mark in earlier if mark.timeline == last.timeline and not later.includes(mark)]

    if later.timeline == last.timeline:
        return bool(discarded) or later.xid < last.xid

    if not discarded:
        return False

    # An ordinary failover may discard the last few commits.
    discarded_time = last.time - discarded[0].time
    return discarded_time.total_seconds() > MAX_LAG_SECONDS


def is_own_restore(last: WalMark, later: WalMark) -> bool:
    """Return whether drkit has restored the server between two marks."""
    return bool(later.restored_by) and later.restored_by != last.restored_by


def choose_recovery(
    history: SourceHistory, config: Config, at: datetime | None = None, dump: DumpChoice | None = None
) -> RecoveryChoice:
    """Return how to get a source's state at a time, and how the result would fall short.

    This does not look for absent databases; see ``predict_absence``.

    Args:
        at: None asks for the newest state.
        dump: is chosen if it is newer than what the WAL reaches.
    """
    source = history.source
    windows = windows_for(history.windows, at)
    reached = windows[0].reached_time(at) if windows else None

    warnings: list[str] = []
    chosen_dump: DumpChoice | None = None
    if dump and (reached is None or dump.time > reached):
        warnings.append(f"{source}: no WAL reaches its dump of {format_timestamp(dump.time)}, so that is restored")
        chosen_dump = dump
        windows = []
        reached = dump.time

    if reached is None:
        return RecoveryChoice(losses=[_refuse_shortfall(history, at, reached=None, chosen_dump=None)])

    losses: list[DrkitError] = []
    if refusal := _refuse_changes(history, reached, chosen_dump):
        losses.append(refusal)

    # Without a requested time, the source has never archived anything, and its dump is the newest state there is.
    requested = at or history.last_seen
    if requested and reached < requested:
        losses.append(_refuse_shortfall(history, at, reached, chosen_dump))

    if windows:
        preferred = windows[0]
        try:
            require_recoverable(config, preferred.marks_around(at).before.server)
        except PreflightFailed as error:
            return RecoveryChoice(losses=[*losses, refuse_fallback(source, error, dump)])

        _log.info("choosing %s for %s: the newest base backup that reaches %s", preferred.base.archive, source, reached)
        warnings.extend(_describe_discarded(history, preferred, reached))

    return RecoveryChoice(windows=windows, losses=losses, warnings=warnings)


def _refuse_changes(history: SourceHistory, reached: datetime, chosen_dump: DumpChoice | None) -> DrkitError | None:
    """Return the loss if the history has changed before the time that the restore reaches."""
    archived_changes = [change for change in history.changes if change.ended < reached]
    changes = list(archived_changes)

    if chosen_dump and history.periods:
        period = history.periods[-1]
        last = period.marks[-1]
        is_other_server = bool(chosen_dump.system) and chosen_dump.system != last.system
        if is_other_server and chosen_dump.time > last.time:
            changes.append(HistoryChange(period.stream, "the dumps come from another server", last.time))

    if not changes:
        return None

    choices = list(_offer_states_before(history, changes))
    choices.append(f"for the later server's state of {format_timestamp(reached)}, add --allow-data-loss")
    if archived_changes:
        choices.append(archived_changes[-1].hint)

    reasons = "; ".join(change.message for change in changes)
    loss = PreflightFailed(f"the history of {history.source} has changed: {reasons}", "\n".join(choices))
    loss.loss_ids = (f"changed-history/{history.source}",)
    return loss


def _offer_states_before(history: SourceHistory, changes: Sequence[HistoryChange]) -> Iterator[str]:
    for change in changes:
        windows = windows_for(history.windows, change.ended)
        if not windows:
            continue

        time = _time_to_offer(history, windows[0].reached_time(change.ended))
        if time is None:
            continue

        options = _at_option(time)
        if changes[0].ended < time:  # that state follows an earlier change, so it would be refused too
            options += " --allow-data-loss"

        yield f"for the last state before {change.reason}: {options}"


def _refuse_shortfall(
    history: SourceHistory, at: datetime | None, reached: datetime | None, chosen_dump: DumpChoice | None
) -> DrkitError:
    """Return the loss for a time that is not reached. Its hint offers the nearest states before and after it."""
    if reached and chosen_dump:
        option = f"--point {chosen_dump.point}"
        earlier = f"for its dump of {format_timestamp(reached)}: {option}, or add --allow-data-loss"
    elif reached and (offered := _time_to_offer(history, reached)):
        earlier = f"for the last state before that: {_at_option(offered)}, or add --allow-data-loss"
    else:
        earlier = "to continue without its WAL, add --allow-data-loss"
    choices = [earlier]

    later_starts = [window.start for window in history.windows if at is not None and window.start > at]
    next_start = next((start for start in later_starts if _may_exist_at(history, start)), None)

    if not later_starts:
        choices.append("if its server still runs, archive the rest first: drkit backup databases")
    elif next_start and not any(change.ended < next_start for change in history.changes):
        choices.append(f"for the first state after that: {_at_option(next_start)}")

    goal = format_timestamp(at) if at else "its last commit"
    reason = _explain_shortfall(history, at, has_later_window=bool(later_starts))
    loss = NoSuchPoint(f"cannot recover {history.source} to {goal}: {reason}", "\n".join(choices))
    loss.loss_ids = (f"shortfall/{history.source}",)
    return loss


def _explain_shortfall(history: SourceHistory, at: datetime | None, *, has_later_window: bool) -> str:
    if not history.windows:
        return "there is no base backup yet" if history.periods else "it has no archived WAL"
    if at is None:
        return "its newest WAL is missing, or follows a gap and has no base backup yet"

    if at < history.windows[0].start:
        return "that is before its oldest base backup"
    if has_later_window:
        return "that is in a gap of its WAL"
    return "its WAL ends before that"


def _describe_discarded(history: SourceHistory, window: RecoveryWindow, reached: datetime) -> Iterator[str]:
    """Yield a warning for each earlier timeline with archived commits that the recovery does not pass."""
    mark = window.marks_around(reached).before

    last_marks: dict[int, WalMark] = {}
    for other in history.windows:
        is_ancestor = mark.fork_from(other.timeline) is not None and other.marks[-1].system == mark.system
        if is_ancestor:
            last_marks[other.timeline] = other.marks[-1]

    for last in last_marks.values():
        if not mark.includes(last) and not is_own_restore(last, mark):
            yield (
                f"{history.source}: a failover discarded the last commits of timeline {last.timeline};"
                f" for the old primary's last state: {_at_option(last.time)}"
            )


def _time_to_offer(history: SourceHistory, time: datetime) -> datetime | None:
    """Return a time, or the database's last one before it, or None if it has none. An offer must not be refused."""
    if _may_exist_at(history, time):
        return time

    database = history.database_of(history.source, time)
    return last_existence(history, database, time)


def _may_exist_at(history: SourceHistory, time: datetime) -> bool:
    choice = RecoveryChoice(windows=windows_for(history.windows, time))
    return not any(predict_absence(history, choice, history.source, time))


def _at_option(time: datetime) -> str:
    return f"--at {format_timestamp_exact(time)}"


def refuse_fallback(source: str, error: DrkitError, dump: DumpChoice | None) -> DrkitError:
    """Return the loss for a recovery that is impossible or has failed. It keeps the error's class and exit code."""
    if dump:
        alternative = (
            f"to restore its dump of {format_timestamp(dump.time)} and lose all later writes,"
            f" add --allow-data-loss or use --point {dump.point}"
        )
    else:
        alternative = "to continue without its WAL, add --allow-data-loss"

    hint = f"{error.hint}\n{alternative}" if error.hint else alternative
    loss = type(error)(f"cannot recover {source} from its WAL: {error.message}", hint)
    loss.loss_ids = (f"no-recovery/{source}",)
    return loss


def combine_losses(losses: Sequence[DrkitError], consequence: str) -> DrkitError:
    """Return one error with all losses, because one option accepts them all. It has the class of the first.

    Args:
        consequence: the end of the message, such as "nothing was changed".
    """
    distinct_messages = dict.fromkeys(loss.message for loss in losses)
    distinct_hints = dict.fromkeys(loss.hint for loss in losses)

    error_class = type(losses[0])
    return error_class("\n".join((*distinct_messages, consequence)), "\n".join(distinct_hints))


def predict_absence(
    history: SourceHistory,
    choice: RecoveryChoice,
    source: str,
    at: datetime | None = None,
    dump: DumpChoice | None = None,
) -> Iterator[DrkitError]:
    """Yield one loss if the marks on both sides of a time show that a source's database is missing, or else nothing.

    If only one of the marks has the database, it takes a recovery to know.
    """
    if not choice.windows:
        return

    window = choice.windows[0]
    time = window.reached_time(at)
    name = history.database_of(source, time)
    if not name:  # the source is an entire cluster
        return

    passed_marks = history.marks_until(window, time)
    may_exist = any(locate_database(name, passed_marks, mark.databases) for mark in window.marks_around(time))
    if not may_exist:
        yield refuse_absence(source, time, last_existence(history, name, time), dump)


def refuse_absence(source: str, time: datetime, existed: datetime | None, dump: DumpChoice | None) -> DrkitError:
    """Return the loss for a database that the recovered server does not have.

    Args:
        existed: the result of ``last_existence``. With such a time, the loss is a ``DatabaseDropped``.
    """
    if existed is None:
        error = NoSuchPoint(
            f"the database did not exist at {format_timestamp(time)}",
            "if it was created later, or existed only between two batches, choose such a time (--at)",
        )
        return refuse_fallback(source, error, dump)

    message = f"{source} was dropped: the database no longer existed at {format_timestamp(time)}"
    loss = DatabaseDropped(message, f"for its last state: {_at_option(existed)}, or add --allow-data-loss", existed)
    loss.loss_ids = (f"dropped/{source}",)
    return loss


def locate_database(name: str, marks: Sequence[WalMark], databases: Mapping[str, int]) -> str | None:
    """Return a database's name among ``databases``, or None if it is missing. Its OID reveals a renamed one.

    Args:
        marks: those that lead to ``databases``, newest first.
        databases: OIDs by name. If some are unlisted, the database counts as one of them.
    """
    if name in databases or UNLISTED in databases:
        return name

    last_oid = next((mark.databases[name] for mark in marks if name in mark.databases), None)
    return next((new_name for new_name, oid in databases.items() if oid == last_oid), None)


def last_existence(history: SourceHistory, name: str, before: datetime) -> datetime | None:
    """Return the last recoverable time at which a database is known to have existed, under any name, or None."""
    times = []
    for period in history.periods:
        oid = None
        for mark in period.marks:
            if mark.time >= before:
                continue

            oid = mark.databases.get(name, oid)  # a renamed database keeps its OID
            if oid in mark.databases.values():
                times.append(mark.time)

    for time in reversed(times):
        if any(window.start <= time <= window.end for window in history.windows):
            return time

    return None


def describe_recreation(
    source: str, name: str, marks: Sequence[WalMark], databases: Mapping[str, int], dump: DumpChoice | None
) -> list[str]:
    """Return one warning if another database has had the name since the last dump, or else none.

    If the database was recreated before the dump, that backup reports the shrinkage.

    Args:
        marks: those that the recovery has passed, newest first.
        databases: the recovered server's OIDs by name.
    """
    oid = databases.get(name)
    with_other_oid = [mark for mark in marks if name in mark.databases and mark.databases[name] != oid]
    if not with_other_oid:
        return []

    last_seen = with_other_oid[0].time
    if dump and last_seen < dump.time:
        return []

    option = _at_option(last_seen)
    return [f"{source}: the database {name} was recreated; for the last state of the earlier one: {option}"]


@dataclass
class _TimeSpan:
    start: datetime
    end: datetime


def recoverable_periods(windows: Iterable[RecoveryWindow]) -> list[tuple[datetime, datetime]]:
    """Join overlapping windows, given oldest first, and return the first and last full second of each period."""
    spans: list[_TimeSpan] = []
    for window in windows:
        if spans and window.start <= spans[-1].end:
            spans[-1].end = max(spans[-1].end, window.end)
        else:
            spans.append(_TimeSpan(window.start, window.end))

    periods = []
    for span in spans:
        first_second = (span.start + timedelta(microseconds=999_999)).replace(microsecond=0)
        last_second = span.end.replace(microsecond=0)
        periods.append((first_second, max(first_second, last_second)))

    return periods
