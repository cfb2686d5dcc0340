"""Logs and progress on stderr: bars on a terminal, plain lines in a pipe, or JSON lines. Results go to stdout.

Every JSON line has ``time`` (RFC 3339, UTC, milliseconds), ``level`` and ``message``. Callers add fields such as
``job``, ``task``, ``seconds``, ``bytes``, ``code`` and ``hint``.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from contextlib import contextmanager
from enum import StrEnum
from typing import IO, TYPE_CHECKING, Any, Protocol, Self

from drkit.clock import SystemClock, to_text_with_milliseconds
from drkit.masking import mask, mask_document
from drkit.observe.text import lines

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime
    from types import TracebackType

    from drkit.clock import Clock
    from drkit.observe.progress import Task

FORMAT = "DRKIT_LOG"
"""Selects the log format: ``json`` or ``text``."""
_LINE_EVERY_SECONDS = 10.0


class Level(StrEnum):
    """The severity of a log message."""

    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class Log(Protocol):
    """A destination for log messages."""

    def say(self, level: Level, message: str, **fields: Any) -> None:
        """Write one line. ``fields`` must be JSON-serializable; None values are omitted."""
        ...


def asked_for_json() -> bool:
    """Return whether the environment selects JSON logs."""
    return os.environ.get(FORMAT, "").lower() == "json"


def make_log() -> Log:
    """Return the log for a service: text on a terminal and JSON otherwise, unless ``DRKIT_LOG`` is set."""
    log_format = os.environ.get(FORMAT, "").lower() or ("text" if sys.stderr.isatty() else "json")
    return JsonLog() if log_format == "json" else TextLog()


def line(moment: datetime, level: Level, message: str, fields: dict[str, Any]) -> str:
    """Return a JSON log line without a newline, with secrets masked."""
    stamp = to_text_with_milliseconds(moment)
    extra = {name: value for name, value in fields.items() if value is not None}
    return json.dumps({"time": stamp, "level": level, **mask_document({"message": message, **extra})}, ensure_ascii=False)


def parse(text: str) -> tuple[Level, str, dict[str, Any]]:
    """Return the level, message and fields of a log line. Any other text becomes an info message."""
    try:
        record = json.loads(text)
    except (ValueError, RecursionError):
        record = None
    if not isinstance(record, dict) or "message" not in record:
        return Level.INFO, text, {}
    level = record.pop("level", "")
    message = str(record.pop("message"))
    record.pop("time", None)
    return (
        Level(level) if level in set(Level) else Level.INFO,
        message,
        {str(name): value for name, value in record.items()},
    )


class JsonLog:
    """A log with one JSON object per line."""

    def __init__(self, stream: IO[str] | None = None, clock: Clock | None = None) -> None:
        self._stream, self._clock = stream, clock or SystemClock()
        self._lock = threading.Lock()

    def say(self, level: Level, message: str, **fields: Any) -> None:
        _write(self._stream, self._lock, line(self._clock.now(), level, message, fields))


class TextLog:
    """A human-readable log in local time. Only the ``job`` field is shown."""

    def __init__(self, stream: IO[str] | None = None, clock: Clock | None = None) -> None:
        self._stream, self._clock = stream, clock or SystemClock()
        self._lock = threading.Lock()

    def say(self, level: Level, message: str, **fields: Any) -> None:
        when = self._clock.now().astimezone().strftime("%Y-%m-%d %H:%M:%S")
        job = f"{fields['job']}: " if fields.get("job") else ""
        mark = "" if level is Level.INFO else f"{level}: "
        _write(self._stream, self._lock, lines(mask(f"{when} {job}{mark}{message}")))


def _write(stream: IO[str] | None, lock: threading.Lock, text: str) -> None:
    with lock:
        print(text, file=stream or sys.stderr, flush=True)


class JsonReporter:
    """Reports progress as JSON lines: every ten seconds, and when a task ends."""

    def __init__(self, log: Log | None = None) -> None:
        self._log = log or JsonLog()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        return

    @contextmanager
    def task(self, name: str) -> Iterator[Task]:
        task = _Task(self._log, name)
        try:
            yield task
        except BaseException:
            task.say(Level.ERROR, "failed")
            raise
        task.say(Level.INFO, "done")

    def note(self, text: str) -> None:
        self._log.say(Level.INFO, text)

    def warn(self, text: str) -> None:
        self._log.say(Level.WARNING, text)


class _Task:
    def __init__(self, log: Log, name: str) -> None:
        self._log, self._name = log, name
        self._begin = self._said = time.monotonic()
        self._done = 0
        self._total: int | None = None

    def update(self, done: int, total: int | None = None) -> None:
        self._done, self._total = done, total
        if time.monotonic() - self._said > _LINE_EVERY_SECONDS:
            self.say(Level.INFO, "running")
            self._said = time.monotonic()

    def say(self, level: Level, how: str) -> None:
        seconds = round(time.monotonic() - self._begin, 3)
        self._log.say(
            level,
            f"{self._name}: {how}",
            task=self._name,
            seconds=seconds,
            bytes=self._done or None,
            total_bytes=self._total,
        )
