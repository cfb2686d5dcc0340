"""Time line: points, the periods that the WAL covers, drills, restores and shrinkage on one axis.

The web console sends ``ShowTimeLine`` to its *worker*, the process that has the keys and runs ``answer``.

*Shrinkage* means that a source has far less data than in an earlier backup. A *stream* is the continuous archive of a
PostgreSQL cluster's write-ahead log (WAL), and its *periods* are the times to which it can be restored.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta, tzinfo
from enum import StrEnum
from typing import ClassVar, Final, NamedTuple

from pydantic import Field

from drkit.availability.drill import history
from drkit.availability.drill.verdict import INVALID, PASSED
from drkit.backup.browse.inspect_points import describe_state
from drkit.common.clock import SystemClock
from drkit.common.values import Timestamp, Value
from drkit.config.model import Config
from drkit.config.sections import SOURCE_GROUPS
from drkit.restore.engine.listing import ListedRestore, RestoreState, list_restores
from drkit.service.console.pages.drills import read_runs
from drkit.service.console.request import ConsoleCall, ConsoleRequest
from drkit.sources.interfaces.continuous_archive import ContinuousStatus
from drkit.sources.kinds import read_continuous_status
from drkit.steps.restore_summaries import journal_paths
from drkit.vault.points.descriptor import RESTORED
from drkit.vault.points.model import Point

POINTS = "Backups"
SHRINKAGE = "Data that shrank"
DRILLS = "Drills"
RESTORES = "Restores"
LANES = (POINTS, SHRINKAGE, DRILLS, RESTORES)
"""The rows of the drawing. The template relies on this order."""

_MAX_LISTED = 100
_SLOTS = 120
"""The axis is divided into this many slots. In each, a lane shows only its most important event."""
_MIN_SPAN = timedelta(minutes=10)
_MARGIN_DIVISOR = 20
"""The margin before the first event is the time since that event, divided by this."""
_MAX_TICKS = 5
_TICK_INTERVALS: Final = (
    *(timedelta(minutes=minutes) for minutes in (2, 5, 15, 30)),
    *(timedelta(hours=hours) for hours in (1, 3, 6, 12)),
    *(timedelta(days=days) for days in (1, 2, 7, 14, 28, 91)),
)


class Tick(NamedTuple):
    """A labeled time on the axis. ``position`` is a percentage."""

    position: float
    label: str


class EventMark(StrEnum):
    """How an event is drawn, from the least important to the most."""

    PLAIN = "plain"
    GOOD = "good"
    WARNING = "warning"
    BAD = "bad"


class TimeLineEvent(Value):
    """An event in one of the ``LANES``, with the arguments of the link to its page."""

    lane: str
    at: Timestamp
    mark: EventMark
    text: str
    link: dict[str, str]
    restore: ListedRestore | None = None


class TimeLine(Value):
    """The events between two times. ``drawn`` are those that fit on the axis, and ``listed`` the newest."""

    start: Timestamp
    end: Timestamp
    streams: tuple[ContinuousStatus, ...]
    drawn: tuple[TimeLineEvent, ...]
    listed: tuple[TimeLineEvent, ...]
    total: int

    def position(self, moment: datetime) -> float:
        """Return the percentage of the axis at which a time is."""
        fraction = (moment - self.start) / (self.end - self.start)
        within_axis = min(max(fraction, 0.0), 1.0)
        return round(within_axis * 100, 2)

    def ticks(self, zone: tzinfo) -> list[Tick]:
        """Return a few round times in the viewer's zone."""
        span = self.end - self.start
        interval = next(interval for interval in _TICK_INTERVALS if span / interval <= _MAX_TICKS)

        # Counting from midnight makes the times round.
        moment = self.start.astimezone(zone).replace(hour=0, minute=0, second=0)
        ticks = []
        while moment <= self.end:
            if moment >= self.start:
                ticks.append(Tick(self.position(moment), _tick_label(moment)))
            moment += interval

        return ticks


class ShowTimeLine(ConsoleRequest[TimeLine]):
    """The last days, or less if the history is shorter."""

    activity: ClassVar = "Reading the vaults"

    days: int = Field(default=7, ge=1, le=366)

    def answer(self, call: ConsoleCall) -> TimeLine:
        site = call.site()
        end = SystemClock().now()
        start = end - timedelta(days=self.days)

        events: list[TimeLineEvent] = []
        for point in site.read_catalog().points:
            events.append(_point_event(point))
            events.extend(_shrinkage_events(point))
        events.extend(_drill_events(site.config, start))
        events.extend(_restore_events(site.config))

        streams = read_continuous_status(site, call.reporter)
        return build_time_line(events, streams, start, end)


