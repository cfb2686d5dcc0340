"""The parent's side of the prober: the child process, its tunnels and the control probe's server.

The prober never outlives its parent.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Self

from drkit import process
from drkit.drill import record
from drkit.drill.probes.echo import Echo
from drkit.drill.probes.timetable import Timetable, unheard
from drkit.drill.probes.wanted import Asking, Order
from drkit.drill.probes.ways import Ways
from drkit.errors import DrkitError, ProberFailed

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from types import TracebackType

_BEGIN_SECONDS = 30.0
_AGAIN_SECONDS = 1.0
_MORE_SECONDS = 10.0
"""Time allowed on top of the longest probe timeout to finish and flush the record."""


class Prober:
    """A running prober process from ``start_prober``. Use it as a context manager or call ``stop``."""

    def __init__(self, order: Order, child: subprocess.Popen[bytes], ways: Ways, held: ExitStack) -> None:
        self._order, self._child, self._ways, self._held = order, child, ways, held
        assert child.stdin is not None  # noqa: S101 - all three are pipes
        assert child.stdout is not None  # noqa: S101
        assert child.stderr is not None  # noqa: S101
        self._last_words = process.TailReader(child.stderr)
        self._series: list[Timetable] = []
        self._begun: float | None = None
        self._gone: float | None = None
        self._news = threading.Condition()
        self._ended = threading.Event()
        self._stopped = False
        self._speaking = threading.Lock()
        self._listener = threading.Thread(target=self._listen, name="prober", daemon=True)

    @property
    def pid(self) -> int:
        return self._child.pid

    def begin(self) -> None:
        """Start listening to the process and send it the configuration."""
        self._listener.start()
        self._say(self._order.as_json())

    def begun(self, seconds: float = _BEGIN_SECONDS) -> float:
        """Wait until every series has sent a request, and return that time on the record's clock.

        Raises:
            ProberFailed: the process died or did not start in time.
            KeyboardInterrupt: a signal was received.
        """
        deadline = time.monotonic() + seconds
        while self._begun is None:
            self.see()
            process.see_interrupt()
            if time.monotonic() > deadline:
                raise ProberFailed(f"the prober did not start within {seconds:.0f} s", "is this machine overloaded?")
            with self._news:
                self._news.wait(0.1)
        return self._begun

    def see(self) -> None:
        """Raise ``ProberFailed`` if the process has exited unexpectedly."""
        if self._child.poll() is not None and not self._stopped:
            raise self._failure()

    def stop(self) -> None:
        """Stop the prober and wait until the requests in flight are recorded.

        If the process died, the writes that it may have attempted are recorded as unknown.

        Raises:
            ProberFailed: the process did not exit cleanly.
        """
        if self._stopped:
            return
        self._stopped = True
        timeouts = [spec.probe.timeout for spec in self._order.askings]
        try:
            with self._speaking:
                assert self._child.stdin is not None  # noqa: S101 - see __init__
                self._child.stdin.close()
            self._child.wait(max(timeouts, default=0.0) + _MORE_SECONDS)
        except (subprocess.TimeoutExpired, BrokenPipeError):
            pass
        finally:
            self._end()
        if self._child.returncode != 0:
            self._settle()
            raise self._failure()

    def _end(self) -> None:
        self._child.poll()
        self._ended.set()
        process.stop(self._child, patience=0.0)
        self._listener.join(_MORE_SECONDS)
        self._held.close()

    def _settle(self) -> None:
        if all(timetable.row is None for timetable in self._series):
            return
        with record.Recorder(self._order.record, self._order.start) as recorder:
            exited_at = recorder.at() if self._gone is None else round(self._gone, 6)
            for entry in list(unheard(record.read(recorder.path), self._series, exited_at)):
                recorder.write(entry)

    def _failure(self) -> ProberFailed:
        status = self._child.returncode
        reason = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
        return ProberFailed(
            "\n".join(["the prober " + reason, process.tail(self._last_words.text())]).strip(),
            "the results up to that point are in the record; run the drill again",
        )

    def _say(self, words: dict[str, Any]) -> None:
        with self._speaking:
            stdin = self._child.stdin
            assert stdin is not None  # noqa: S101 - see __init__
            try:
                stdin.write(json.dumps(words).encode() + b"\n")
                stdin.flush()
            except (BrokenPipeError, ValueError):  # check_alive and stop report a dead process
                return

    def _listen(self) -> None:
        assert self._child.stdout is not None  # noqa: S101 - see __init__
        for line in self._child.stdout:
            if not line.endswith(b"\n"):
                break  # killed in the middle of a line
            message = json.loads(line)
            if "series" in message:
                self._series = [
                    Timetable(**{**timetable, "row": None if timetable["row"] is None else tuple(timetable["row"])})
                    for timetable in message["series"]
                ]
            elif "begun" in message:
                self._begun = message["begun"]
            elif "broken" in message:
                threading.Thread(target=self._reopen, args=(message["broken"],), name="tunnel", daemon=True).start()
            with self._news:
                self._news.notify_all()
        self._gone = time.monotonic() - self._order.start
        with self._news:
            self._news.notify_all()

    def _reopen(self, way: str) -> None:
        while not self._ended.is_set():
            try:
                address = self._ways.reopen(way)
            except (DrkitError, process.DeadlineExceeded):
                self._ended.wait(_AGAIN_SECONDS)
            else:
                self._say({"way": way, "begins": address})
                return

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.stop()
        except ProberFailed:
            if error is None:
                raise


def start(path: Path, began: float, askings: Sequence[Asking], ways: Ways | None = None) -> Prober:
    """Start the prober and wait until every series has sent a request.

    Args:
        path: the record to append to.
        record_start: the monotonic time at the start of the record.
        tunnels: the tunnels that ``specs`` refer to. The caller closes them after the prober has stopped.

    Raises:
        ProberFailed: the prober could not start.
    """
    pool = Ways() if ways is None else ways
    with ExitStack() as stack:
        echo = stack.enter_context(Echo())
        config = Order(path.absolute(), began, tuple(askings), pool.now, echo.address)
        child = process.spawn(
            # -P prevents imports from the current directory.
            [sys.executable, "-P", "-m", "drkit.drill.probes"],
            env=process.clean_environment(),
            stdin=subprocess.PIPE,
        )
        stack.callback(process.stop, child)
        prober = Prober(config, child, pool, stack.pop_all())
    try:
        prober.begin()
        prober.begun()
    except BaseException:
        with prober:
            raise
    return prober
