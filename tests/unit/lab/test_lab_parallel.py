"""Steps of the lab's setup that run at the same time."""

from __future__ import annotations

import threading

import pytest

from drkit_lab.image_build import concurrently


def test_steps_overlap_and_results_keep_their_order() -> None:
    """Each step can only finish while the other one runs."""
    barrier = threading.Barrier(2, timeout=30)
    results = concurrently(lambda: ("first", barrier.wait()), lambda: ("second", barrier.wait()))
    assert [name for name, _ in results] == ["first", "second"]


def test_failure_does_not_wait_for_other_steps() -> None:
    """A failed build is reported while a slow one still runs."""
    release = threading.Event()
    finished = threading.Event()

    def slow() -> None:
        release.wait(30)
        finished.set()

    def fail() -> None:
        raise OSError("no space left")

    with pytest.raises(OSError, match="no space left"):
        concurrently(slow, fail)
    assert not finished.is_set()
    release.set()
