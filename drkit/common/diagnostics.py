"""The diagnostic log behind ``--verbose``, ``--debug`` and ``drkit support-bundle``.

Modules log programs, requests and steps at INFO on ``logging.getLogger(__name__)``. The last lines are always kept in
memory and are saved if the command fails, so the user need not repeat a failure to report it. Loggers of libraries are
left alone, because they print headers and bodies.
"""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from drkit.common import state
from drkit.common.redaction import mask_credentials
from drkit.common.text_format import printable_lines

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path


SAVED_LOGS = 10
_MAX_MESSAGE_LENGTH = 4000

_recent: deque[tuple[float, str]] = deque(maxlen=1000)


class _Handler(logging.Handler):
    def __init__(self, show: Callable[[str], None]) -> None:
        super().__init__()
        self._show = show

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):  # a closed stderr must not stop a restore
            self._show(record.getMessage())


@contextmanager
def capture(show: Callable[[str], None] | None) -> Iterator[None]:
    """Collect drkit's log messages. ``show`` receives each one with secrets masked, and calls ``buffer_message``."""
    logger = logging.getLogger("drkit")
    before = logger.handlers, logger.level
    logger.handlers = [_Handler(remember if show is None else lambda message: show(_safe_text(message)))]
    logger.setLevel(logging.INFO)
    try:
        yield
    finally:
        logger.handlers = before[0]
        logger.setLevel(before[1])
        _recent.clear()


@contextmanager
def timed(logger: logging.Logger, action: str) -> Iterator[None]:
    """Log the outcome and duration of a block."""
    started, outcome = time.monotonic(), "failed after"
    try:
        yield
        outcome = "done in"
    finally:
        logger.info("%s: %s %.2f s", action, outcome, time.monotonic() - started)


def remember(message: str) -> None:
    """Keep a message for ``save_log``."""
    _recent.append((time.time(), message))


def _safe_text(message: str) -> str:
    # Mask first: a truncated secret would no longer match.
    return printable_lines(mask_credentials(message)[:_MAX_MESSAGE_LENGTH])


def saved_logs() -> list[Path]:
    """Return the logs of the last failed commands, oldest first."""
    return sorted((state.state_dir() / "logs").glob("*.log"))


def save_log(heading: str) -> None:
    """Save the recent messages and remove old logs. A full or read-only disk is ignored."""
    lines = [f"{time.strftime('%H:%M:%S', time.gmtime(at))} {message}" for at, message in _recent.copy()]
    name = f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{os.getpid()}.log"
    with suppress(OSError):
        text = "".join(f"{_safe_text(line)}\n" for line in (heading, *lines))
        state.write_durably(state.state_dir() / "logs" / name, text)
        for old in saved_logs()[:-SAVED_LOGS]:
            old.unlink()
