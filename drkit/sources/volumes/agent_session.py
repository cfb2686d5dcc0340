"""Running one task of the agent (``agent/``): send its code and the request, serve it, and return its result.

The agent's machine may be hostile. All that it sends is validated, and limited in size.
"""

from __future__ import annotations

import io
import os
import select
import sys
import threading
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import Any, Protocol, TypeVar

from drkit.cluster.nodes.inventory import LocalNode
from drkit.common import errors, process, watchdog
from drkit.common.progress import Task
from drkit.common.text_format import printable_name, shorten
from drkit.common.values import Value
from drkit.common.watchdog import Watchdog
from drkit.sources.volumes import agent
from drkit.sources.volumes.agent.protocol import BLOCK_BYTES, Message, encode_frame, read_frames
from drkit.sources.volumes.repository_routes import LocalRoute, Route
from drkit.vault import guard
from drkit.vault.base import STALL_SECONDS
from drkit.vault.borg import BorgVault

R = TypeVar("R", bound=Value)
_POLL_SECONDS = 0.2
_MAX_REPORT_SECONDS = 30.0
_AGENT_ERRORS = {
    error.__name__: error
    for error in (errors.SourceFailed, errors.SourceInterrupted, errors.TargetNotEmpty, errors.VerificationFailed)
}
# The code arrives on stdin and stays in memory. Borg would import pytest if it is installed.
_BOOTSTRAP = """
import gc, os, sys
gc.disable()
if hasattr(os, "memfd_create"):
    bundle = os.memfd_create("drkit")
else:
    import ctypes
    bundle = ctypes.CDLL(None).memfd_create(b"drkit", 1)
size = int(sys.argv[1])
while size:
    size -= os.write(bundle, os.read(0, size) or sys.exit("drkit has disconnected"))
sys.path.insert(0, f"/proc/self/fd/{bundle}")
sys.modules["pytest"] = None
from drkit.sources.volumes.agent.entry_point import main
gc.freeze()
gc.enable()
main()
"""


class AgentProcess(Protocol):
    """A running agent, on a node or in a pod."""

    def fileno(self) -> int: ...

    def write(self, data: bytes) -> None: ...

    def finish(self) -> None: ...


@dataclass(frozen=True, kw_only=True)
class AgentHost:
    """A place where the agent can run.

    Attributes:
        start: starts the Python interpreter that has Borg, with these arguments.
        directory: the volume's path there.
        cache: the directory for Borg's cache of the volume's repository.
        is_local: whether the agent is a process of this machine, which needs no keys of its own.
    """

    name: str
    start: Callable[[Sequence[str]], AbstractContextManager[AgentProcess]]
    directory: str
    cache: str = ""
    is_local: bool = False


@dataclass(frozen=True, kw_only=True)
class AgentTask:
    """A function of the agent as ``MODULE:FUNCTION``, its keyword arguments, and the receivers of its reports."""

    function: str
    arguments: Mapping[str, object]
    progress: Task | None = None
    total: int | None = None
    """The bytes to process, unless the agent reports them."""
    on_rows: Callable[[list[Any]], None] = lambda _: None
    on_bytes: Callable[[bytes], None] | None = None
    """Receives the raw data of a task that needs no relay."""
    stall_seconds: float = STALL_SECONDS


def run_here(repository: BorgVault, task: AgentTask, result: type[R], directory: Path = Path("/")) -> R:
    """Run a task on this machine. Raises as ``run_agent`` does."""
    node = LocalNode("this machine")
    host = AgentHost(name=node.name, start=lambda argv: node.attach([sys.executable, *argv]), directory=str(directory))
    return run_agent(host, LocalRoute(repository), task, result)


