"""Measurement of programs: wall-clock time, CPU time of all processes involved, and peak memory."""

from __future__ import annotations

import os
import resource
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import IO, Any, NamedTuple

from bench.procfs import machine_cpu_seconds, peak_memory, process_tree, resident_memory, tree_cpu_seconds
from drkit.common import process
from drkit.common.errors import DrkitError

CORES = 2
"""Total CPU time divided by this number is the ideal duration on two cores."""
_SAMPLING_SECONDS = 0.25
_SESSION_EXIT_SECONDS = 15.0
_IDLE_CORES = 0.15
"""The machine counts as idle if its total load is at most this fraction of one core."""
_LOAD_SAMPLE_SECONDS = 1.0


@dataclass(frozen=True)
class Program:
    """A command line with its complete environment."""

    argv: Sequence[str]
    env: Mapping[str, str]
    discard_stdout: bool = False
    statuses: Sequence[int] = (0,)
    """The exit statuses that are no failure."""


Pipeline = tuple[Program, ...]
"""Programs connected by pipes."""


class ChildMemory(NamedTuple):
    """The peak memory of a descendant, with its program's name."""

    name: str
    peak_bytes: int


@dataclass(frozen=True)
class Measurement:
    """The resource usage of one run, in seconds and bytes. The field names are stored in the results."""

    seconds: float
    cpu_seconds: Mapping[str, float]
    """CPU time by consumer: the programs with their children, the PostgreSQL server, sshd with borg serve."""
    background_cpu_seconds: float
    """CPU time of unrelated processes during the run. A high value makes the result unreliable."""
    own_peak: int
    """Peak memory of the first program itself."""
    peaks: Mapping[str, int]
    """Peak memory of each descendant, by program name."""
    output: str = field(default="", repr=False)
    total_peak: int = 0
    """The highest sampled sum of the memory of the first program and its descendants, except PostgreSQL servers."""

    @property
    def cpu_seconds_per_core(self) -> float:
        """The duration of the same work on two fully used cores."""
        return sum(self.cpu_seconds.values()) / CORES

    @property
    def largest_child(self) -> ChildMemory:
        """The descendant with the highest peak memory."""
        children = [ChildMemory(name, peak) for name, peak in self.peaks.items()]
        return max(children, key=lambda child: child.peak_bytes, default=ChildMemory("", 0))

    def as_json(self) -> dict[str, Any]:
        """Return all values except the program's output."""
        figures = asdict(self)
        del figures["output"]

        figures["seconds"] = round(self.seconds, 4)
        figures["background_cpu_seconds"] = round(self.background_cpu_seconds, 2)
        figures["cpu_seconds"] = {name: round(seconds, 2) for name, seconds in self.cpu_seconds.items()}
        return {**figures, "cpu_seconds_per_core": round(self.cpu_seconds_per_core, 2)}


