"""Watchdogs, which revert provider faults if drkit dies, and the local notes of pending reverts.

A server that is powered off cannot run its own revert timer. ``HostWatchdog`` arms the timer on another host, which
works even if this machine loses its network. ``LocalWatchdog`` starts a detached process that survives a SIGKILL of
drkit. That suits the lab, which runs on this machine anyway.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import subprocess
import sys
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

from drkit import process
from drkit.drill.faults import armed, notes
from drkit.drill.faults.armed import Armed
from drkit.errors import DrkitError, FaultFailed, PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from drkit.cluster.node import Node
    from drkit.drill.faults.notes import Note
    from drkit.providers.power import Power

_BEGIN_SECONDS = 60.0
_PASSED_ON = ("DOCKER_HOST", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH", "XDG_STATE_HOME")
_REACH = """
curl --silent --output /dev/null --max-time 15 "$1" || echo "it cannot reach $1, which the revert needs"
"""
"""The request is unauthenticated, so any HTTP status counts as success."""
_PROGRAM = "drkit.drill.faults.waiting"
_FIRED = "/run/drkit-undone"
"""Contains one file per revert that the watchdog ran, until drkit has seen it."""


def lacking(node: Node, address: str) -> str:
    """Return why a host cannot run reverts that call the provider's API URL, or an empty string.

    Raises:
        NodeUnreachable: the host does not respond.
    """
    # A node without a public address often has no outbound route either.
    return armed.missing(node, ["curl", "grep"]) or armed.ask(node, _REACH, address)


class Watchdog(Protocol):
    """Runs the revert of a provider fault after a delay. All methods are idempotent."""

    def sparing(self, hit: Collection[str]) -> Watchdog:
        """Return a watchdog that arms no revert on the affected nodes."""
        ...

    def host(self, server: str) -> str:
        """Return the host that reverts faults of a server; empty if it is local or there is none."""
        ...

    def lacks(self, note: Note, power: Power) -> str:
        """Return why the revert cannot be armed, or an empty string."""
        ...

    def arm(self, note: Note, power: Power, seconds: float) -> str:
        """Schedule the revert to run after ``seconds``, and return its location.

        Raises:
            PreflightFailed: the revert cannot be armed.
            DrkitError: the watchdog's host failed.
        """
        ...

    def waits(self, note: Note) -> bool:
        """Return whether the revert is still pending."""
        ...

    def has_undone(self, note: Note) -> bool:
        """Return whether the revert ran without the note being removed."""
        ...

    def disarm(self, note: Note) -> None:
        """Cancel the revert."""
        ...


def settle(note: Note, watchdog: Watchdog | None) -> str:
    """Disarm the watchdog and remove the note of a reverted fault.

    If the watchdog is unreachable, keep the note and return a warning to append to the result. A later run then removes
    the timer, which could otherwise revert a deliberate change by the operator.
    """
    if watchdog is not None:
        try:
            watchdog.disarm(note)
        except DrkitError as error:
            notes.write(replace(note, undone=True))
            return f"; the revert timer on {note.watchdog or 'this machine'} is still armed: {error.message}"
    notes.remove(note.name)
    return ""


class HostWatchdog:
    """A systemd timer on another host that calls the provider's API.

    Args:
        node: the preferred host.
        fallbacks: tried in order if the drill affects the preferred host.
    """

    def __init__(self, node: Node, others: Sequence[Node] = (), hit: Collection[str] = ()) -> None:
        self._nodes, self._hit = (node, *others), frozenset(hit)

    def sparing(self, hit: Collection[str]) -> HostWatchdog:
        first, *others = self._nodes
        return HostWatchdog(first, others, hit)

    def host(self, server: str) -> str:
        return next((node.name for node in self._nodes if node.name != server and node.name not in self._hit), "")

    def _node(self, note: Note) -> Node | None:
        return next((node for node in self._nodes if node.name == note.watchdog), None)

    def _armed(self, note: Note) -> Armed | None:
        node = self._node(note)
        return None if node is None else Armed(node, note.name)

    def lacks(self, note: Note, power: Power) -> str:
        node = self._node(note)
        if node is None:
            return f"the drill affects the watchdog {self._nodes[0].name} and all of its fallbacks"
        remote_revert = power.remotely(note.recall)
        if remote_revert is None:
            return f"{power.name} cannot be called from another host: the watchdog has to be local"
        obstacle = lacking(node, remote_revert.address)
        return f"the watchdog {node.name}: {obstacle}" if obstacle else ""

    def arm(self, note: Note, power: Power, seconds: float) -> str:
        """Arm the timer. The token is kept in a root-only file in memory until the revert."""
        remote_revert, timer = power.remotely(note.recall), self._armed(note)
        if remote_revert is None or timer is None:
            raise PreflightFailed(self.lacks(note, power))
        # Wrap the script in a function, so that its `return` does not skip the marker.
        body = f"restore() {{\n{remote_revert.script}\n}}\nrestore && mkdir -p {_FIRED} && : >{_FIRED}/{note.name}"
        return timer.place(body, f"{note.recall.server} was restored", seconds, remote_revert.header)

    def waits(self, note: Note) -> bool:
        timer = self._armed(note)
        return timer is not None and timer.waits()

    def has_undone(self, note: Note) -> bool:
        node = self._node(note)
        return node is not None and armed.run(node, '[ -e "$1" ]', f"{_FIRED}/{note.name}").status == 0

    def disarm(self, note: Note) -> None:
        timer = self._armed(note)
        if timer is not None:
            timer.drop()
            armed.run(timer.node, 'rm -f "$1"; rmdir "${1%/*}" 2>/dev/null; exit 0', f"{_FIRED}/{note.name}")


class LocalWatchdog:
    """A detached local process that holds a lock on the note while it waits."""

    def sparing(self, hit: Collection[str]) -> LocalWatchdog:  # noqa: ARG002 - drills never affect this machine
        return self

    def host(self, server: str) -> str:  # noqa: ARG002 - always local
        return ""

    def lacks(self, note: Note, power: Power) -> str:  # noqa: ARG002 - supports every revert
        return ""

    def arm(self, note: Note, power: Power, seconds: float) -> str:
        """Start the process, passing its job and the token through a pipe."""
        self.disarm(note)
        path = notes.write(note)
        access = power.way()
        job = {"note": note.name, "seconds": seconds, "provider": access.provider, "arguments": dict(access.arguments)}
        inherited = {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
        # The kernel kills drkit's direct children when drkit dies. With --fork, that is only setsid.
        child = process.spawn(
            ["setsid", "--fork", sys.executable, "-P", "-m", _PROGRAM],
            env={**process.clean_environment(), **inherited},
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        assert child.stdin is not None  # noqa: S101 - requested above
        assert child.stdout is not None  # noqa: S101 - spawn's default is a pipe
        try:
            child.stdin.write(json.dumps(job).encode())
            child.stdin.close()
            ready, _, _ = select.select([child.stdout], [], [], _BEGIN_SECONDS)
            pid_line = child.stdout.readline() if ready else b""
        finally:
            process.stop(child)
        if not pid_line.strip():
            raise FaultFailed("the local watchdog process did not start")
        return f"process {pid_line.decode().strip()} on this machine, in {seconds:.0f} s, for {path.stem}"

    def has_undone(self, note: Note) -> bool:  # noqa: ARG002 - the process removes the note itself
        return False

    def waits(self, note: Note) -> bool:
        try:
            with notes.path_of(note.name).open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except FileNotFoundError:
            return False
        except BlockingIOError:
            return True
        return False

    def disarm(self, note: Note) -> None:
        """Remove the note and wait for the process to notice and exit."""
        if not self.waits(note):
            return
        # The lock belongs to the open file, so it outlasts the unlink.
        with notes.path_of(note.name).open("rb") as file:
            notes.remove(note.name)
            deadline = time.monotonic() + _BEGIN_SECONDS
            while time.monotonic() < deadline:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    time.sleep(0.05)
                else:
                    return
        raise FaultFailed(f"the local watchdog process for {note.name} did not exit")