def run_agent(host: AgentHost, route: Route, task: AgentTask, result: type[R]) -> R:
    """Run a task until it ends or stalls.

    Raises:
        SourceInterrupted: the connection to the agent was lost.
        Stalled: the task made no progress.
        DrkitError: the error that the task or Borg reported.
    """

    def run() -> R:
        with ExitStack() as stack:
            request = {
                "task": task.function,
                "arguments": task.arguments,
                "directory": host.directory,
                "access": asdict(stack.enter_context(route.open())),
                "report_seconds": min(_MAX_REPORT_SECONDS, task.stall_seconds / 4),
            }
            running = stack.enter_context(host.start(["-I", "-X", "utf8", "-c", _BOOTSTRAP, str(len(_bundle()))]))
            session = stack.enter_context(closing(_Session(host.name, running, route, task)))
            try:
                return result.model_validate(session.serve(request))
            except (ValueError, TypeError, LookupError, RecursionError) as error:
                raise errors.SourceFailed(f"{host.name} sent an invalid message") from error

    return Watchdog(task.stall_seconds).run(run)


@cache
def _bundle() -> bytes:
    """Return the agent's modules as a zip file, in packages that are otherwise empty."""
    package = Path(agent.__file__).parent
    root = package.parents[len(agent.__name__.split(".")) - 1]
    buffer = io.BytesIO()
    modules = [file.relative_to(root) for file in (*package.glob("*.py"), Path(guard.__file__))]
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as bundle:
        for module in modules:
            bundle.writestr(str(module), (root / module).read_bytes())
        for parent in {parent / "__init__.py" for module in modules for parent in module.parents[:-1]} - {*modules}:
            bundle.writestr(str(parent), b"")
    return buffer.getvalue()


class _Session:
    def __init__(self, host: str, running: AgentProcess, route: Route, task: AgentTask) -> None:
        self._host = host
        self._running = running
        self._route = route
        self._task = task
        self._lock = threading.Lock()
        self._total = task.total
        self._has_started = False

    def serve(self, request: Message) -> object:
        with suppress(errors.SourceFailed):  # the exit status gives the reason
            self._running.write(_bundle() + encode_frame(request))
        for frame in self._frames():
            self._has_started = True
            if isinstance(frame, dict) and "result" in frame:
                return frame["result"]
            if isinstance(frame, dict) and "error" in frame:
                raise self._translate(frame["error"])
            self._handle(frame)
        reason = ""
        try:
            self._running.finish()
        except errors.SourceFailed as error:
            if not self._has_started:
                raise
            reason = f": {error.message}"  # the agent reports its own errors, so it was killed or cut off
        raise errors.SourceInterrupted(f"lost the connection to {self._host}{reason}", "run it again to continue")

    def close(self) -> None:
        self._route.disconnect()

    def _handle(self, frame: Message | bytes) -> None:
        if isinstance(frame, bytes):
            (self._task.on_bytes or self._route.forward)(frame)
        elif "total" in frame:
            self._total = int(frame["total"])
        elif "progress" in frame:
            watchdog.note_progress()
            if self._task.progress:
                self._task.progress.update(int(frame["progress"]), self._total)
        elif "rows" in frame:
            self._task.on_rows(frame["rows"])
        elif "sign" in frame:
            self._send({"signature": self._route.sign(frame["sign"])})
        elif "connect" in frame:
            self._route.connect(self._send)
        else:
            self._route.disconnect()

    def _send(self, content: Message | bytes) -> None:
        with self._lock, suppress(errors.SourceFailed):  # the reader notices the lost connection
            self._running.write(encode_frame(content))

    def _frames(self) -> Iterator[Message | bytes]:
        buffer = bytearray()

        def read(size: int) -> bytes:
            while len(buffer) < size:
                process.pause(0)  # ends on a shutdown or a cancellation
                if select.select([self._running], [], [], _POLL_SECONDS)[0]:
                    if not (block := os.read(self._running.fileno(), BLOCK_BYTES)):
                        break
                    buffer.extend(block)
            data = bytes(buffer[:size])
            del buffer[:size]
            return data

        return read_frames(read)

    def _translate(self, report: Message) -> errors.DrkitError:
        if "status" in report:
            log = "\n".join(map(printable_name, str(report["message"]).splitlines()))
            return self._route.explain(int(report["status"]), log)
        message, hint = (shorten(printable_name(str(report.get(key, "")))) for key in ("message", "hint"))
        return _AGENT_ERRORS[report["name"]](message, hint)
