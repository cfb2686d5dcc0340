"""Checks and their results, and a runner that executes them concurrently with individual timeouts."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import KW_ONLY, asdict, dataclass, field
from typing import Any

from drkit.cli.common import print_debug_traceback, unexpected_error
from drkit.common import process
from drkit.common.errors import DrkitError

OK, WARNING, FAILED, SKIPPED = "ok", "warning", "failed", "skipped"
DEFAULT_TIMEOUT = 60.0

_MAX_CONCURRENT = 12


@dataclass(frozen=True)
class CheckNote:
    """The report of a check that did not fail.

    Attributes:
        warning: whether the result needs attention although backups and restores work.
        skipped: whether nothing was tested; ``message`` gives the reason.
    """

    message: str
    _: KW_ONLY
    warning: bool = False
    skipped: bool = False
    hint: str = ""


@dataclass(frozen=True)
class CheckSpec:
    """A named check whose ``action`` returns a report, or raises an error.

    Attributes:
        timeout: in seconds.
        warn_only: whether a failure is reported as a warning.
    """

    name: str
    action: Callable[[], str | CheckNote]
    timeout: float = DEFAULT_TIMEOUT
    timeout_exit_code: int = 3
    _: KW_ONLY
    warn_only: bool = False


@dataclass(frozen=True)
class CheckResult:
    """The result of a check. The field names are keys of ``drkit check --json``."""

    name: str
    _: KW_ONLY
    ok: bool
    message: str
    hint: str = ""
    exit_code: int = 0
    warning: bool = False
    skipped: bool = False

    @property
    def status(self) -> str:
        if not self.ok:
            return FAILED
        if self.skipped:
            return SKIPPED
        return WARNING if self.warning else OK

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "status": self.status}


@dataclass
class RunningCheck:
    """A check that was submitted to the runner."""

    check: CheckSpec
    result: CheckResult | None = None
    started_at: float = 0.0
    """Monotonic time."""
    running: threading.Event = field(default_factory=threading.Event)
    done: threading.Event = field(default_factory=threading.Event)

    def wait(self) -> CheckResult:
        """Wait for the result. After a timeout, the thread is abandoned and runs until drkit exits."""
        self.running.wait()
        self.done.wait(max(0.0, self.started_at + self.check.timeout - time.monotonic()))
        if self.result is not None:
            return self.result
        message = f"no answer within {self.check.timeout:.0f} s"
        hint = "check the host and the network connection, then try again"
        if self.check.warn_only:
            return CheckResult(self.check.name, ok=True, message=message, hint=hint, warning=True)
        return CheckResult(
            self.check.name, ok=False, message=message, hint=hint, exit_code=self.check.timeout_exit_code
        )


class CheckRunner:
    """Runs a limited number of checks at a time, each in its own thread."""

    def __init__(self) -> None:
        self._slots = threading.Semaphore(_MAX_CONCURRENT)

    def start(self, checks: Iterable[CheckSpec]) -> list[RunningCheck]:
        started = [RunningCheck(check) for check in checks]
        for check in started:
            threading.Thread(target=self._run, args=(check,), name=check.check.name, daemon=True).start()
        return started

    def _run(self, task: RunningCheck) -> None:
        with self._slots:
            task.started_at = time.monotonic()
            task.running.set()
            # A hanging check releases its slot when it times out.
            timer = threading.Timer(task.check.timeout, self._slots.release)
            timer.daemon = True
            timer.start()
            task.result = run_check(task.check)
            task.done.set()
            if timer.is_alive():
                timer.cancel()
            else:
                self._slots.acquire()


def run_check(check: CheckSpec) -> CheckResult:
    """Run a check in the current thread and convert any error to a result."""
    try:
        note = check.action()
    except DrkitError as error:
        return _failure_result(check, error)
    except (process.DeadlineExceeded, OSError) as error:
        return _failure_result(check, DrkitError(str(error)))
    except Exception as error:  # noqa: BLE001 - the thread would end without a result
        print_debug_traceback()
        return _failure_result(check, unexpected_error(error))
    if isinstance(note, str):
        note = CheckNote(note)
    return CheckResult(
        check.name, ok=True, message=note.message, hint=note.hint, warning=note.warning, skipped=note.skipped
    )


def _failure_result(check: CheckSpec, error: DrkitError) -> CheckResult:
    if check.warn_only:
        return CheckResult(check.name, ok=True, message=error.message, hint=error.hint, warning=True)
    return CheckResult(check.name, ok=False, message=error.message, hint=error.hint, exit_code=error.exit_code)