def build_time_line(
    events: Sequence[TimeLineEvent], streams: Sequence[ContinuousStatus], start: datetime, end: datetime
) -> TimeLine:
    """Return the time line for a period. If the history is shorter, it starts just before the history does."""
    start = max(start, _start_of_history(events, streams, end))

    in_period = [event for event in events if start <= event.at <= end]
    newest_first = sorted(in_period, key=lambda event: event.at, reverse=True)

    return TimeLine(
        start=start,
        end=end,
        streams=tuple(streams),
        drawn=_select_drawn(newest_first, start, end),
        listed=tuple(newest_first[:_MAX_LISTED]),
        total=len(newest_first),
    )


def _start_of_history(events: Sequence[TimeLineEvent], streams: Sequence[ContinuousStatus], end: datetime) -> datetime:
    times = [event.at for event in events]
    for stream in streams:
        times.extend(period_start for period_start, _ in stream.periods)

    earliest = min([*times, end - _MIN_SPAN])
    margin = (end - earliest) / _MARGIN_DIVISOR
    return earliest - margin


def _select_drawn(events: Sequence[TimeLineEvent], start: datetime, end: datetime) -> tuple[TimeLineEvent, ...]:
    """Return one event for each slot of each lane. The most important come last, so that they are drawn on top."""
    by_lane_and_slot = {}
    for event in sorted(events, key=_importance):
        slot = int((event.at - start) / (end - start) * _SLOTS)
        by_lane_and_slot[event.lane, slot] = event  # replaces a less important one

    return tuple(sorted(by_lane_and_slot.values(), key=_importance))


def _importance(event: TimeLineEvent) -> int:
    return list(EventMark).index(event.mark)


def _tick_label(moment: datetime) -> str:
    """Return a time such as ``14:30`` or, at midnight, a date such as ``Mar 1``."""
    if moment.hour or moment.minute:
        return f"{moment:%H:%M}"
    return f"{moment:%b} {moment.day}"


def _describe_point(point: Point) -> str:
    if point.summary.before_undo:
        return "state saved before an undo"

    groups = [f"the {group}" for group in SOURCE_GROUPS if point.has_group(group)]
    return f"backup of {' and '.join(groups)}"


def _point_event(point: Point) -> TimeLineEvent:
    is_verified = point.verified is not None and point.verified.level == RESTORED
    text = f"{_describe_point(point)}: {describe_state(point)}"
    if is_verified:
        text += ", passed a test restore"
    if point.summary.note:
        text += f" ({point.summary.note})"

    if not (point.complete or point.partly_pruned):  # sources that retention has pruned are no failure
        mark = EventMark.BAD
    elif is_verified:
        mark = EventMark.GOOD
    else:
        mark = EventMark.PLAIN

    return TimeLineEvent(lane=POINTS, at=point.created, mark=mark, text=text, link={"point": point.id})


def _shrinkage_events(point: Point) -> Iterator[TimeLineEvent]:
    # The summary has all shrinkage, and the point itself only what the user has not accepted.
    for loss in point.summary.shrinkage:
        is_accepted = loss not in point.shrinkage
        text = f"{loss.source} shrank: {loss.description}"
        if is_accepted:
            text += " (accepted)"

        yield TimeLineEvent(
            lane=SHRINKAGE,
            at=point.created,
            mark=EventMark.PLAIN if is_accepted else EventMark.BAD,
            text=text,
            link={"old": loss.last_good, "new": point.id},
        )


def _drill_events(config: Config, start: datetime) -> Iterator[TimeLineEvent]:
    # A run's name starts with its time, so older runs can be left out without reading them.
    earliest_name = history.run_name(scenario="", started=start)
    runs = [run for run in history.list_runs() if run >= earliest_name]

    marks_by_outcome = {PASSED: EventMark.GOOD, INVALID: EventMark.WARNING}
    for verdict in read_runs(config.cluster.name, runs):
        mark = marks_by_outcome.get(verdict.outcome, EventMark.BAD)
        text = f"{verdict.name}: {verdict.outcome}"
        yield TimeLineEvent(lane=DRILLS, at=verdict.started, mark=mark, text=text, link={"run": verdict.run})


def _restore_events(config: Config) -> Iterator[TimeLineEvent]:
    for restore in list_restores(config.cluster.name, journal_paths()):
        yield TimeLineEvent(
            lane=RESTORES,
            at=restore.started,
            mark=EventMark.BAD if restore.state is RestoreState.UNFINISHED else EventMark.PLAIN,
            text=f"{restore.title}: {restore.state}",
            restore=restore,
            link={"target": restore.target, "restore": restore.restore},
        )
