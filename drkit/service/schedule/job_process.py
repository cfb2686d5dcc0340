"""The child processes that run jobs and publish metrics, and summaries of their JSON output.

Each runs in a process of its own, so that its failure affects neither the scheduler nor other jobs.
"""

from __future__ import annotations

import json
import os
import selectors
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from drkit.cluster.declared_patches import APPLIED, UNCHANGED
from drkit.common import process, progress, shutdown
from drkit.common.config.model import Config
from drkit.common.errors import EXIT_CODES
from drkit.common.progress import Log, LogLevel
from drkit.common.text_format import printable
from drkit.drill.verdict import PASSED, outcome_label
from drkit.service.monitor import job_events
from drkit.service.monitor.job_events import JobEvent, JobOutcome
from drkit.vault.points.descriptor import OK
from drkit.vault.points.retention import ShrinkageNotice

GRACE_SECONDS = 120.0
"""How long an interrupted command may take to clean up."""
_MAX_STDOUT_BYTES = 8 * 1024 * 1024
_MAX_LINE_BYTES = 16 * 1024
_BLOCK_BYTES = 64 * 1024
_MAX_DRAIN_BLOCKS = 32
_POLL_SECONDS = 0.2
_OOM_SCORE = "500"
"""Makes the OOM killer prefer the job to the scheduler (proc(5), oom_score_adj)."""

MAX_SUMMARY_LENGTH = 400


_PUBLISH_TIMEOUT = 180.0
"""Longer than the timeouts of an unreachable vault and Pushgateway."""
_PUBLISHED_OUTCOMES = frozenset({JobOutcome.DONE, JobOutcome.FAILED, JobOutcome.TIMED_OUT})
"""After other outcomes, either a new run starts at once or the scheduler stops."""


@dataclass(frozen=True)
class JobProcessResult:
    """The result of a job's process.

    Attributes:
        status: the exit code; negative for a signal.
        stdout: truncated to ``_MAX_STDOUT_BYTES``.
        last_message: the last log message on stderr.
    """

    outcome: JobOutcome
    status: int
    stdout: bytes
    last_message: str


def run_job_process(
    argv: Sequence[str],
    limit: float,
    stopping: threading.Event,
    on_line: Callable[[str], None],
    grace: float = GRACE_SECONDS,
) -> JobProcessResult:
    """Run a command with drkit's environment and JSON logging.

    Args:
        limit: seconds until the command is terminated.
        stopping: terminates the command when set.
        on_line: called with each line of stderr.
        grace: seconds between SIGTERM and SIGKILL.

    Raises:
        OSError: the command could not be started.
    """
    child = process.spawn(argv, env={**os.environ, progress.LOG_FORMAT_VARIABLE: "json"})
    try:
        with suppress(OSError):
            Path(f"/proc/{child.pid}/oom_score_adj").write_text(_OOM_SCORE, encoding="ascii")
        supervisor = _Supervisor(child, on_line)
        with shutdown.reverting():  # the job enforces the deadline itself, and may be a drill
            stop_reason = supervisor.wait(limit, stopping, grace)
    finally:
        process.stop(child)
    status = child.returncode
    outcome = JobOutcome.DONE if status == 0 else (stop_reason or JobOutcome.FAILED)
    _, last_message, _ = progress.parse_log_line(supervisor.last_line)
    return JobProcessResult(outcome, status, bytes(supervisor.stdout), last_message)


class _Supervisor:
    """A supervisor that collects a child process's output in bounded memory."""

    def __init__(self, child: subprocess.Popen[bytes], on_line: Callable[[str], None]) -> None:
        self.stdout = bytearray()
        self.last_line = ""
        self._child, self._on_line = child, on_line
        self._line = bytearray()

    def wait(self, limit: float, stopping: threading.Event, grace: float) -> JobOutcome | None:
        """Wait for the child to exit, and return the reason if it had to be terminated."""
        stop_reason: JobOutcome | None = None
        deadline, kill_at = time.monotonic() + limit, float("inf")
        with ExitStack() as stack:
            exited = os.pidfd_open(self._child.pid)
            stack.callback(os.close, exited)
            selector = stack.enter_context(selectors.DefaultSelector())
            selector.register(exited, selectors.EVENT_READ)
            for stream, handler in ((self._child.stdout, self._on_stdout), (self._child.stderr, self._on_stderr)):
                assert stream is not None  # noqa: S101 - both are pipes
                os.set_blocking(stream.fileno(), False)
                selector.register(stream, selectors.EVENT_READ, handler)
            while not _poll(selector, exited):
                now = time.monotonic()
                if stop_reason is None and (stopping.is_set() or now > deadline):
                    stop_reason = JobOutcome.INTERRUPTED if stopping.is_set() else JobOutcome.TIMED_OUT
                    self._child.send_signal(signal.SIGTERM)
                    kill_at = now + grace
                elif now > kill_at:
                    with suppress(ProcessLookupError):
                        os.killpg(self._child.pid, signal.SIGKILL)
            _drain(selector)
        self._on_stderr(b"\n")
        return stop_reason

    def _on_stdout(self, block: bytes) -> None:
        self.stdout += block[: max(0, _MAX_STDOUT_BYTES - len(self.stdout))]

    def _on_stderr(self, block: bytes) -> None:
        *complete, rest = block.split(b"\n")
        for part in complete:
            self._line += part[: max(0, _MAX_LINE_BYTES - len(self._line))]
            text = self._line.decode(errors="replace").rstrip()
            self._line.clear()
            if text:
                self.last_line = text
                self._on_line(text)
        self._line += rest[: max(0, _MAX_LINE_BYTES - len(self._line))]


