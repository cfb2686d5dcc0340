"""The answers behind one page, and what its frame says about them: their age, an error, or that it is waiting.

The *frame* is the menu and the notices around a page's content. An *answer* is what the worker, a separate process,
last stored for a request. A page never waits for a new one: the browser reloads it while a request is waiting.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from drkit.common.findings import Finding
from drkit.common.pages import Banner, PageFrame, link, render_page
from drkit.service.console.mailbox import Answer, Mailbox
from drkit.service.console.pages.banners import ListRunningRestores, ProbeCluster
from drkit.service.console.request import ConsoleRequest, R
from drkit.service.status.facts import ClusterHealth
from drkit.sources.kinds import plain_name

_QUIET_AGE = timedelta(seconds=15)
"""A quick request renews a result below this age without a notice, which would flicker on a live page."""
_BANNER_AGE = timedelta(minutes=2)
_NO_WORKER = Finding(
    message="no drkit process answers the console",
    hint="check that the scheduler is running, and read its log: drkit setup schedule show",
)


class _UsedAnswer(NamedTuple):
    """An answer on the page. ``activity`` is a notice such as "Reading the vaults"; empty for a quick request."""

    activity: str
    answer: Answer[Any]


class PageView:
    """The rendering of one page. A route asks for all its results first, because the frame describes those so far.

    Args:
        zone: the name of the time zone that the browser has reported. An unknown one means UTC.
    """

    def __init__(self, mailbox: Mailbox, cluster: str, zone: str) -> None:
        self.mailbox = mailbox
        self.zone = _load_zone(zone)
        self._cluster = cluster
        self._zone_name = zone
        self._answers: list[_UsedAnswer] = []
        self._awaits_banner = False

    def ask(self, request: ConsoleRequest[R]) -> R | None:
        """Return the last result at once, or None. If it is missing or too old, also request a new one."""
        answer = self.mailbox.ask(request)
        self._answers.append(_UsedAnswer(request.activity, answer))
        return answer.result

    def follow(self, request: ConsoleRequest[R]) -> R | None:
        """Return the result of a request that a form has left.

        Unlike ``ask``, this never leaves the request again, because opening an address must not start a job.
        """
        answer = self.mailbox.read(request)

        # Such a result is never renewed, so its age must not make the page stale.
        self._answers.append(_UsedAnswer(request.activity, replace(answer, at=None)))
        return answer.result

    def frame(self, section: str, *, problem: Finding | None = None, is_live: bool = False) -> PageFrame:
        """Return the frame for the answers so far. A live page requests itself again every second."""
        answers = [answer for _, answer in self._answers]
        is_waiting = any(answer.waiting_seconds is not None for answer in answers)
        now = datetime.now(UTC)
        banners = self._banners()
        probed = self._ask_for_banner(ProbeCluster())

        problems = [problem] if problem else []
        problems.extend(answer.error for answer in answers if answer.error)
        if any(self.mailbox.is_abandoned(answer) for answer in answers):
            problems.append(_NO_WORKER)
        distinct_problems = tuple(dict.fromkeys(problems))

        return PageFrame(
            cluster=self._cluster,
            section=section,
            zone=self.zone,
            zone_name=self._zone_name,
            now=now,
            read_at=min((answer.at for answer in answers if answer.at), default=None),
            recorded_at=probed.recorded_at if probed else None,
            activity=self._describe_activity(now),
            problems=distinct_problems,
            banners=banners,
            is_updating=is_live or is_waiting or self._awaits_banner or bool(banners),
        )

    def render(self, section: str, template: str, *, is_live: bool = False, **values: object) -> str:
        """Return a page from ``templates/console/``."""
        frame = self.frame(section, is_live=is_live)
        return render_page(f"console/{template}.html", frame, plain_name=plain_name, **values)

    def render_waiting(self, section: str) -> str:
        """Return the page for a report that has no result yet."""
        return self.render(section, "waiting")

    def cluster_health(self) -> ClusterHealth | None:
        """Return whether the cluster is up; None if there is no cluster, or no recent answer yet."""
        probed = self._ask_for_banner(ProbeCluster())
        return probed.health if probed else None

    def _banners(self) -> tuple[Banner, ...]:
        running = self._ask_for_banner(ListRunningRestores())
        banners = [
            Banner(
                text=f"The {restore.title} is running.",
                link_text="Follow it",
                address=link("/restore/run", target=restore.target, restore=restore.restore),
                done_steps=restore.done_steps,
                steps=restore.steps,
            )
            for restore in (running.restores if running else ())
        ]

        health = self.cluster_health()
        if health and health.is_down:
            address = link("/runbooks/page", situation="every-node-lost")
            command = "" if banners else health.hint
            banners.append(Banner("The cluster does not answer.", "Read what to check first", address, command))

        return tuple(banners)

    def _ask_for_banner(self, request: ConsoleRequest[R]) -> R | None:
        """Return a recent result, or None. Unlike with ``ask``, the page has no notice about waiting for it."""
        answer = self.mailbox.ask(request)
        self._awaits_banner |= answer.waiting_seconds is not None

        is_recent = answer.at is not None and datetime.now(UTC) - answer.at < _BANNER_AGE
        return answer.result if is_recent else None

    def _describe_activity(self, now: datetime) -> str:
        """Return the notice for the first waiting request that needs one, or an empty string."""
        for activity, answer in self._answers:
            if answer.waiting_seconds is None:
                continue

            if activity:
                return activity
            if answer.at is None or now - answer.at > _QUIET_AGE:
                return "Reading the records"

        return ""


def _load_zone(name: str) -> tzinfo:
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        return UTC
