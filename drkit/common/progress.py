"""Logs and progress on stderr: bars on a terminal, plain lines in a pipe, or JSON lines. Results go to stdout.

A command reports its tasks, notes and warnings to a ``Reporter``. A service writes lines with a time to a ``Log``.

Every JSON line has ``time`` (RFC 3339, UTC, milliseconds), ``level`` and ``message``. Callers add ``LogFields``.

For ``--verbose``, modules log programs, requests and steps at INFO on ``logging.getLogger(__name__)``. The last lines
are always buffered, and are saved for ``drkit setup support-bundle`` if the command fails. Loggers of libraries are
left alone, because they print headers and bodies.
"""

from __future__ import annotations

import json
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple, Protocol, Self, TypedDict, Unpack, cast

from drkit.common import state
from drkit.common.clock import Clock, SystemClock, format_timestamp_ms
from drkit.common.config_option import add_config_option
from drkit.common.errors import DrkitError
from drkit.common.redaction import mask, mask_credentials, mask_document
from drkit.common.text_format import format_duration, format_size, printable_json, printable_lines, wrap_text

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

Confirm = Callable[[str], None]
"""Receives the consequence of a destructive action, and raises unless the user confirms it."""

LOG_FORMAT_VARIABLE = "DRKIT_LOG"
"""Selects the log format: ``json`` or ``text``."""
SAVED_LOGS = 10
"""The number of failed commands whose logs are kept."""

_LINE_EVERY_SECONDS = 10.0
_RATE_WINDOW_SECONDS = 30.0
_BAR_WIDTH = 12
_MAX_MESSAGE_LENGTH = 4000

_log = logging.getLogger(__name__)
_recent_messages: deque[tuple[float, str]] = deque(maxlen=1000)
"""The Unix time and the text of each message that ``save_log`` would save."""

_drawing: list[TerminalReporter] = []
"""The reporters whose bars are on the terminal."""
_terminal_lock = threading.RLock()


class LogLevel(StrEnum):
    """The severity of a log message."""

    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFields(TypedDict, total=False):
    """The optional fields of a JSON log line. This is no ``Value``, because logging must not import pydantic."""

    job: str | None
    """The scheduled job that the line is about."""
    event: object
    """The event of that job, as JSON data."""

    task: str
    """The task whose progress is in ``seconds``, ``bytes`` and ``total_bytes``."""
    seconds: float
    bytes: int | None
    total_bytes: int | None

    code: int
    """The exit code of an error."""
    hint: str | None


class LogLine(NamedTuple):
    """A parsed line of a JSON log."""

    level: LogLevel
    message: str
    fields: LogFields
    """All other fields except ``time``. They are not validated, and unknown ones are kept."""


class Log(Protocol):
    """A destination for log messages."""

    def emit(self, level: LogLevel, message: str, **fields: Unpack[LogFields]) -> None:
        """Write one line. Fields that are None are omitted."""
        ...


def json_logs_enabled() -> bool:
    """Return whether the environment selects JSON logs."""
    return os.environ.get(LOG_FORMAT_VARIABLE, "").lower() == "json"


def make_log() -> Log:
    """Return the log for a service: text on a terminal and JSON otherwise, unless ``DRKIT_LOG`` is set."""
    log_format = os.environ.get(LOG_FORMAT_VARIABLE, "").lower()
    if not log_format:
        log_format = "text" if sys.stderr.isatty() else "json"

    return JsonLog() if log_format == "json" else TextLog()


def format_log_line(moment: datetime, level: LogLevel, message: str, fields: dict[str, Any]) -> str:
    """Return a JSON log line without a newline, with secrets masked."""
    fields_with_values = {name: value for name, value in fields.items() if value is not None}
    content = mask_document({"message": message, **fields_with_values})

    record = {"time": format_timestamp_ms(moment), "level": level, **content}
    return printable_json(record, indent=None)


def parse_log_line(text: str) -> LogLine:
    """Read a line that ``format_log_line`` has written. Any other text becomes an info message."""
    try:
        record = json.loads(text)
    except (ValueError, RecursionError):
        record = None

    if not isinstance(record, dict) or "message" not in record:
        return LogLine(LogLevel.INFO, text, fields={})

    level_name = record.pop("level", "")
    level = LogLevel(level_name) if level_name in set(LogLevel) else LogLevel.INFO

    message = str(record.pop("message"))
    record.pop("time", None)
    return LogLine(level, message, fields=cast("LogFields", record))


class JsonLog:
    """A log with one JSON object per line, by default on stderr."""

    def __init__(self, stream: IO[str] | None = None, clock: Clock | None = None) -> None:
        self._stream = stream
        self._clock = clock or SystemClock()
        self._lock = threading.Lock()

    def emit(self, level: LogLevel, message: str, **fields: Any) -> None:
        line = format_log_line(self._clock.now(), level, message, fields)
        _write(self._stream, self._lock, line)


