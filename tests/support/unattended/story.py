"""``story.py DIRECTORY``: live through the days of the plan, and print each day and each violation.

A violation does not end the story, so that one run shows them all. The exit status is 1 if there was any.
"""
# ruff: noqa: T201 - the output is the log of the test

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import groupby, takewhile
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from tests.support.unattended.clock import advance_to
from tests.support.unattended.installation import PATIENCE_SECONDS, Installation, installation
from tests.support.unattended.kills import order_kill
from tests.support.unattended.plan import SEED, START, Day, plan_days
from tests.support.waiting import until


class _Message(NamedTuple):
    """Apprise's type of a message, and a part of its text."""

    type: str
    text: str


class Story:
    """The days of one installation."""

    def __init__(self, site: Installation) -> None:
        self.violations: list[str] = []
        self._site = site
        self._number = 0
        self._yesterday = Day()
        self._log_offset = 0
        self._vault_bytes = 0

    def begin(self) -> None:
        site = self._site
        site.cluster.install("wiki")
        site.cluster.work(day=0)

        site.set_up()
        site.run("status", "accept", "risk/no-rehearsal")
        site.inbox.sent.clear()

    def live(self, day: Day) -> None:
        self._number += 1
        started = time.monotonic()

        self._act(day)
        self._site.pass_time(START + timedelta(days=self._number), with_retries=not day.is_vault_away)

        events = self._read_job_events()
        self._record(_check_jobs(day, events))
        self._record(self._check_messages(day))
        self._record(self._check_switch(day))

        if day.is_vault_away:
            self._record(self._check_not_safe())
        if day.restores:
            self._record(self._check_safe())
            self._record(self._check_restore())

        self._record(self._check_space(day))
        self._yesterday = day

        planned = {name: value for name, value in vars(day).items() if value}
        self._print(
            f"{len(events)} jobs in {time.monotonic() - started:.0f} s, {self._vault_bytes} bytes {planned or ''}"
        )

    def end(self) -> None:
        self._print(f"the end, with {len(self.violations)} violations")

    def _act(self, day: Day) -> None:
        site = self._site

        site.hetzner.take_snapshot(datetime.now(UTC))
        if day.is_vault_away:
            site.box.stop()
        elif self._yesterday.is_vault_away:
            site.box.restart()

        if day.install:
            site.cluster.install(day.install)
        if day.delete:
            site.cluster.delete(day.delete)
        site.cluster.work(self._number)

        if day.edit:
            with site.reloading():
                site.edit(day.edit)

        for arguments in day.rotate:
            with site.reloading():
                site.run("setup", "keys", "rotate", *arguments.split())

        if day.kill:
            order_kill(day.kill)

    def _read_job_events(self) -> list[dict[str, Any]]:
        with self._site.log.open() as log:
            log.seek(self._log_offset)
            lines = [json.loads(line) for line in log.readlines()]
            self._log_offset = log.tell()

        return [line["event"] for line in lines if "event" in line]

    # What reaches the user

    def _expected_messages(self, day: Day) -> Iterator[_Message]:
        if day.is_vault_away != self._yesterday.is_vault_away:
            yield _Message("failure" if day.is_vault_away else "success", "vault unreachable")

        if day.kill:
            yield _Message("failure", f"the job {day.kill.job} failed")

            # The backup that succeeds reports its news in the same message.
            has_news = day.kill.job == "backup" and (day.install or day.delete)
            yield _Message("info" if has_news else "success", f"the job {day.kill.job} failed")

        if day.install:
            yield _Message("info", f"backed up from now on: volumes/{day.install}/data")
        if day.delete:
            yield _Message("info", f"the namespace {day.delete} was deleted")

    def _check_messages(self, day: Day) -> Iterator[str]:
        missing = list(self._expected_messages(day))

        while self._site.inbox.sent:
            message = json.loads(self._site.inbox.sent.pop(0).body)
            text = message["message"]
            self._print(f"message ({message['type']}): {text!r}")

            matches = [item for item in missing if item.type == message["type"] and item.text in text]
            missing = [item for item in missing if item not in matches]
            if not matches:
                yield f"unexpected message: {message['title']}"

        yield from (f"missing message: {item}" for item in missing)

    def _check_switch(self, day: Day) -> Iterator[str]:
        """Expect the dead man's switch to change its state once for each problem of a backup, and once at its end."""
        pings = self._site.switch.sent

        def has_heartbeat() -> bool:
            since_last_failure = takewhile(lambda ping: not ping.path.endswith("/fail"), reversed(pings))
            return any(ping.body == "heartbeat" for ping in since_last_failure)

        if not day.is_vault_away:
            until(has_heartbeat, PATIENCE_SECONDS)

        results = ["down" if self._yesterday.is_vault_away else "up"]
        results += ["down" if ping.path.endswith("/fail") else "up" for ping in pings if "/start" not in ping.path]
        _initial, *changes = (result for result, _ in groupby(results))
        pings.clear()

        expected = []
        if day.is_vault_away != self._yesterday.is_vault_away:
            expected.append("down" if day.is_vault_away else "up")
        if day.kill and day.kill.job.startswith("backup"):
            expected += ["down", "up"]

        if changes != expected:
            yield f"the dead man's switch went {changes}, not {expected}"

    # The verdict

    def _check_safe(self) -> Iterator[str]:
        status = self._site.run("status", expect=None)
        if "SAFE (accepted: no-rehearsal)" not in status.out:
            yield f"not SAFE:\n{status.out}{status.err}"

    def _check_not_safe(self) -> Iterator[str]:
        if self._site.run("status", expect=None).status == 0:
            yield "the status is fine although the vault is away"

    def _check_restore(self) -> Iterator[str]:
        for difference in self._site.restore_on_blank_machine():
            yield f"a blank machine did not get back {difference}"

    # Space

    def _check_space(self, day: Day) -> Iterator[str]:
        yesterday = self._vault_bytes
        vaults = [path for path in self._site.vaults.iterdir() if "reserve" not in path.name]
        self._vault_bytes = sum(file.stat().st_size for vault in vaults for file in vault.rglob("*") if file.is_file())

        if day.frees_space and self._vault_bytes >= yesterday:
            yield "no space was freed"

    def _record(self, violations: Iterator[str]) -> None:
        found: list[str] = []
        try:
            found.extend(violations)
        except AssertionError as error:
            found.append(str(error))

        for violation in found:
            self._print(f"VIOLATION: {violation}")
        self.violations += found

    def _print(self, text: str) -> None:
        print(f"day {self._number}: {text}")


def _check_jobs(day: Day, events: Sequence[dict[str, Any]]) -> Iterator[str]:
    if day.is_vault_away:
        return

    succeeded = {event["job"] for event in events if event["outcome"] == "done"}
    if "backup" not in succeeded:
        yield "the backup has not succeeded"

    for event in events:
        was_killed = day.kill and event["job"] == day.kill.job and "killed by signal" in event["summary"]
        if event["outcome"] != "done" and not was_killed:
            yield f"{event['job']}: {event['summary']}"


def main() -> None:
    _program, directory = sys.argv
    advance_to(START)

    with installation(Path(directory), Random(SEED)) as site:  # noqa: S311 - it must be repeatable
        story = Story(site)
        story.begin()
        for day in plan_days():
            story.live(day)

        story.end()

    sys.exit(1 if story.violations else 0)


if __name__ == "__main__":
    main()
