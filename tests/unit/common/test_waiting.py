"""Waiting for a condition."""

from itertools import count

import pytest

from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.common.waiting import NotReady, poll, wait_for


def pending() -> bool:
    raise NotReady("it is pending")


def test_the_attempt_is_repeated_until_it_returns() -> None:
    attempts = count()
    assert wait_for("a pod", lambda: next(attempts) == 3 or pending(), seconds=60, interval=0)
    assert next(attempts) == 4


def test_a_timeout_names_the_subject_and_the_last_reason() -> None:
    with pytest.raises(SourceFailed, match=r"^timed out after 0 s waiting for a pod: it is pending$") as raised:
        wait_for("a pod", pending, seconds=0.01, interval=3600, error=SourceFailed, hint="describe it")
    assert raised.value.hint == "describe it"


def test_another_error_ends_the_wait() -> None:
    with pytest.raises(ZeroDivisionError):
        wait_for("a pod", lambda: 1 / 0, seconds=3600)


def test_polling_reads_once_without_any_time() -> None:
    assert poll(count(5).__next__, until=lambda number: number > 5, seconds=0) == 5


def test_a_shutdown_ends_the_wait() -> None:
    try:
        with pytest.raises(KeyboardInterrupt):
            poll(process.stop_all, seconds=3600)
    finally:
        process.allow_spawning()