class TextLog:
    """A human-readable log in local time. Only the ``job`` field is shown."""

    def __init__(self, stream: IO[str] | None = None, clock: Clock | None = None) -> None:
        self._stream = stream
        self._clock = clock or SystemClock()
        self._lock = threading.Lock()

    def emit(self, level: LogLevel, message: str, **fields: Any) -> None:
        when = self._clock.now().astimezone().strftime("%Y-%m-%d %H:%M:%S")
        job = f"{fields['job']}: " if fields.get("job") else ""
        severity = "" if level is LogLevel.INFO else f"{level}: "

        line = f"{when} {job}{severity}{message}"
        _write(self._stream, self._lock, printable_lines(mask(line)))


def _write(stream: IO[str] | None, lock: threading.Lock, text: str) -> None:
    buffer_message(text)
    with lock:
        print(text, file=stream or sys.stderr, flush=True)


class Task(Protocol):
    """A long-running operation whose progress is reported."""

    def update(self, done: int, total: int | None = None) -> None:
        """Report the bytes processed so far, and the total if it is known."""
        ...


class NullTask:
    """A task whose progress is not shown."""

    def update(self, done: int, total: int | None = None) -> None:
        """Ignore the update."""


class _Sample(NamedTuple):
    at: float
    done: int


class TransferMeter:
    """The bytes of a transfer, its recent rate, and the time that the rest takes at that rate.

    The rate counts from the first update, because a transfer that continues an earlier one starts with a jump.
    """

    def __init__(self, clock: Clock | None = None) -> None:
        self.done = 0
        self.total: int | None = None
        self.rate: float | None = None
        """In bytes per second. None during the first second."""
        self._clock = clock or SystemClock()
        self._samples: deque[_Sample] = deque()
        self._lock = threading.Lock()

    def update(self, done: int, total: int | None = None) -> None:
        """Note the bytes so far. Fewer than before mean that the transfer has started again."""
        now = self._clock.monotonic()

        with self._lock:
            if done < self.done:
                self._samples.clear()
            self.done = done
            self.total = total

            if not self._samples or now - self._samples[-1].at >= 1:
                self._samples.append(_Sample(now, done))
            while len(self._samples) > 1 and now - self._samples[1].at >= _RATE_WINDOW_SECONDS:
                self._samples.popleft()

            oldest = self._samples[0]
            self.rate = (done - oldest.done) / (now - oldest.at) if now - oldest.at >= 1 else None

    @property
    def seconds_left(self) -> int | None:
        """None if the total or the rate is unknown, or if nothing is left."""
        rate = self.rate
        remaining = (self.total or 0) - self.done
        return math.ceil(remaining / rate) if rate and remaining > 0 else None

    def describe(self) -> str:
        """Return a text such as ``1.2 GB of 4.0 GB, 35.0 MB/s, 1 min 20 s left``."""
        parts = [f"{format_size(self.done)} of {format_size(self.total)}" if self.total else format_size(self.done)]
        if (rate := self.rate) is not None:
            parts.append(f"{format_size(rate)}/s")
        if seconds := self.seconds_left:
            parts.append(f"{format_duration(seconds)} left")

        return ", ".join(parts)


class Reporter(Protocol):
    """A receiver of progress, notes and warnings."""

    def task(self, name: str, *, step: str = "") -> AbstractContextManager[Task]:
        """Report a task for the duration of a ``with`` block.

        Args:
            step: for a minor step, what the user sees while it runs. Only ``--verbose`` reports its end.
        """
        ...

    def note(self, text: str) -> None:
        """Report an informational message."""
        ...

    def warn(self, text: str) -> None:
        """Report a problem that does not stop the operation."""
        ...


def make_reporter() -> TerminalReporter | PlainReporter | JsonReporter:
    """Return a JSON reporter if ``DRKIT_LOG`` selects it, otherwise the reporter that suits stderr.

    Use it as a context manager: on a terminal, tasks are shown only within its block.
    """
    if json_logs_enabled():
        return JsonReporter()
    if sys.stderr.isatty():
        return TerminalReporter()
    return PlainReporter()


def current_reporter() -> AbstractContextManager[Reporter]:
    """Return the reporter that draws on the terminal, or else a new one. It is for rare work that is passed none."""
    return nullcontext(_drawing[-1]) if _drawing else make_reporter()


@contextmanager
def terminal_paused() -> Iterator[None]:
    """Keep the bars and the notes of all other threads off the terminal, for a prompt."""
    with _terminal_lock, ExitStack() as stack:
        for reporter in reversed(_drawing):
            stack.enter_context(reporter.paused())
        yield


