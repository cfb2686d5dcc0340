"""The progress of a long command: one line for a phase, and single steps only if they fail or take long."""

from __future__ import annotations

from contextlib import suppress

import pytest

from drkit.common.phases import Phase
from drkit.common.progress import PlainReporter
from tests.support.builders import NOON
from tests.support.clocks import ManualClock
from tests.support.hetzner.old_cluster import RecordingReporter
from tests.support.waiting import until


def test_steps_leave_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    clock = ManualClock(NOON)
    with Phase(PlainReporter(), "nothing", 0):
        pass

    with Phase(PlainReporter(), "backing up", 2, clock) as phase:
        for name in ("shop", "wiki"):
            with phase.step(name, f"back up {name}"):
                clock.advance(seconds=2)

    assert capsys.readouterr().err == "backing up: done in 4.0 s (2 of 2 steps)\n"


def test_second_attempt_keeps_its_number_and_a_long_step_is_named() -> None:
    clock = ManualClock(NOON)
    reporter = RecordingReporter()

    with Phase(reporter, "reading", 2, clock) as phase:
        for name in ("shop", "wiki"):
            with suppress(OSError), phase.step(name, f"read {name}"):
                raise OSError

        with phase.step("shop in another vault", "read shop"):
            clock.advance(seconds=30)
            until(lambda: "waiting for step 1 of 2: read shop" in reporter.notes)

    assert reporter.notes[-1] == "reading: ended after 30.0 s; failed steps: 1"
