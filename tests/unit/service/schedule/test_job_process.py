"""Running a job as a child process and reporting how it ended."""

from __future__ import annotations

import os
import signal
import threading
import tracemalloc
from contextlib import suppress
from pathlib import Path

import pytest

from drkit.service.monitor.job_events import JobOutcome
from drkit.service.schedule.job_process import JobProcessResult, run_job_process
from tests.support.processes import command_line, descendants, is_alive
from tests.support.schedule.scheduler_harness import PROGRAM
from tests.support.waiting import until


def _run(
    *arguments: str, limit: float = 60.0, shutdown: threading.Event | None = None, grace: float = 60.0
) -> JobProcessResult:
    lines: list[str] = []
    return run_job_process((*PROGRAM, *arguments), limit, shutdown or threading.Event(), lines.append, grace)


@pytest.mark.parametrize(
    ("arguments", "outcome", "status"),
    [
        (("exit", "0"), JobOutcome.DONE, 0),
        (("exit", "13"), JobOutcome.FAILED, 13),
        (("kill", str(int(signal.SIGSEGV))), JobOutcome.FAILED, -signal.SIGSEGV),
        (("kill", str(int(signal.SIGKILL))), JobOutcome.FAILED, -signal.SIGKILL),
    ],
)
def test_exit_code_or_signal_is_reported(arguments: tuple[str, ...], outcome: JobOutcome, status: int) -> None:
    result = _run(*arguments)
    assert (result.outcome, result.status) == (outcome, status)


def test_timed_out_run_is_terminated_and_cleans_up(tmp_path: Path) -> None:
    result = _run("undo", str(tmp_path / "ready"), str(tmp_path / "undone"), limit=2.0)
    assert (result.outcome, result.status) == (JobOutcome.TIMED_OUT, 130)
    assert (tmp_path / "undone").exists()


def test_run_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    shutdown = threading.Event()
    results: list[JobProcessResult] = []
    thread = threading.Thread(
        target=lambda: results.append(_run("ignore-sigterm", str(ready), shutdown=shutdown, grace=0.3))
    )
    thread.start()
    until(ready.exists)
    shutdown.set()
    thread.join(30)
    assert [(result.outcome, result.status) for result in results] == [(JobOutcome.INTERRUPTED, -signal.SIGKILL)]


def test_run_is_interrupted_on_shutdown_and_cleans_up(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    undone = tmp_path / "undone"
    shutdown = threading.Event()
    results: list[JobProcessResult] = []
    thread = threading.Thread(target=lambda: results.append(_run("undo", str(ready), str(undone), shutdown=shutdown)))
    thread.start()
    until(ready.exists)
    shutdown.set()
    thread.join(30)
    assert [(result.outcome, result.status) for result in results] == [(JobOutcome.INTERRUPTED, 130)]
    assert undone.exists()


def test_oom_killer_prefers_the_job_over_the_scheduler(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    release = tmp_path / "go"
    thread = threading.Thread(target=_run, args=("wait", str(ready), str(release)))
    thread.start()
    until(ready.exists)
    (child,) = [pid for pid in descendants(os.getpid()) if str(ready) in command_line(pid)]
    scores = [int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in (os.getpid(), child)]
    release.touch()
    thread.join(30)
    assert scores[0] < scores[1] == 500


def test_excessive_output_fails_in_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.service.schedule.job_process._MAX_STDOUT_BYTES", 8 * 1024 * 1024)
    tracemalloc.start()
    try:
        result = _run("flood")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert result.outcome is JobOutcome.FAILED
    assert "too large to read" in result.last_message
    assert peak < 40 * 1024 * 1024


def test_missing_program_raises() -> None:
    with pytest.raises(FileNotFoundError, match="program not found"):
        run_job_process(("/nonexistent/drkit",), 1.0, threading.Event(), print)


def test_runs_leak_no_processes_files_or_threads() -> None:
    _run("exit", "0")
    files = _files()
    threads = set(threading.enumerate())
    for _ in range(20):
        _run("exit", "0")
    assert not _files() - files
    assert not set(threading.enumerate()) - threads
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
    assert not [child for child in children if is_alive(int(child)) and b"what, *more" in _cmdline(child)]


def _files() -> set[tuple[str, str]]:
    """Return the descriptor number and target of every file that this process has open."""
    found = set()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor used for the listing is closed by now
            found.add((link.name, str(link.readlink())))
    return found


def _cmdline(pid: str) -> bytes:
    return Path(f"/proc/{pid}/cmdline").read_bytes()
