"""Tests for notifications and dead man's switch pings, sent to local HTTP servers."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit import masking, state
from drkit.clock import to_text
from drkit.config.model import Config
from drkit.errors import ConfigurationError, NotDelivered
from drkit.observe.notify.news import Memory, Occasion, Told, Trouble, message, news, remembered
from drkit.observe.notify.notifier import Notifier
from drkit.observe.notify.send import Pings
from drkit.observe.standing.judge import judge
from drkit.observe.standing.known import JobSeen, VaultSeen
from drkit.schedule.events import Change, Event, Health, Outcome
from tests.http_sink import Sink, sink
from tests.unit.builders import NOON, point
from tests.unit.test_standing import WELL, known

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

HOUR = timedelta(hours=1)
DAY = 86400.0
ALL: tuple[Occasion, ...] = ("failure", "recovery", "missed")
BROKEN = Trouble("job/backup", "failure", "the job backup failed", "drkit check")
SECRET = "hunter2hunter2"
OUTCOMES = {Change.SUCCESS: Outcome.DONE, Change.RECOVERY: Outcome.DONE, Change.MISSED: None}


class Clock:
    """A clock set by the test."""

    def __init__(self) -> None:
        self.at = NOON

    def now(self) -> datetime:
        return self.at

    def monotonic(self) -> float:
        return self.at.timestamp()


class Reporter:
    """A reporter that records notes and warnings."""

    def __init__(self) -> None:
        self.warnings: list[str] = []

    def task(self, name: str) -> Any:
        raise NotImplementedError(name)

    def note(self, text: str) -> None:
        self.warnings.append(text)

    def warn(self, text: str) -> None:
        self.warnings.append(text)


def event(change: Change, job: str = "backup", **changed: Any) -> Event:
    """Return an event for a job that started at noon."""
    outcome = OUTCOMES.get(change, Outcome.FAILED)
    default = Event(
        cluster="docfast",
        job=job,
        kind="backup",
        change=change,
        outcome=outcome,
        was=Health.OK,
        now=Health.OK if outcome is Outcome.DONE else Health.FAILING,
        due=NOON,
        started=None if change is Change.MISSED else NOON,
        ended=NOON,
        exit_code=0 if outcome is Outcome.DONE else 10,
        summary="the box does not answer",
    )
    return replace(default, **changed)


@pytest.fixture
def server() -> Iterator[Sink]:
    with sink() as receiver:
        yield receiver


class Addressed:
    """The configuration, clock and reporter for notifiers that send to a test server."""

    def __init__(self, server: Sink, monkeypatch: pytest.MonkeyPatch, **notify: Any) -> None:
        monkeypatch.setenv("NOTIFY_URL", f"json://{server.place}/messages")
        monkeypatch.setenv("PING_URL", f"http://{server.place}/ping/0123456789abcdef?rid=1")
        self.config = Config.model_validate(
            {
                "cluster": {"name": "docfast"},
                "vaults": {"databases": {"url": "vault", "passphrase": {"env": "X"}}},
                "notify": {"urls": [{"env": "NOTIFY_URL"}], "ping": {"backup": {"env": "PING_URL"}}, **notify},
            }
        )
        self.clock, self.reporter, self._server = Clock(), Reporter(), server

    def fresh(self) -> Notifier:
        """Return a notifier as a newly started process would create it."""
        return Notifier(self.config, self.clock, self.reporter)

    def messages(self) -> list[dict[str, str]]:
        return [json.loads(request.body) for request in self._server.sent if request.path == "/messages"]

    def pings(self) -> list[tuple[str, str]]:
        """Return the path and body of each ping."""
        return [(request.path, request.body) for request in self._server.sent if request.path.startswith("/ping")]


@pytest.fixture
def told(server: Sink, monkeypatch: pytest.MonkeyPatch) -> Addressed:
    return Addressed(server, monkeypatch)


def test_a_failure_is_told_once_then_daily_then_its_end(told: Addressed) -> None:
    for hour in range(49):
        told.clock.at = NOON + hour * HOUR
        told.fresh()(event(Change.STILL_FAILING if hour else Change.FAILURE))
    told.clock.at = NOON + 49 * HOUR
    told.fresh()(event(Change.RECOVERY))
    told.fresh()(event(Change.SUCCESS))
    received = told.messages()
    assert [sent["type"] for sent in received] == ["failure"] * 3 + ["success"]
    assert "next: drkit check; then drkit backup" in received[0]["message"]
    assert "(10: vault unreachable" in received[0]["message"]
    assert "(for 1 d 0 h)" in received[1]["message"]
    assert received[3]["title"].startswith("docfast: resolved:")
    assert "resolved after 2 d 1 h" in received[3]["message"]


def test_a_run_that_did_not_come_is_told_and_over_with_the_one_that_makes_up_for_it(told: Addressed) -> None:
    told.fresh()(event(Change.MISSED, missed=3))
    told.fresh()(event(Change.SUCCESS))
    assert [(sent["type"], sent["title"]) for sent in told.messages()] == [
        ("warning", "docfast: the job backup missed 3 runs"),
        ("success", "docfast: resolved: the job backup missed 3 runs"),
    ]


def test_an_address_that_was_rotated_is_taken_up(told: Addressed, monkeypatch: pytest.MonkeyPatch) -> None:
    """A scheduler runs for months."""
    notifier = told.fresh()
    monkeypatch.delenv("NOTIFY_URL")
    notifier(event(Change.FAILURE))
    assert len(told.messages()) == 1
    assert any("NOTIFY_URL" in warning for warning in told.reporter.warnings)
    monkeypatch.setenv("NOTIFY_URL", "json://127.0.0.1:1/messages")
    notifier(event(Change.FAILURE, job="prune", kind="prune"))
    assert len(told.messages()) == 1


def test_a_dead_mans_switch_hears_of_begin_end_and_failure(told: Addressed) -> None:
    """Missed and interrupted runs send no ping: the silence raises the alarm."""
    notifier = told.fresh()
    notifier.started("backup", "backup")
    for change in (Change.SUCCESS, Change.FAILURE, Change.MISSED, Change.INTERRUPTED):
        notifier(event(change))
    notifier(event(Change.FAILURE, job="prune", kind="prune"))
    assert told.pings() == [
        ("/ping/0123456789abcdef/start?rid=1", ""),
        ("/ping/0123456789abcdef?rid=1", "the box does not answer"),
        ("/ping/0123456789abcdef/fail?rid=1", "the box does not answer"),
    ]


def test_a_ping_is_tried_again_and_its_failure_harms_nobody(server: Sink, told: Addressed) -> None:
    server.statuses = [503, 500]
    told.fresh().started("backup", "backup")
    assert len(told.pings()) == 3
    assert told.reporter.warnings == []
    server.status = 404
    told.fresh().started("backup", "backup")
    assert told.reporter.warnings == ["notify.ping.backup: ping failed with HTTP 404"]
    server.status = 302
    assert Pings().ping(f"http://{server.place}/x", "success") == "ping failed with HTTP 302"
    assert "MaxRetryError" in Pings().ping("http://127.0.0.1:1/x", "fail")


def test_a_message_that_nobody_took_comes_with_the_next_news_of_any_job(server: Sink, told: Addressed) -> None:
    """Otherwise the failure of a monthly job could go unreported for a month."""
    server.status = 502
    told.fresh()(event(Change.FAILURE, job="verify-deep", kind="verify-deep"))
    told.fresh()(event(Change.FAILURE, job="prune", kind="prune"))
    told.fresh()(event(Change.RECOVERY, job="prune", kind="prune"))
    server.status = 200
    before = len(told.messages())
    told.fresh()(event(Change.SUCCESS))
    told.fresh()(event(Change.SUCCESS))
    (received,) = told.messages()[before:]
    assert "verify-deep failed" in received["message"]
    assert "resolved after" in received["message"]
    assert "the job prune failed" in received["message"]


def test_who_cannot_wait_for_another_sender_leaves_his_news(
    server: Sink, told: Addressed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drkit.observe.notify.notifier._LOCK_WAIT_SECONDS", 0.0)
    with state.exclusive("notify-docfast", "the test", 0.0, lambda _: AssertionError(), lambda _: None):
        for job in ("prune", "verify"):
            told.fresh()(event(Change.FAILURE, job=job, kind=job))
    before = len(told.messages())
    told.fresh()(event(Change.SUCCESS))
    (received,) = told.messages()[before:]
    assert "the job prune failed" in received["message"]
    assert "the job verify failed" in received["message"]


def test_where_a_cluster_stands_changes_nothing_of_what_a_job_has_to_tell(server: Sink, told: Addressed) -> None:
    server.status = 502
    told.fresh()(event(Change.FAILURE, job="verify-deep", kind="verify-deep"))
    with pytest.raises(NotDelivered):
        told.fresh().standing(judge(known(point(NOON - 30 * HOUR, verified="restored"))))
    server.status = 200
    assert told.fresh().standing(judge(known(WELL))) is None
    before = len(told.messages())
    told.fresh()(event(Change.SUCCESS))
    (received,) = told.messages()[before:]
    assert "verify-deep failed" in received["message"]
    assert "old" not in received["message"]


def test_a_service_that_is_away_for_a_moment_is_asked_again(server: Sink, told: Addressed) -> None:
    """A pod without persistent state has no later chance to send the message."""
    server.statuses = [502]
    told.fresh()(event(Change.FAILURE, kind="prune", job="prune"))
    assert (len(told.messages()), told.reporter.warnings) == (2, [])


def test_a_message_that_nobody_took_is_told_again(server: Sink, told: Addressed) -> None:
    server.status = 500
    told.fresh()(event(Change.FAILURE))
    assert any("no service accepted the notification" in warning for warning in told.reporter.warnings)
    server.status = 200
    before = len(told.messages())
    told.fresh()(event(Change.STILL_FAILING))
    told.fresh()(event(Change.STILL_FAILING))
    assert len(told.messages()) == before + 1


def test_only_what_is_wanted_is_told(server: Sink, monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Addressed(server, monkeypatch, on=["failure"])
    for change in (Change.MISSED, Change.FAILURE, Change.RECOVERY, Change.FAILURE):
        harness.fresh()(event(change))
    assert [sent["type"] for sent in harness.messages()] == ["failure", "failure"]


def test_no_secret_and_no_flood_gets_out(told: Addressed, capfd: pytest.CaptureFixture[str]) -> None:
    """Masking must come first, or truncation could leave part of a secret."""
    masking.register(SECRET)
    summary = "x" * 290 + SECRET + "\x1b[2J\n" + "y" * 5000
    told.fresh()(event(Change.FAILURE, summary=summary))
    assert len(told.messages()[0]["message"]) < 700
    output = json.dumps(told.messages()) + "".join(capfd.readouterr()) + "".join(told.reporter.warnings)
    output += "".join(body for _, body in told.pings())
    output += "".join(file.read_text() for file in state.state_dir().glob("notify/*.json"))
    for secret in (SECRET, SECRET[:8], "\\u001b", "\x1b", "0123456789abcdef"):
        assert secret not in output


def test_where_a_cluster_stands_is_told_as_news(told: Addressed) -> None:
    old = point(NOON - 30 * HOUR, verified="restored")
    assert (first := told.fresh().standing(judge(known(old)))) is not None
    assert first.kind == "missed"
    assert told.fresh().standing(judge(known(old))) is None
    unreachable = judge(known(old, vaults=(VaultSeen("databases", answers=False, error="no route"),), points=()))
    assert (second := told.fresh().standing(unreachable)) is not None
    assert "no vault can be read" in second.body
    assert "resolved" not in second.body
    assert (third := told.fresh().standing(judge(known(WELL)))) is not None
    assert (third.kind, third.title) == ("recovery", "docfast: 2 problems resolved")
    assert told.fresh().standing(judge(known(WELL))) is None


def test_a_job_is_told_once_whoever_sees_it_first(told: Addressed) -> None:
    told.fresh()(event(Change.FAILURE))
    failing = judge(known(WELL, jobs=(JobSeen("backup", "backup", failing=True),)))
    assert told.fresh().standing(failing) is None
    assert told.fresh().standing(judge(known(WELL))) is None  # a status without job data resolves nothing
    healthy = judge(known(WELL, jobs=(JobSeen("backup", "backup", failing=False),)))
    assert told.fresh().standing(healthy) is not None


def test_what_cannot_work_is_said_when_it_is_configured(
    server: Sink, monkeypatch: pytest.MonkeyPatch, told: Addressed
) -> None:
    for name, value in (("NOTIFY_URL", f"nonsense://{SECRET}"), ("PING_URL", f"ftp://{SECRET}")):
        broken = Addressed(server, monkeypatch)
        monkeypatch.setenv(name, value)
        with pytest.raises(ConfigurationError) as refused:
            broken.fresh()
        assert SECRET not in refused.value.message
    with pytest.raises(ConfigurationError):
        Addressed(server, monkeypatch, urls=[]).fresh().test()


def test_a_test_is_sent_and_says_where_it_was_not_taken(server: Sink, told: Addressed) -> None:
    assert told.fresh().test().title == "docfast: test notification"
    assert told.messages()[0]["title"] == "docfast: test notification"
    server.status = 403
    with pytest.raises(NotDelivered, match=r"notify\.urls\.0"):
        told.fresh().test()


def test_a_memory_that_is_damaged_tells_twice_rather_than_never(told: Addressed) -> None:
    file = state.state_dir() / "notify" / "docfast.json"
    file.parent.mkdir()
    for text in ("", "[]", '{"job/backup": 5}', '{"job/backup": {"at": "tomorrow", "since": "", "text": ""}}'):
        file.write_text(text)
        told.fresh()(event(Change.FAILURE))
    assert len(told.messages()) == 4


@given(
    st.lists(st.tuples(st.integers(0, 40), st.sets(st.sampled_from("abc"))), max_size=30),
)
def test_nobody_is_flooded_and_nothing_is_kept_from_them(story: list[tuple[int, set[str]]]) -> None:
    memory: Memory = {}
    now = NOON
    last: dict[str, datetime] = {}
    for hours, active in story:
        now += hours * HOUR
        found = [Trouble(key, "failure", key, "hint") for key in active]
        changes = news(memory, found, set(memory) - active, now, ALL, DAY)
        if changes:
            assert message("docfast", changes, memory, now).body
        for problem in (*changes.new, *changes.still):
            assert problem.key not in last or now - last[problem.key] >= timedelta(days=1)
            last[problem.key] = now
        for key in changes.over:
            del last[key]
        memory = remembered(memory, changes, now)
        assert set(memory) == active


def test_a_clock_that_went_back_reminds_rather_than_falls_silent() -> None:
    memory = {"job/backup": Told("x", to_text(NOON + 50 * HOUR), to_text(NOON + 50 * HOUR))}
    changes = news(memory, [BROKEN], (), NOON, ALL, DAY)
    assert changes.still == (BROKEN,)
    assert "unknown time" in message("docfast", changes, memory, NOON).body
