"""Run independent steps of the lab's setup at the same time."""

from __future__ import annotations

import threading
from concurrent.futures import Future, as_completed
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")


def concurrently(*steps: Callable[[], T]) -> list[T]:
    """Run all steps at once and return their results in order. Raise the first error as soon as it occurs.

    The threads are daemons, unlike those of a ``ThreadPoolExecutor``: an error or Ctrl-C must not wait for minutes
    until the other images are built. Every step must therefore be safe to abandon.
    """
    futures: list[Future[T]] = [Future() for _ in steps]
    for step, future in zip(steps, futures, strict=True):
        threading.Thread(target=_run, args=(step, future), daemon=True).start()
    for future in as_completed(futures):
        future.result()
    return [future.result() for future in futures]


def _run(step: Callable[[], T], future: Future[T]) -> None:
    try:
        future.set_result(step())
    except BaseException as error:  # noqa: BLE001 - raised again in the calling thread
        future.set_exception(error)
