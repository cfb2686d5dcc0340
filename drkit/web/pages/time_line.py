"""Time line: points, the periods that the WAL covers, drills, restores and shrinkage on one axis."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta, tzinfo
from enum import StrEnum
from itertools import count, takewhile
from typing import ClassVar, Final

from pydantic import Field

from drkit.browse.inspect_points import describe_state
from drkit.common.clock import SystemClock
from drkit.common.values import Timestamp, Value
from drkit.config.model import Config
from drkit.drill import history
from drkit.drill.verdict import INVALID, PASSED
from drkit.interfaces.continuous_archive import ContinuousStatus
from drkit.sources.kinds import read_continuous_status
from drkit.steps.restore_summaries import journal_paths
from drkit.vault.points.descriptor import RESTORED
from drkit.vault.points.model import Point
from drkit.web.console_request import ConsoleCall, ConsoleRequest
from drkit.web.pages.drills import read_runs
from drkit.web.pages.restores import UNFINISHED, list_restores

POINTS, SHRINKAGE, DRILLS, RESTORES = LANES = "Recovery points", "Shrinkage", "Drills", "Restores"
_MAX_LISTED = 100
_SLOTS = 120
"""A lane shows only the worst of the events in each of this many parts of the axis."""
_MIN_SPAN = timedelta(minutes=10)
_MAX_TICKS = 5
_TICK_MINUTES: Final = (2, 5, 15, 30, 60, 180, 360, 720, *(1440 * days for days in (1, 2, 7, 14, 28, 91)))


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
        return round(min(max((moment - self.start) / (self.end - self.start), 0.0), 1.0) * 100, 2)

    def ticks(self, zone: tzinfo) -> list[tuple[float, str]]:
        """Return the position and label of a few round times in the viewer's zone."""
        steps = (timedelta(minutes=minutes) for minutes in _TICK_MINUTES)
        step = next(step for step in steps if (self.end - self.start) / step <= _MAX_TICKS)
        midnight = self.start.astimezone(zone).replace(hour=0, minute=0, second=0)
        times = takewhile(lambda moment: moment <= self.end, (midnight + step * number for number in count()))
        return [
            (self.position(moment), f"{moment:%H:%M}" if moment.hour or moment.minute else f"{moment:%b} {moment.day}")
            for moment in times
            if moment >= self.start
        ]


class ShowTimeLine(ConsoleRequest[TimeLine]):
    """The last days, or less if the history is shorter."""

    activity: ClassVar = "Reading the vaults"

    days: int = Field(default=7, ge=1, le=366)

    def answer(self, call: ConsoleCall) -> TimeLine:
        site = call.site()
        end = SystemClock().now()
        start = end - timedelta(days=self.days)
        events = [event for point in site.read_catalog().points for event in _point_events(point)]
        events += [*_drill_events(site.config, start), *_restore_events(site.config)]
        return build_time_line(events, read_continuous_status(site, call.reporter), start, end)


def build_time_line(
    events: Sequence[TimeLineEvent], streams: Sequence[ContinuousStatus], start: datetime, end: datetime
) -> TimeLine:
    """Return the time line for a period. It starts later if nothing happened before that."""
    times = [*(event.at for event in events), *(first for stream in streams for first, _ in stream.periods)]
    first = min([*times, end - _MIN_SPAN])
    start = max(start, first - (end - first) / 20)
    shown = sorted((event for event in events if start <= event.at <= end), key=lambda event: event.at, reverse=True)
    by_importance = sorted(shown, key=lambda event: list(EventMark).index(event.mark))
    slots = {(event.lane, int((event.at - start) / (end - start) * _SLOTS)): event for event in by_importance}
    return TimeLine(
        start=start,
        end=end,
        streams=tuple(streams),
        drawn=tuple(sorted(slots.values(), key=lambda event: list(EventMark).index(event.mark))),
        listed=tuple(shown[:_MAX_LISTED]),
        total=len(shown),
    )


def _point_events(point: Point) -> Iterator[TimeLineEvent]:
    is_verified = point.verified is not None and point.verified.level == RESTORED
    mark = EventMark.GOOD if is_verified else EventMark.PLAIN
    yield TimeLineEvent(
        lane=POINTS,
        at=point.created,
        mark=mark if point.complete or point.partly_pruned else EventMark.BAD,
        text=f"{point.id}: {describe_state(point)}{', verified' if is_verified else ''}",
        link={"point": point.id},
    )
    for loss in point.summary.shrinkage:
        yield TimeLineEvent(
            lane=SHRINKAGE,
            at=point.created,
            mark=EventMark.BAD if loss in point.shrinkage else EventMark.PLAIN,
            text=f"{loss.source} shrank: {loss.description}{'' if loss in point.shrinkage else ' (accepted)'}",
            link={"old": loss.last_good, "new": point.id},
        )


def _drill_events(config: Config, start: datetime) -> Iterator[TimeLineEvent]:
    runs = [run for run in history.list_runs() if run >= history.run_name("", start)]
    for verdict in read_runs(config.cluster.name, runs):
        mark = {PASSED: EventMark.GOOD, INVALID: EventMark.WARNING}.get(verdict.outcome, EventMark.BAD)
        text = f"{verdict.name}: {verdict.outcome}"
        yield TimeLineEvent(lane=DRILLS, at=verdict.started, mark=mark, text=text, link={"run": verdict.run})


def _restore_events(config: Config) -> Iterator[TimeLineEvent]:
    for restore in list_restores(config, journal_paths()):
        yield TimeLineEvent(
            lane=RESTORES,
            at=restore.started,
            mark=EventMark.BAD if restore.state == UNFINISHED else EventMark.PLAIN,
            text=f"restore to {restore.target}: {restore.state}",
            link={"target": restore.target, "restore": restore.restore},
        )