class JsonReporter:
    """Reports progress as JSON lines: every ten seconds, and when a task ends."""

    def __init__(self, log: Log | None = None) -> None:
        self._log = log or JsonLog()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        return

    @contextmanager
    def task(self, name: str, *, step: str = "") -> Iterator[Task]:
        _log.info("%s: started", step or name)
        task = _JsonTask(self._log, name)

        try:
            yield task
        except BaseException:
            task.report(LogLevel.ERROR, "failed")
            raise

        task.report(LogLevel.INFO, "done")

    def note(self, text: str) -> None:
        self._log.emit(LogLevel.INFO, text)

    def warn(self, text: str) -> None:
        self._log.emit(LogLevel.WARNING, text)


class _JsonTask:
    def __init__(self, log: Log, name: str) -> None:
        self._log = log
        self._name = name
        self._started_at = time.monotonic()
        self._reported_at = self._started_at
        self._meter = TransferMeter()

    def update(self, done: int, total: int | None = None) -> None:
        self._meter.update(done, total)

        if time.monotonic() - self._reported_at > _LINE_EVERY_SECONDS:
            self.report(LogLevel.INFO, f"running, {self._meter.describe()}")
            self._reported_at = time.monotonic()

    def report(self, level: LogLevel, status: str) -> None:
        seconds = round(time.monotonic() - self._started_at, 3)
        self._log.emit(
            level,
            f"{self._name}: {status}",
            task=self._name,
            seconds=seconds,
            bytes=self._meter.done or None,
            total_bytes=self._meter.total,
        )


class PlainReporter:
    """Reports progress as plain lines for logs and pipes: every ten seconds, and when a task ends."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        return

    @contextmanager
    def task(self, name: str, *, step: str = "") -> Iterator[Task]:
        task = _PlainTask(self, step or name)
        with _report_outcome(self, name, task, step):
            yield task

    def note(self, text: str) -> None:
        _write(stream=None, lock=self._lock, text=_for_display(text))

    def warn(self, text: str) -> None:
        self.note(f"warning: {text}")


class _PlainTask:
    def __init__(self, reporter: PlainReporter, name: str) -> None:
        self.meter = TransferMeter()
        self._reporter = reporter
        self._name = name
        self._reported_at = time.monotonic()

    def update(self, done: int, total: int | None = None) -> None:
        self.meter.update(done, total)
        if time.monotonic() - self._reported_at > _LINE_EVERY_SECONDS:
            self._reporter.note(f"{self._name}: {self.meter.describe()}")
            self._reported_at = time.monotonic()


class TerminalReporter:
    """Reports progress as bars on a terminal. A line replaces the bar when its task ends."""

    def __init__(self) -> None:
        self._progress: Progress | None = None

    def __enter__(self) -> Self:
        from rich.console import Console  # noqa: PLC0415 - slow to import
        from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn  # noqa: PLC0415 - slow to import
        from rich.table import Column  # noqa: PLC0415 - slow to import

        self._progress = Progress(
            TextColumn("{task.description}", table_column=Column(overflow="fold")),
            BarColumn(bar_width=_BAR_WIDTH),
            TextColumn("{task.fields[transferred]}"),
            TimeElapsedColumn(),
            # rich's colors assume a dark background. Only the terminal's own text color is readable on every one.
            console=Console(stderr=True, no_color=True),
        )
        self._progress.start()
        _drawing.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        if self._progress is not None:
            _drawing.remove(self)
            self._progress.live.stop()  # Progress.stop adds an empty line on a dumb terminal
            self._progress = None

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Draw nothing during the block, because each refresh would erase a prompt."""
        progress = self._progress
        if progress is None:
            yield
            return

        # rich leaves its last picture on the screen, and later erases as many lines above the cursor.
        _show_bars(progress, visible=False)
        progress.live.stop()
        try:
            yield
        finally:
            _show_bars(progress, visible=True)
            progress.start()

    @contextmanager
    def task(self, name: str, *, step: str = "") -> Iterator[Task]:
        progress = self._progress
        if progress is None:
            yield NullTask()
            return

        from rich.markup import escape  # noqa: PLC0415 - slow to import

        bar = progress.add_task(escape(printable_lines(mask(step or name))), total=None, transferred="")
        task = _Bar(progress, bar)
        with _report_outcome(self, name, task, step):
            try:
                yield task
            finally:
                progress.remove_task(bar)

    def note(self, text: str) -> None:
        self._print(text, style=None)

    def warn(self, text: str) -> None:
        self._print(f"warning: {text}", style="bold")  # yellow is unreadable on a light background

    def _print(self, text: str, style: str | None) -> None:
        from rich.console import Console  # noqa: PLC0415 - slow to import

        buffer_message(text)

        console = self._progress.console if self._progress is not None else Console(stderr=True)
        wrapped = wrap_text(_for_display(text), console.width)
        with _terminal_lock:
            console.print(wrapped, soft_wrap=True, style=style, markup=False, highlight=False)