def _poll(selector: selectors.BaseSelector, exited: int) -> bool:
    """Read the available output and return whether the child has exited."""
    ready = [key for key, _ in selector.select(_POLL_SECONDS)]
    for key in ready:
        if key.data is not None and _read_block(key) == 0:
            selector.unregister(key.fileobj)
    return any(key.fd == exited for key in ready)


def _drain(selector: selectors.BaseSelector) -> None:
    """Read what remains in the pipes, without waiting for grandchildren."""
    for key in list(selector.get_map().values()):
        for _ in range(_MAX_DRAIN_BLOCKS):
            if key.data is None or not _read_block(key):
                break


def _read_block(key: selectors.SelectorKey) -> int | None:
    """Pass one block to its handler. Return its size, 0 at EOF, or None if no data is ready."""
    try:
        block = os.read(key.fd, _BLOCK_BYTES)
    except BlockingIOError:
        return None
    key.data(block)
    return len(block)


def summarize_run(kind: str, status: int, stdout: bytes, last_message: str) -> str:
    """Return a one-line summary of a run. ``stdout`` may be malformed; a negative status is a signal."""
    document = _parse_output(stdout)
    error = document.get("error")
    if isinstance(error, dict) and error.get("message"):
        return _truncate(str(error["message"]))
    try:
        details = _SUMMARIZERS[kind](document)
    except (KeyError, TypeError, ValueError, AttributeError):
        details = ""
    if status == 0:
        return _truncate(details or "done")
    if status < 0:
        return _truncate(f"killed by signal {-status}: {last_message}".rstrip(": "))
    meaning = EXIT_CODES.get(status, "failed")
    return _truncate(f"{meaning}: {details or last_message}".rstrip(": "))


def is_transient_failure(stdout: bytes) -> bool:
    """Return whether a command reported a transient error."""
    error = _parse_output(stdout).get("error")
    return isinstance(error, dict) and error.get("transient") is True


def has_sealed_point(stdout: bytes) -> bool:
    """Return whether a command sealed a recovery point, even a partial one."""
    document = _parse_output(stdout)
    return bool(document.get("id")) and "complete" in document


def reported_shrinkage(stdout: bytes) -> tuple[ShrinkageNotice, ...]:
    """Return the unaccepted losses that a backup reported."""
    try:
        return tuple(ShrinkageNotice(**notice) for notice in _parse_output(stdout).get("shrinkage", ()))
    except TypeError:
        return ()


def _parse_output(stdout: bytes) -> dict[str, Any]:
    try:
        document = json.loads(stdout)
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}


def _truncate(text: str) -> str:
    line = printable(" ".join(text.split()))
    return line if len(line) <= MAX_SUMMARY_LENGTH else f"{line[: MAX_SUMMARY_LENGTH - 1]}…"


def _summarize_backup(document: Mapping[str, Any]) -> str:
    if document["point"] is None:
        return "there was nothing to back up"
    sources = document["point"]["sources"]
    failed = [source["name"] for source in sources if source["status"] != OK]
    text = f"recovery point {document['id']}, {len(sources)} sources"
    return text if document["complete"] else f"{text}; incomplete: {', '.join(failed)}"


def _summarize_verify(document: Mapping[str, Any]) -> str:
    items = document["checked"]
    failures = [f"{item['subject']}: {item['problems'][0]}" for item in items if item["problems"]]
    if failures:
        return f"{len(failures)} of {len(items)} failed; {'; '.join(failures)}"
    if refused := document.get("refused"):
        return "; ".join(f"{subject}: a restore will leave out {objects[0]}" for subject, objects in refused.items())
    return f"{len(items)} checked, all passed"


