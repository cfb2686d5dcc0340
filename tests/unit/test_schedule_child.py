"""Running a job as a child process and reporting how it ended."""

from __future__ import annotations

import os
import signal
import threading
import tracemalloc
from contextlib import suppress
from pathlib import Path

import pytest

from drkit.schedule.child import Result, run
from drkit.schedule.events import Outcome
from tests.lab.processes import alive, command_line, descendants
from tests.lab.waiting import until
from tests.unit.scheduled import PROGRAM


def _run(*arguments: str, limit: float = 60.0, ending: threading.Event | None = None, patience: float = 60.0) -> Result:
    lines: list[str] = []
    return run((*PROGRAM, *arguments), limit, ending or threading.Event(), lines.append, patience)


@pytest.mark.parametrize(
    ("arguments", "outcome", "status"),
    [
        (("exit", "0"), Outcome.DONE, 0),
        (("exit", "13"), Outcome.FAILED, 13),
        (("kill", str(int(signal.SIGSEGV))), Outcome.FAILED, -signal.SIGSEGV),
        (("kill", str(int(signal.SIGKILL))), Outcome.FAILED, -signal.SIGKILL),
    ],
)
def test_how_a_run_ended_is_known(arguments: tuple[str, ...], outcome: Outcome, status: int) -> None:
    result = _run(*arguments)
    assert (result.outcome, result.status) == (outcome, status)


def test_a_run_that_never_ends_is_ended(tmp_path: Path) -> None:
    result = _run("undo", str(tmp_path / "ready"), str(tmp_path / "undone"), limit=2.0)
    assert (result.outcome, result.status) == (Outcome.TIMED_OUT, 130)
    assert (tmp_path / "undone").exists()


def test_a_run_that_does_not_listen_is_killed(tmp_path: Path) -> None:
    ready, shutdown = tmp_path / "ready", threading.Event()
    results: list[Result] = []
    thread = threading.Thread(target=lambda: results.append(_run("deaf", str(ready), ending=shutdown, patience=0.3)))
    thread.start()
    until(ready.exists)
    shutdown.set()
    thread.join(30)
    assert [(result.outcome, result.status) for result in results] == [(Outcome.INTERRUPTED, -signal.SIGKILL)]


def test_a_run_is_interrupted_and_undoes(tmp_path: Path) -> None:
    ready, undone, shutdown = tmp_path / "ready", tmp_path / "undone", threading.Event()
    results: list[Result] = []
    thread = threading.Thread(target=lambda: results.append(_run("undo", str(ready), str(undone), ending=shutdown)))
    thread.start()
    until(ready.exists)
    shutdown.set()
    thread.join(30)
    assert [(result.outcome, result.status) for result in results] == [(Outcome.INTERRUPTED, 130)]
    assert undone.exists()


def test_the_kernel_takes_a_run_before_the_scheduler(tmp_path: Path) -> None:
    ready, go = tmp_path / "ready", tmp_path / "go"
    thread = threading.Thread(target=_run, args=("wait", str(ready), str(go)))
    thread.start()
    until(ready.exists)
    (child,) = [pid for pid in descendants(os.getpid()) if str(ready) in command_line(pid)]
    scores = [int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in (os.getpid(), child)]
    go.touch()
    thread.join(30)
    assert scores[0] < scores[1] == 500


def test_a_run_that_floods_its_outputs_fills_no_memory() -> None:
    """The job writes 128 MiB without a newline."""
    tracemalloc.start()
    try:
        result = _run("flood")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert result.outcome is Outcome.DONE
    assert len(result.printed) <= 8 * 1024 * 1024
    assert peak < 40 * 1024 * 1024


def test_a_program_that_is_not_there_is_an_error_not_an_end() -> None:
    with pytest.raises(FileNotFoundError, match="program not found"):
        run(("/nonexistent/drkit",), 1.0, threading.Event(), print)


def test_nothing_is_left_of_runs() -> None:
    _run("exit", "0")
    files, threads = _files(), set(threading.enumerate())
    for _ in range(20):
        _run("exit", "0")
    assert not _files() - files
    assert not set(threading.enumerate()) - threads
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
    assert not [child for child in children if alive(int(child)) and b"what, *more" in _line(child)]


def _files() -> set[tuple[str, str]]:
    """Return the descriptor number and target of every file that this process has open."""
    found = set()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor used for the listing is closed by now
            found.add((link.name, str(link.readlink())))
    return found


def _line(pid: str) -> bytes:
    return Path(f"/proc/{pid}/cmdline").read_bytes()
