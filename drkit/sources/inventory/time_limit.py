"""A limit on the time that the inventory waits for programs in pods.

No source is backed up before the inventory is complete, and a hacked pod decides how long its programs take.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from drkit.common.errors import SourceFailed, Stalled
from drkit.common.isolated_work import run_isolated
from drkit.common.stall_timer import StallTimer

T = TypeVar("T")


def run_with_time_limit(seconds: float, work: Callable[[], T]) -> T:
    """Return the result of ``work``, or raise ``SourceFailed`` if it fails or takes longer."""
    try:
        return run_isolated(_Deadline(seconds), work)
    except Stalled as error:
        raise SourceFailed(f"no answer within {seconds:.0f} s") from error


class _Deadline(StallTimer):
    """A stall timer whose time is not extended by progress."""

    def note_progress(self, size: int = 0) -> None:
        """Ignore the progress."""
