"""The answers behind one page, and what its frame says about them: their age, an error, or that it is waiting."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

from drkit.common.findings import Finding
from drkit.common.pages import PageFrame, render_page
from drkit.web.console_request import ConsoleRequest, R
from drkit.web.mailbox import Answer, Mailbox

_QUIET_AGE = timedelta(seconds=15)
"""Local records that are younger are read again without a notice, which would flicker on a live page."""
_NO_WORKER = Finding(
    message="no drkit process answers the console",
    hint="check that the scheduler is running, and read its log: drkit schedule show",
)


class PageView:
    """The rendering of one request. ``zone`` is the name that the browser has reported."""

    def __init__(self, mailbox: Mailbox, cluster: str, zone: str) -> None:
        self.mailbox = mailbox
        self.zone = _load_zone(zone)
        self._cluster = cluster
        self._zone_name = zone
        self._answers: list[tuple[str, Answer[Any]]] = []

    def ask(self, request: ConsoleRequest[R]) -> R | None:
        """Return the last result at once, if there is one. The frame reports the rest."""
        answer = self.mailbox.ask(request)
        self._answers.append((request.activity, answer))
        return answer.result

    def follow(self, request: ConsoleRequest[R]) -> R | None:
        """Return the result of a request that a form has left. Opening an address must never start a job."""
        answer = self.mailbox.read(request)
        self._answers.append((request.activity, replace(answer, at=None)))
        return answer.result

    def frame(self, section: str, *, problem: Finding | None = None, is_live: bool = False) -> PageFrame:
        """Return the frame for the answers so far. A live page requests itself again every second."""
        answers = [answer for _, answer in self._answers]
        now = datetime.now(UTC)
        waiting = [(activity, answer) for activity, answer in self._answers if answer.waiting_seconds is not None]
        activities = (
            activity or "Reading the records"
            for activity, answer in waiting
            if activity or answer.at is None or now - answer.at > _QUIET_AGE
        )
        problems = [problem, *(answer.error for answer in answers)]
        problems += [_NO_WORKER for answer in answers if self.mailbox.is_abandoned(answer)]
        return PageFrame(
            cluster=self._cluster,
            section=section,
            zone=self.zone,
            zone_name=self._zone_name,
            now=now,
            read_at=min((answer.at for answer in answers if answer.at), default=None),
            activity=next(activities, ""),
            problems=tuple(dict.fromkeys(filter(None, problems))),
            is_updating=is_live or bool(waiting),
        )

    def render(self, section: str, template: str, *, is_live: bool = False, **values: object) -> str:
        """Return a page from ``templates/console/``."""
        return render_page(f"console/{template}.html", self.frame(section, is_live=is_live), **values)

    def render_waiting(self, section: str) -> str:
        """Return the page for a report that has no result yet."""
        return self.render(section, "waiting")


def _load_zone(name: str) -> tzinfo:
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        return UTC