def _summarize_prune(document: Mapping[str, Any]) -> str:
    vaults = document["vaults"]
    return ", ".join(
        f"{name}: {len(vault['removed'])} points removed, {len(vault['kept'])} kept" for name, vault in vaults.items()
    )


def _summarize_harden(document: Mapping[str, Any]) -> str:
    patches = document["patches"]
    counts = Counter(patch["state"] for patch in patches)
    text = f"{len(patches)} patches and files: " + ", ".join(f"{count} {state}" for state, count in counts.items())
    failures = [
        f"{patch['object']} {patch['state']}" for patch in patches if patch["state"] not in {UNCHANGED, APPLIED}
    ]
    return f"{text}; {', '.join(failures)}" if failures else text


def _summarize_reap(document: Mapping[str, Any]) -> str:
    removed = sum(len(resources) for resources in document["reaped"].values())
    text = f"{removed} expired resources removed" if removed else "nothing has expired"
    failed = [f"{target}: {message}" for target, message in document["failed"].items()]
    return f"an expired rehearsal may remain on {'; '.join(failed)}" if failed else text


def _summarize_check(document: Mapping[str, Any]) -> str:
    checks = sorted(document["checks"], key=lambda check: check["ok"])
    return "; ".join(f"{check['name']}: {check['message']}" for check in checks)


def _summarize_drills(document: Mapping[str, Any]) -> str:
    failures = [
        ": ".join((f"{drill['scenario']} {drill['outcome']}", *drill.get("reasons", ())[:1]))
        for drill in document["verdicts"]
        if drill["outcome"] != PASSED
    ]
    failures += [f"{drill['scenario']} not run: {drill['reason']}" for drill in document["not_run"]]
    drills = len(document["verdicts"]) + len(document["not_run"])
    text = f"suite {document['suite']}: {outcome_label(document['outcome'])}, {drills} drills"
    return f"{text}; {'; '.join(failures)}" if failures else text


def _summarize_rehearsal(document: Mapping[str, Any]) -> str:
    text = f"restored {document['point']} in {document['rto_seconds']:.0f} s, mode {document['mode']}"
    if unverified := document.get("unverified"):
        return f"{text}; not verified: {', '.join(unverified)}"
    return text


_SUMMARIZERS: dict[str, Callable[[Mapping[str, Any]], str]] = {
    job_events.BACKUP: _summarize_backup,
    job_events.VERIFY: _summarize_verify,
    job_events.VERIFY_DEEP: _summarize_verify,
    job_events.PRUNE: _summarize_prune,
    job_events.HARDEN: _summarize_harden,
    job_events.REAP: _summarize_reap,
    job_events.CHECK: _summarize_check,
    job_events.DRILLS: _summarize_drills,
    job_events.REHEARSAL: _summarize_rehearsal,
}


def metrics_arguments(config: Config, file: Path) -> tuple[str, ...]:
    """Return the drkit arguments that publish metrics; empty if no destination is configured."""
    options = []
    if config.metrics.textfile is not None:
        options += ["--textfile", str(config.metrics.textfile)]
    if config.metrics.push is not None:
        options += ["--push", str(config.metrics.push)]
    return ("metrics", *options, "--config", str(file)) if options else ()


class MetricsPublisher:
    """A job listener that publishes metrics. It logs only the first failure and the recovery."""

    def __init__(self, command: Sequence[str], stopping: threading.Event, log: Log) -> None:
        self._command, self._stopping, self._log = command, stopping, log
        self._lock = threading.Lock()  # keeps older metrics from overwriting newer ones
        self._failing = False

    def __call__(self, event: JobEvent) -> None:
        if event.outcome not in _PUBLISHED_OUTCOMES:
            return
        with self._lock:
            error = self._publish()
            if error is None:
                return
            if error and not self._failing:
                self._log.emit(LogLevel.WARNING, f"metrics cannot be published, but jobs are not affected: {error}")
            elif self._failing and not error:
                self._log.emit(LogLevel.INFO, "metrics are published again")
            self._failing = bool(error)

    def _publish(self) -> str | None:
        """Return the error, an empty string on success, or None if interrupted."""
        try:
            result = run_job_process(self._command, _PUBLISH_TIMEOUT, self._stopping, lambda _: None)
        except OSError as error:
            return f"drkit metrics could not be started: {error.strerror or error}"
        if result.outcome is JobOutcome.INTERRUPTED:
            return None
        if result.outcome is JobOutcome.TIMED_OUT:
            return f"drkit metrics took longer than {_PUBLISH_TIMEOUT:.0f} s"
        if result.outcome is JobOutcome.DONE:
            return ""
        return result.last_message or f"drkit metrics exited with {result.status}"
