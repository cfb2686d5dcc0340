"""The time limit of a scheduled rehearsal."""

from __future__ import annotations

import signal

import pytest

from drkit.common.errors import RestoreFailed
from drkit.restore.rehearsal.scheduled import stopping_after
from tests.support.waiting import until


def test_rehearsal_is_stopped_at_the_end_of_its_budget() -> None:
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with pytest.raises(RestoreFailed, match="budget"), stopping_after(0.2):
            until(lambda: False)
    finally:
        signal.signal(signal.SIGTERM, previous)


def test_shutdown_is_not_blamed_on_the_budget() -> None:
    with pytest.raises(KeyboardInterrupt), stopping_after(3600):
        raise KeyboardInterrupt
