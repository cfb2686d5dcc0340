"""Supervision of the component processes. If one exits, k3s exits and systemd restarts it.

As with the real k3s, the pods' containers keep running.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from . import log, paths
from .log import FatalError

_GRACE_SECONDS = 1.5
"""The time between SIGTERM and SIGKILL. etcd needs under a second; the API server would wait for its watchers."""

GO_RUNTIME = {"GOGC": "400", "GOMAXPROCS": "1"}
"""Saves a quarter of the components' processor time, for a third more memory. All of a lab shares a few cores."""

_POLL_SECONDS = 0.2
_WAIT_LOG_SECONDS = 10.0


class ComponentProcesses:
    """The running components. The kernel kills them if this process dies, because in k3s they are that process."""

    def __init__(self) -> None:
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._stopping = threading.Event()

    def start(self, name: str, arguments: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        """Start a component. Call from the main thread: a child is signaled when the forking thread exits."""
        self.start_program(name, [paths.program(name), *arguments], environment)

    def start_program(self, name: str, argv: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        """Start any program as a component. Call from the main thread."""
        log.info(f"Running {name}")
        self._running[name] = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", "--", *argv],
            env={**GO_RUNTIME, **os.environ, **(environment or {})},
            stdin=subprocess.DEVNULL,
            process_group=0,
        )

    def check(self) -> None:
        """Raise ``FatalError`` if a component has exited."""
        for name, child in self._running.items():
            status = child.poll()
            if status is not None and not self._stopping.is_set():
                raise FatalError(f"{name} exited: status {status}")

    def stop_all(self) -> None:
        """Stop all components. The first one (etcd, kine or containerd) stops last, as the others need it.

        The real k3s does not shut down gracefully either, so slow components are killed.
        """
        self._stopping.set()

        components = list(self._running.values())
        _stop_together(components[1:])
        _stop_together(components[:1])


def _stop_together(children: Sequence[subprocess.Popen[bytes]]) -> None:
    for child in children:
        if child.poll() is None:
            child.terminate()

    deadline = time.monotonic() + _GRACE_SECONDS
    for child in children:
        try:
            child.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()


def wait_for(description: str, ready: Callable[[], bool], children: ComponentProcesses, seconds: float = 600.0) -> None:
    """Poll until ``ready`` returns True.

    Raises:
        FatalError: a component exited, or ``seconds`` have passed.
    """
    deadline = time.monotonic() + seconds
    next_log_at = time.monotonic() + _WAIT_LOG_SECONDS

    while not ready():
        children.check()
        if time.monotonic() > deadline:
            raise FatalError(f"timed out waiting for {description}")

        if time.monotonic() > next_log_at:
            log.info(f"Waiting for {description}")
            next_log_at += _WAIT_LOG_SECONDS

        time.sleep(_POLL_SECONDS)


def notify_systemd(state: str) -> None:
    """Send a state to systemd if the unit has ``Type=notify`` (sd_notify(3))."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return

    if address.startswith("@"):
        address = "\0" + address.removeprefix("@")  # a socket in the abstract namespace

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.connect(address)
        channel.sendall(state.encode())


def interrupt_on_sigterm() -> None:
    """Turn SIGTERM into ``KeyboardInterrupt``, so that the components are stopped in order."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def run(argv: Sequence[str], stdin: str | None = None, seconds: float = 120.0) -> str:
    """Run a program and return its standard output.

    Raises:
        FatalError: the program failed or timed out.
    """
    try:
        result = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=seconds, check=False)
    except subprocess.TimeoutExpired as error:
        raise FatalError(f"{Path(argv[0]).name} timed out after {seconds:.0f} s") from error

    if result.returncode != 0:
        lines = (result.stderr or result.stdout).strip().splitlines()
        raise FatalError(f"{Path(argv[0]).name} failed: {' '.join(lines[-3:])}")

    return result.stdout