@dataclass
class _MemorySampler:
    """Peak memory of a process tree in bytes. The kernel tracks each peak, but only until the process exits."""

    root: int
    own: int = 0
    total: int = 0
    children: dict[str, int] = field(default_factory=dict)
    _stop: threading.Event = field(default_factory=threading.Event)

    @contextmanager
    def watching(self) -> Iterator[None]:
        thread = threading.Thread(target=self._watch, daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._stop.set()
            thread.join()

    def _watch(self) -> None:
        while not self._stop.wait(_SAMPLING_SECONDS):
            members = process_tree(self.root)
            total = sum(resident_memory(member.pid) for member in members if member.name != "postgres")
            self.total = max(self.total, total)

            for member in members:
                peak = peak_memory(member.pid)
                if member.pid == self.root:
                    self.own = max(self.own, peak)
                else:
                    self.children[member.name] = max(self.children.get(member.name, 0), peak)


class Meter:
    """A runner that measures programs together with the servers that work for them.

    Args:
        servers: process ids of the servers whose CPU time counts, by name.
        sessions: the server whose child processes must exit before counters are read.
        idle_timeout: maximum seconds to wait for an idle machine before each run.
    """

    def __init__(self, servers: Mapping[str, int], sessions: str, idle_timeout: float) -> None:
        self._servers = servers
        self._sessions = sessions
        self._idle_timeout = idle_timeout

    def with_servers(self, servers: Mapping[str, int]) -> Meter:
        """Return a meter that also counts the CPU time of these servers."""
        return Meter({**self._servers, **servers}, self._sessions, self._idle_timeout)

    def run(self, jobs: Sequence[Pipeline], directory: Path) -> Measurement:
        """Run pipelines one after the other and measure them as one. Their output is buffered in ``directory``.

        Raises:
            DrkitError: a program failed. The message includes the end of its stderr.
        """
        self._wait_for_sessions()
        os.sync()
        self._wait_until_idle()

        cpu_before = self._cpu_seconds()
        external_before = _external_cpu_seconds()
        started = time.monotonic()
        results = [_run_pipeline(job, directory) for job in jobs]
        seconds = time.monotonic() - started

        self._wait_for_sessions()
        cpu_seconds = self._cpu_seconds_since(cpu_before)
        background = _background_cpu_seconds(external_before, cpu_seconds)

        return Measurement(
            seconds,
            cpu_seconds,
            background,
            own_peak=max((result.own for result in results), default=0),
            peaks=_highest_peaks(results),
            output="".join(result.output for result in results),
            total_peak=max((result.total for result in results), default=0),
        )

    def measure_call(self, function: Callable[[], None]) -> Measurement:
        """Measure a function whose child processes exit before it returns. Memory is not measured."""
        self._wait_until_idle()

        cpu_before = self._cpu_seconds()
        external_before = _external_cpu_seconds()
        started = time.monotonic()
        function()
        seconds = time.monotonic() - started

        cpu_seconds = self._cpu_seconds_since(cpu_before)
        background = _background_cpu_seconds(external_before, cpu_seconds)
        return Measurement(seconds, cpu_seconds, background, own_peak=0, peaks={})

    def _cpu_seconds_since(self, before: Mapping[str, float]) -> dict[str, float]:
        return {name: seconds - before[name] for name, seconds in self._cpu_seconds().items()}

    def _cpu_seconds(self) -> dict[str, float]:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        servers = {name: tree_cpu_seconds(pid) for name, pid in self._servers.items()}
        return {"programs": usage.ru_utime + usage.ru_stime, **servers}

    def _wait_until_idle(self) -> None:
        deadline = time.monotonic() + self._idle_timeout
        while time.monotonic() < deadline:
            before = machine_cpu_seconds()
            time.sleep(_LOAD_SAMPLE_SECONDS)  # load can only be measured over an interval
            busy_cores = (machine_cpu_seconds() - before) / _LOAD_SAMPLE_SECONDS
            if busy_cores <= _IDLE_CORES:
                return

    def _wait_for_sessions(self) -> None:
        """Wait for SSH sessions to end: borg serve exits shortly after its client."""
        deadline = time.monotonic() + _SESSION_EXIT_SECONDS
        sshd = self._servers[self._sessions]
        while len(process_tree(sshd)) > 1:
            if time.monotonic() > deadline:
                raise DrkitError("timed out waiting for an sshd session to end")
            time.sleep(0.02)  # only the parent is notified when a process exits


def _external_cpu_seconds() -> float:
    """Return the CPU time that the machine has used outside this process."""
    return machine_cpu_seconds() - time.process_time()


def _background_cpu_seconds(external_before: float, measured: Mapping[str, float]) -> float:
    """Return the CPU time of unrelated processes since a reading of ``_external_cpu_seconds``."""
    external = _external_cpu_seconds() - external_before
    return max(0.0, external - sum(measured.values()))


@dataclass(frozen=True)
class _PipelineResult:
    """The peak memory of one pipeline in bytes, as in ``Measurement``, and its stdout."""

    own: int
    total: int
    peaks: Mapping[str, int]
    output: str


def _highest_peaks(results: Sequence[_PipelineResult]) -> dict[str, int]:
    peaks: dict[str, int] = {}
    for result in results:
        for name, peak in result.peaks.items():
            peaks[name] = max(peak, peaks.get(name, 0))
    return peaks


def _run_pipeline(job: Pipeline, directory: Path) -> _PipelineResult:
    with tempfile.TemporaryFile(dir=directory) as output, tempfile.TemporaryFile(dir=directory) as stderr:
        children: list[subprocess.Popen[bytes]] = []
        try:
            for program in job:
                children.append(_start(program, children, job, output, stderr))

            peaks = _MemorySampler(children[0].pid)
            with peaks.watching():
                statuses = [child.wait() for child in children]
        finally:
            for child in children:
                process.stop(child)

        if any(status not in program.statuses for program, status in zip(job, statuses, strict=True)):
            stderr.seek(0)
            reason = process.tail(stderr.read().decode(errors="replace"))
            raise DrkitError(f"{_format_pipeline(job)} exited with {statuses}\n{reason}")

        output.seek(0)
        return _PipelineResult(peaks.own, peaks.total, peaks.children, output.read().decode(errors="replace"))


def _start(
    program: Program, upstream: Sequence[subprocess.Popen[bytes]], job: Pipeline, output: IO[bytes], stderr: IO[bytes]
) -> subprocess.Popen[bytes]:
    stdin = upstream[-1].stdout if upstream else None
    is_last = len(upstream) + 1 == len(job)
    stdout: IO[bytes] | int
    if not is_last:
        stdout = subprocess.PIPE
    elif program.discard_stdout:
        stdout = subprocess.DEVNULL
    else:
        stdout = output

    child = process.spawn(
        program.argv,
        env=program.env,
        stdin=subprocess.DEVNULL if stdin is None else stdin,
        stdout=stdout,
        stderr=stderr,
    )
    if stdin is not None:
        stdin.close()  # otherwise the upstream program gets no SIGPIPE when the child exits
    return child


def _format_pipeline(job: Pipeline) -> str:
    return " | ".join(" ".join(program.argv[:2]) for program in job)