def _show_bars(progress: Progress, *, visible: bool) -> None:
    for bar in progress.tasks:
        bar.visible = visible


class _Bar:
    def __init__(self, progress: Progress, bar: TaskID) -> None:
        self.meter = TransferMeter()
        self._progress = progress
        self._bar = bar

    def update(self, done: int, total: int | None = None) -> None:
        self.meter.update(done, total)

        with suppress(KeyError):  # a worker thread may report after its task has ended
            self._progress.update(self._bar, completed=done, total=total, transferred=self.meter.describe())


@contextmanager
def _report_outcome(reporter: Reporter, name: str, task: _PlainTask | _Bar, step: str) -> Iterator[None]:
    """Print one line when the block ends, such as ``NAME: done in 4.2 s, 1.2 GB``."""
    _log.info("%s: started", name)
    started = time.monotonic()

    try:
        yield
    except BaseException:
        reporter.note(f"{name}: failed after {time.monotonic() - started:.1f} s")
        raise

    transferred = f", {format_size(task.meter.done)}" if task.meter.done else ""
    outcome = f"{name}: done in {time.monotonic() - started:.1f} s{transferred}"
    if step:
        _log.info("%s", outcome)
    else:
        reporter.note(outcome)


def _for_display(text: str) -> str:
    """Return a note without secrets and control characters, and with ``--config`` in the commands that it suggests."""
    return printable_lines(add_config_option(mask(text)))


class _CaptureHandler(logging.Handler):
    """Passes the records of Python's logging to ``show``, or else only to the buffer."""

    def __init__(self, show: Callable[[str], None] | None) -> None:
        super().__init__()
        self._show = show

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):  # a closed stderr must not stop a restore
            message = record.getMessage()
            if self._show is None:
                buffer_message(message)
            else:
                self._show(_safe_text(message))


@contextmanager
def capture_log(show: Callable[[str], None] | None) -> Iterator[None]:
    """Collect drkit's log messages for ``save_log``. They are discarded when the block ends.

    Args:
        show: receives each message with secrets masked. It must call ``buffer_message``, as ``JsonLog`` and ``TextLog``
            do. With None, the messages are only buffered.
    """
    logger = logging.getLogger("drkit")
    previous_handlers = logger.handlers
    previous_level = logger.level

    logger.handlers = [_CaptureHandler(show)]
    logger.setLevel(logging.INFO)
    try:
        yield
    finally:
        logger.handlers = previous_handlers
        logger.setLevel(previous_level)
        _recent_messages.clear()


@contextmanager
def log_duration(logger: logging.Logger, action: str) -> Iterator[None]:
    """Log ``ACTION: done in 0.25 s`` when the block ends, or ``ACTION: failed after 0.25 s`` if it raises."""
    started = time.monotonic()
    outcome = "failed after"

    try:
        yield
        outcome = "done in"
    finally:
        logger.info("%s: %s %.2f s", action, outcome, time.monotonic() - started)


def buffer_message(message: str) -> None:
    """Keep a message for ``save_log``."""
    _recent_messages.append((time.time(), message))


def _safe_text(message: str) -> str:
    # Mask first: a truncated secret would no longer match.
    masked = mask_credentials(message)
    return printable_lines(masked[:_MAX_MESSAGE_LENGTH])


def saved_logs() -> list[Path]:
    """Return the logs of the last failed commands, oldest first."""
    return sorted((state.state_dir() / "logs").glob("*.log"))


def save_log(heading: str) -> None:
    """Save the recent messages with their times in UTC, and remove old logs. A full or read-only disk is ignored."""
    lines = [heading]
    for logged_at, message in _recent_messages.copy():  # other threads may still log
        time_of_day = time.strftime("%H:%M:%S", time.gmtime(logged_at))
        lines.append(f"{time_of_day} {message}")
    text = "".join(f"{_safe_text(line)}\n" for line in lines)

    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    file_name = f"{now}-{os.getpid()}.log"

    with suppress(OSError, DrkitError):
        state.write_durably(state.state_dir() / "logs" / file_name, text)
        for old_log in saved_logs()[:-SAVED_LOGS]:
            old_log.unlink()


def unexpected_error(error: Exception) -> DrkitError:
    """Return the error to report for a bug, and keep its traceback for the support bundle."""
    for frame in traceback.format_tb(error.__traceback__):
        buffer_message(frame.rstrip())

    hint = "please report this bug with the file from drkit setup support-bundle; --debug shows the traceback"
    return DrkitError(f"unexpected error: {type(error).__name__}: {error}", hint)
