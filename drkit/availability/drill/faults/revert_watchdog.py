"""Watchdogs, which revert provider faults if drkit dies, and the local notes of pending reverts.

A machine that is powered off cannot run its own revert timer, so a watchdog runs it elsewhere:

- ``RemoteWatchdog`` arms the timer on another machine. That works even if this machine loses its network.
- ``LocalWatchdog`` starts a detached process that survives a SIGKILL of drkit. That suits a cluster that runs on this
  machine anyway.

Before a drill powers a machine off or detaches it from the load balancer, it writes a note and *arms* the watchdog.
Normally drkit then reverts the fault itself, and ``finish_revert`` cancels the timer and removes the note.
"""

from __future__ import annotations

import fcntl
import os
import select
import subprocess
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import BinaryIO, Protocol

from drkit.availability.drill.faults import revert_timer
from drkit.availability.drill.faults.revert_timer import RevertTimer
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import DrkitError, FaultFailed, PreflightFailed
from drkit.common.state import state_dir
from drkit.common.state_files import StateFile
from drkit.common.values import Value
from drkit.common.waiting import poll
from drkit.target.providers.power_control import PowerControl, PowerControlSpec, ProviderRevert

_PROCESS_TIMEOUT_SECONDS = 60.0
_PROGRAM = "drkit.availability.drill.faults.watchdog_process"
_INHERITED_VARIABLES = ("DOCKER_HOST", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH", "XDG_STATE_HOME")

_REACHABILITY_SCRIPT = """
curl --silent --output /dev/null --max-time 15 "$1" || echo "it cannot reach $1, which the revert needs"
"""
"""The request is unauthenticated, so any HTTP status counts as success."""

_FIRED_DIR = "/run/drkit-reverted"
"""Contains one file per revert that the watchdog ran, until drkit has seen it."""

# The provider's script is wrapped in a function, so that its `return` does not skip the marker.
_REVERT_AND_MARK_TEMPLATE = """restore() {{
{script}
}}
restore && mkdir -p {directory} && : >{marker}"""
_REMOVE_MARKER_SCRIPT = 'rm -f "$1"; rmdir "${1%/*}" 2>/dev/null; exit 0'


def watchdog_obstacle(node: Node, address: str) -> str:
    """Return why a machine cannot run reverts that call the provider's API URL, or an empty string.

    Raises:
        NodeUnreachable: the machine does not respond.
    """
    if problem := revert_timer.unmet_requirements(node, ["curl", "grep"]):
        return problem

    # A node without a public address often has no outbound route either.
    return revert_timer.script_output(node, _REACHABILITY_SCRIPT, address)


class RevertNote(Value):
    """A local record of how to revert a provider fault. It contains no secrets.

    The note exists from arming until the revert, so that a later run can clean up after a crash.

    Attributes:
        name: the unique name of the injection.
        original: the state to restore.
        watchdog: the machine with the revert timer; empty if it is local or there is none.
        reverted: whether the fault is reverted and only the timer remains to be removed.
    """

    name: str
    cluster: str
    fault: str
    original: ProviderRevert
    watchdog: str = ""
    reverted: bool = False


class WatchdogJob(Value):
    """What the local watchdog process receives through a pipe. ``access`` includes the provider's token."""

    note: str
    seconds: float
    access: PowerControlSpec


class RevertWatchdog(Protocol):
    """Runs the revert of a provider fault after a delay. All methods are idempotent."""

    def avoiding(self, affected_nodes: Collection[str]) -> RevertWatchdog:
        """Return a watchdog that arms no revert on the affected nodes."""
        ...

    def choose_machine(self, target: str) -> str:
        """Return the machine that reverts faults of ``target``; empty if it is local or there is none."""
        ...

    def find_obstacle(self, note: RevertNote, power: PowerControl) -> str:
        """Return why the revert cannot be armed, or an empty string."""
        ...

    def arm(self, note: RevertNote, power: PowerControl, seconds: float) -> str:
        """Schedule the revert to run after ``seconds``, and return its location.

        Raises:
            PreflightFailed: the revert cannot be armed.
            DrkitError: the watchdog's machine failed.
        """
        ...

    def is_armed(self, note: RevertNote) -> bool:
        """Return whether the revert is still pending."""
        ...

    def has_reverted(self, note: RevertNote) -> bool:
        """Return whether the watchdog has run the revert. A remote one cannot show that by removing the note."""
        ...

    def disarm(self, note: RevertNote) -> None:
        """Cancel the revert."""
        ...


def finish_revert(note: RevertNote, watchdog: RevertWatchdog | None) -> str:
    """Disarm the watchdog and remove the note of a reverted fault. Return an empty string on success.

    If the watchdog is unreachable, keep the note and return a warning to append to the result. A later run then removes
    the timer, which could otherwise revert a deliberate change by the user.
    """
    if watchdog is not None:
        try:
            watchdog.disarm(note)
        except DrkitError as error:
            note_file(note.name).write(note.replace(reverted=True))
            return f"; the revert timer on {note.watchdog or 'this machine'} is still armed: {error.message}"

    note_file(note.name).remove()
    return ""


class RemoteWatchdog:
    """A systemd timer on another machine that calls the provider's API.

    Args:
        node: the preferred machine.
        fallbacks: tried in order if the drill affects the preferred machine.
    """

    def __init__(self, node: Node, fallbacks: Sequence[Node] = (), affected_nodes: Collection[str] = ()) -> None:
        self._nodes = (node, *fallbacks)
        self._affected_nodes = frozenset(affected_nodes)

    def avoiding(self, affected_nodes: Collection[str]) -> RemoteWatchdog:
        preferred, *fallbacks = self._nodes
        return RemoteWatchdog(preferred, fallbacks, affected_nodes)

    def choose_machine(self, target: str) -> str:
        for node in self._nodes:
            if node.name != target and node.name not in self._affected_nodes:
                return node.name

        return ""

    def _node(self, note: RevertNote) -> Node | None:
        return next((node for node in self._nodes if node.name == note.watchdog), None)

    def _timer(self, note: RevertNote) -> RevertTimer | None:
        node = self._node(note)
        return None if node is None else RevertTimer(node, note.name)

    def find_obstacle(self, note: RevertNote, power: PowerControl) -> str:
        node = self._node(note)
        if node is None:
            return f"the drill affects the watchdog {self._nodes[0].name} and all of its fallbacks"

        remote_revert = power.revert_script(note.original)
        if remote_revert is None:
            return f"{power.name} cannot be called from another machine: the watchdog has to be local"

        obstacle = watchdog_obstacle(node, remote_revert.address)
        return f"the watchdog {node.name}: {obstacle}" if obstacle else ""

    def arm(self, note: RevertNote, power: PowerControl, seconds: float) -> str:
        """Arm the timer. The token is kept in a root-only file in memory until the revert."""
        remote_revert = power.revert_script(note.original)
        timer = self._timer(note)
        if remote_revert is None or timer is None:
            raise PreflightFailed(self.find_obstacle(note, power))

        body = _REVERT_AND_MARK_TEMPLATE.format(
            script=remote_revert.script, directory=_FIRED_DIR, marker=_fired_marker(note)
        )
        return timer.arm(body, f"{note.original.machine} was restored", seconds, header=remote_revert.header)

    def is_armed(self, note: RevertNote) -> bool:
        timer = self._timer(note)
        return timer is not None and timer.is_armed()

    def has_reverted(self, note: RevertNote) -> bool:
        node = self._node(note)
        if node is None:
            return False

        result = revert_timer.run_script(node, '[ -e "$1" ]', _fired_marker(note))
        return result.status == 0

    def disarm(self, note: RevertNote) -> None:
        timer = self._timer(note)
        if timer is None:
            return

        timer.disarm()
        revert_timer.run_script(timer.node, _REMOVE_MARKER_SCRIPT, _fired_marker(note))


def _fired_marker(note: RevertNote) -> str:
    return f"{_FIRED_DIR}/{note.name}"


class LocalWatchdog:
    """A detached local process that holds a lock on the note while it waits."""

    def avoiding(self, affected_nodes: Collection[str]) -> LocalWatchdog:  # noqa: ARG002 - drills never affect this machine
        return self

    def choose_machine(self, target: str) -> str:  # noqa: ARG002 - always local
        return ""

    def find_obstacle(self, note: RevertNote, power: PowerControl) -> str:  # noqa: ARG002 - supports every revert
        return ""

    def arm(self, note: RevertNote, power: PowerControl, seconds: float) -> str:
        """Start the process, passing its job and the token through a pipe."""
        # Ending an earlier process removes the note, so it is written again.
        self.disarm(note)
        note_file(note.name).write(note)

        pid = _start_process(WatchdogJob(note=note.name, seconds=seconds, access=power.spec()))
        return f"process {pid} on this machine, in {seconds:.0f} s, for {note.name}"

    def has_reverted(self, note: RevertNote) -> bool:  # noqa: ARG002 - the process removes the note itself
        return False

    def is_armed(self, note: RevertNote) -> bool:
        try:
            with note_file(note.name).path.open("rb") as file:
                return not _try_lock(file)
        except FileNotFoundError:
            return False

    def disarm(self, note: RevertNote) -> None:
        """Remove the note and wait for the process to notice and exit."""
        if not self.is_armed(note):
            return

        # The lock belongs to the open file, so it outlasts the unlink.
        with note_file(note.name).path.open("rb") as file, process.cleaning_up():
            note_file(note.name).remove()
            if not poll(lambda: _try_lock(file), seconds=_PROCESS_TIMEOUT_SECONDS, interval=0.05):
                raise FaultFailed(f"the local watchdog process for {note.name} did not exit")


def _start_process(job: WatchdogJob) -> str:
    """Start the local watchdog process, and return its PID once it has locked the note."""
    inherited = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ}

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
        child.stdin.write(job.model_dump_json().encode())
        child.stdin.close()

        readable, _, _ = select.select([child.stdout], [], [], _PROCESS_TIMEOUT_SECONDS)
        pid_line: bytes = child.stdout.readline() if readable else b""
    finally:
        process.stop(child)

    pid = pid_line.decode().strip()
    if not pid:
        raise FaultFailed("the local watchdog process did not start")
    return pid


def _try_lock(file: BinaryIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def note_file(name: str) -> StateFile[RevertNote | None]:
    """Return the file for the note of an injection."""
    return StateFile(_notes_dir() / f"{name}.json", RevertNote, default=None)


def list_notes(cluster: str) -> list[RevertNote]:
    """Return the notes of a cluster, oldest run first."""
    notes = (note_file(path.stem).read() for path in sorted(_notes_dir().glob("*.json")))
    return [note for note in notes if note is not None and note.cluster == cluster]


def _notes_dir() -> Path:
    return state_dir() / "drills" / "reverts"
