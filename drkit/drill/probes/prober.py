"""The parent's side of the prober: the child process, its tunnels and the control probe's server.

The prober never outlives its parent.
"""

from __future__ import annotations

import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Self

from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import DrkitError, NodeUnreachable, ProberFailed, SourceFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.values import Value
from drkit.common.waiting import poll
from drkit.drill import record
from drkit.drill.probes.open_loop import ProberNotice, Timetable, unrecorded_writes
from drkit.drill.probes.prober_config import ConfiguredProbe, ProberConfig, TunnelUpdate

_START_TIMEOUT_SECONDS = 30.0
_TUNNEL_RETRY_SECONDS = 1.0
_STOP_GRACE_SECONDS = 10.0
"""Time allowed on top of the longest probe timeout to finish and flush the record."""

Address = tuple[str, int]

_ECHO_BLOCK_BYTES = 4096


class TunnelPool:
    """Named SSH tunnels to targets that only the nodes can reach. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._tunnels: dict[str, _Tunnel] = {}

    def open(self, name: str, nodes: Sequence[Node], host: str, port: int) -> None:
        """Open a tunnel to ``host:port`` through the first of ``nodes`` that works.

        Raises:
            NodeUnreachable: no node can forward the port.
        """
        tunnel = _Tunnel(nodes, host, port)
        tunnel.open()
        with self._lock:
            self._tunnels[name] = tunnel

    @property
    def addresses(self) -> dict[str, Address | None]:
        """The current local address of each tunnel."""
        with self._lock:
            return {name: tunnel.local_address for name, tunnel in self._tunnels.items()}

    def reopen(self, name: str) -> Address:
        """Reopen a broken tunnel and return its local address. Raises ``NodeUnreachable``."""
        with self._lock:
            tunnel = self._tunnels.get(name)
            if tunnel is None:
                raise NodeUnreachable(f"the tunnel {name} was closed")
            tunnel.close()
            return tunnel.open()

    def close(self) -> None:
        with self._lock:
            for tunnel in self._tunnels.values():
                tunnel.close()
            self._tunnels.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class ProberProcess:
    """A running prober process from ``start_prober``. Use it as a context manager or call ``stop``."""

    def __init__(
        self, config: ProberConfig, child: subprocess.Popen[bytes], tunnels: TunnelPool, cleanup: ExitStack
    ) -> None:
        self._config = config
        self._child = child
        self._tunnels = tunnels
        self._cleanup = cleanup
        assert child.stdin is not None  # noqa: S101 - all three are pipes
        assert child.stdout is not None  # noqa: S101
        assert child.stderr is not None  # noqa: S101
        self._stdin = child.stdin
        self._stdout = child.stdout
        self._stderr_tail = process.TailReader(child.stderr)
        self._timetables: list[Timetable] = []
        self._started_at: float | None = None
        self._exited_at: float | None = None
        self._ended = threading.Event()
        self._stopped = False
        self._stdin_lock = threading.Lock()
        self._listener = threading.Thread(target=self._listen, name="prober", daemon=True)

    @property
    def pid(self) -> int:
        return self._child.pid

    def configure(self) -> None:
        """Start listening to the process and send it the configuration."""
        self._listener.start()
        self._send(self._config)

    def wait_until_started(self, seconds: float = _START_TIMEOUT_SECONDS) -> float:
        """Wait until every series has sent a request, and return that time on the record's clock.

        Raises:
            ProberFailed: the process died or did not start in time.
            KeyboardInterrupt: a signal was received.
        """

        def start_time() -> float | None:
            if self._started_at is None:
                self.check_alive()
                process.check_interrupt()
            return self._started_at

        started = poll(start_time, seconds=seconds, interval=0.01)
        if started is None:
            raise ProberFailed(f"the prober did not start within {seconds:.0f} s", "is this machine overloaded?")
        return started

    def check_alive(self) -> None:
        """Raise ``ProberFailed`` if the process has exited unexpectedly."""
        if self._child.poll() is not None and not self._stopped:
            raise self._exit_error()

    def stop(self) -> None:
        """Stop the prober and wait until the requests in flight are recorded.

        If the process died, the writes that it may have attempted are recorded as unknown.

        Raises:
            ProberFailed: the process did not exit cleanly.
        """
        if self._stopped:
            return
        self._stopped = True
        timeouts = [spec.probe.timeout for spec in self._config.specs]
        try:
            with self._stdin_lock:
                self._stdin.close()
            self._child.wait(max(timeouts, default=0.0) + _STOP_GRACE_SECONDS)
        except (subprocess.TimeoutExpired, BrokenPipeError):
            pass
        finally:
            self._terminate()
        if self._child.returncode != 0:
            self._record_unknown_writes()
            raise self._exit_error()

    def _terminate(self) -> None:
        self._child.poll()
        self._ended.set()
        process.stop(self._child, grace_period=0.0)
        self._listener.join(_STOP_GRACE_SECONDS)
        self._cleanup.close()

    def _record_unknown_writes(self) -> None:
        if all(timetable.row is None for timetable in self._timetables):
            return
        recorder = record.Recorder(self._config.record, self._config.start)
        exited_at = recorder.at() if self._exited_at is None else round(self._exited_at, 6)
        recorder.write(*unrecorded_writes(record.read_record(recorder.path), self._timetables, exited_at))

    def _exit_error(self) -> ProberFailed:
        status = self._child.returncode
        reason = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
        return ProberFailed(
            "\n".join(["the prober " + reason, process.tail(self._stderr_tail.text())]).strip(),
            "the results up to that point are in the record; run the drill again",
        )

    def _send(self, message: Value) -> None:
        with self._stdin_lock, suppress(BrokenPipeError, ValueError):  # check_alive and stop report a dead process
            self._stdin.write(message.model_dump_json().encode() + b"\n")
            self._stdin.flush()

    def _listen(self) -> None:
        for line in self._stdout:
            if not line.endswith(b"\n"):
                break  # killed in the middle of a line
            notice = ProberNotice.model_validate_json(line)
            self._timetables += notice.series
            if notice.started is not None:
                self._started_at = notice.started
            if notice.broken_tunnel:
                threading.Thread(
                    target=self._reopen_tunnel, args=(notice.broken_tunnel,), name="tunnel", daemon=True
                ).start()
        self._exited_at = time.monotonic() - self._config.start

    def _reopen_tunnel(self, tunnel: str) -> None:
        while not self._ended.is_set():
            try:
                address = self._tunnels.reopen(tunnel)
            except (DrkitError, DeadlineExceeded):
                self._ended.wait(_TUNNEL_RETRY_SECONDS)
            else:
                self._send(TunnelUpdate(tunnel=tunnel, address=address))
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


def start_prober(
    path: Path, record_start: float, specs: Sequence[ConfiguredProbe], tunnels: TunnelPool | None = None
) -> ProberProcess:
    """Start the prober and wait until every series has sent a request.

    Args:
        path: the record to append to.
        record_start: the monotonic time at the start of the record.
        tunnels: the tunnels that ``specs`` refer to. The caller closes them after the prober has stopped.

    Raises:
        ProberFailed: the prober could not start.
    """
    pool = TunnelPool() if tunnels is None else tunnels
    with ExitStack() as stack:
        echo = stack.enter_context(EchoServer())
        config = ProberConfig(
            record=path.absolute(), start=record_start, specs=tuple(specs), tunnels=pool.addresses, control=echo.address
        )
        child = process.spawn(
            # -P prevents imports from the current directory.
            [sys.executable, "-P", "-m", "drkit.drill.probes"],
            env=process.clean_environment(),
            stdin=subprocess.PIPE,
        )
        stack.callback(process.stop, child)
        prober = ProberProcess(config, child, pool, stack.pop_all())
    try:
        prober.configure()
        prober.wait_until_started()
    except BaseException:
        with prober:
            raise
    return prober


class _Tunnel:
    def __init__(self, nodes: Sequence[Node], host: str, port: int) -> None:
        self.nodes = nodes
        self.host = host
        self.port = port
        self.cleanup = ExitStack()
        self.local_address: Address | None = None

    def open(self) -> Address:
        """Open the tunnel through the first node that accepts the connection."""
        errors: list[str] = []
        for node in self.nodes:
            with ExitStack() as stack:
                try:
                    self.local_address = stack.enter_context(node.forward(self.host, self.port))
                except (SourceFailed, DeadlineExceeded) as error:
                    errors.append(str(error))
                    continue
                self.cleanup = stack.pop_all()
                return self.local_address
        raise NodeUnreachable(
            "\n".join([f"cannot open a tunnel to {self.host}:{self.port}:", *errors]),
            "check cluster.servers and cluster.ssh with drkit check",
        )

    def close(self) -> None:
        self.local_address = None
        with suppress(SourceFailed, DeadlineExceeded):  # usually broken already
            self.cleanup.close()


class _EchoHandler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while block := self.request.recv(_ECHO_BLOCK_BYTES):
            self.request.sendall(block)


class _QuietTcpServer(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 128

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore abandoned requests. The prober records them itself."""


class EchoServer:
    """A context manager that runs the loopback echo server for the control probe."""

    def __init__(self) -> None:
        self._server = _QuietTcpServer(("127.0.0.1", 0), _EchoHandler)
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.1}, name="control", daemon=True
        )

    @property
    def address(self) -> tuple[str, int]:
        host, port = self._server.server_address[:2]
        return str(host), port

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()
