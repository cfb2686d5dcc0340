"""A revert script on a node, and a systemd timer that runs it even if drkit dies.

A drill *arms* the revert, which installs both, before it injects a fault. Normally drkit then runs the script itself
with ``fire``, and the timer never expires.

Both live under ``/run``. A reboot removes them together with in-memory faults, such as nftables tables. Faults that
survive a reboot, such as a file on disk, are recorded in ``PERSISTENT_DIR`` and removed by ``revert_leftovers``.

The script is idempotent: it holds a lock and deletes itself last. An injection takes the same lock and first checks
that the script and its timer exist, so a fault can never be injected after its revert.

Each injection has a directory in ``RUNTIME_DIR``::

    revert      the script
    lock        held while the fault is injected or reverted
    injected    exists once the injection has started
    header      a secret that the script needs, if any: the HTTP header with the provider's token
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import FaultFailed
from drkit.common.process import Completed, DeadlineExceeded

RUNTIME_DIR: Final = "/run/drkit-drill"
"""Contains one root-only directory per revert."""
PERSISTENT_DIR: Final = "/var/lib/drkit-drill"
"""Contains one marker per file that survives a reboot. The marker holds the file's path."""
NAME_PREFIX: Final = "drkit-drill-"

_REQUIRED_PROGRAMS = ("flock", "systemd-run", "systemctl")
_SCRIPT_TIMEOUT_SECONDS = 30.0
_REVERT_TIMEOUT_SECONDS = 180.0

# Exit statuses of the scripts below.
_NOT_ARMED = 75
_NO_SCRIPT = 76

_REQUIREMENTS_SCRIPT = """
[ "$(id -u)" = 0 ] || echo "its user is not root"
[ -d /run/systemd/system ] || echo "systemd is not running"
for program; do command -v "$program" >/dev/null || echo "$program is not installed"; done
"""

_LOCK_SCRIPT = """
exec 9>>lock
flock 9
"""

_REVERT_TEMPLATE = """#!/bin/sh
# drkit drill: reverts a fault on this machine. Run by {unit}.timer or by drkit. Safe to run again.
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
cd {directory} 2>/dev/null || exit 0
{lock}
[ -e revert ] || exit 0
revert() {{
{body}
}}
revert || exit 1
if [ -e injected ]; then echo {message}; else echo "nothing had been done"; fi
rm -f revert
rm -rf {directory}
"""

_CANCEL_TIMER_SCRIPT = """
systemctl stop "$unit.timer" "$unit.service" 2>/dev/null
systemctl reset-failed "$unit.timer" "$unit.service" 2>/dev/null
"""

_SETUP_SCRIPT = f"""
directory=$1 unit=$2
umask 077
mkdir -p "$directory"
{_CANCEL_TIMER_SCRIPT}
exit 0
"""

# Precedes the script of an injection, which then runs in the revert's directory and holds its lock.
_REQUIRE_ARMED_SCRIPT = f"""
cd "$1" 2>/dev/null || exit {_NOT_ARMED}
unit=$2
shift 2
{_LOCK_SCRIPT}
[ -e revert ] && systemctl is-active --quiet "$unit.timer" || exit {_NOT_ARMED}
: >injected
"""

_FIRE_SCRIPT = f"""
directory=$1 unit=$2
message= status={_NO_SCRIPT}
if [ -e "$directory/revert" ]; then
    message=$(sh "$directory/revert") || exit 1
    status=0
fi
{_CANCEL_TIMER_SCRIPT}
echo "$message"
exit "$status"
"""

_IS_ARMED_SCRIPT = """
directory=$1 unit=$2
[ -e "$directory/revert" ] && systemctl is-active --quiet "$unit.timer"
"""

_DISARM_SCRIPT = f"""
directory=$1 unit=$2
{_CANCEL_TIMER_SCRIPT}
rm -rf "$directory"
"""


def unmet_requirements(node: Node, programs: Iterable[str] = ()) -> str:
    """Describe what a node is missing to run a revert timer and ``programs``; empty if nothing.

    Raises:
        NodeUnreachable: the node does not respond.
    """
    problems = script_output(node, _REQUIREMENTS_SCRIPT, *_REQUIRED_PROGRAMS, *programs).splitlines()
    return "; ".join(problems)


def run_script(
    node: Node, script: str, *arguments: str, stdin: bytes = b"", deadline: float = _SCRIPT_TIMEOUT_SECONDS
) -> Completed:
    """Run a shell script on a node, for at most ``deadline`` seconds. The caller has to check its exit status.

    Raises:
        NodeUnreachable: the node does not respond.
        FaultFailed: the script timed out.
    """
    try:
        return node.run(["sh", "-c", script, "sh", *arguments], stdin=stdin, deadline=deadline)
    except DeadlineExceeded as error:
        raise FaultFailed(str(error), f"check the state of {node.name}") from error


def script_output(node: Node, script: str, *arguments: str, deadline: float = _SCRIPT_TIMEOUT_SECONDS) -> str:
    """Run a shell script on a node, for at most ``deadline`` seconds, and return its stripped output.

    Raises:
        NodeUnreachable: the node does not respond.
        FaultFailed: the script failed or timed out.
    """
    return _checked_output(node, run_script(node, script, *arguments, deadline=deadline))


def _checked_output(node: Node, result: Completed) -> str:
    if result.status != 0:
        reason = process.tail(result.stderr) or f"status {result.status}"
        raise FaultFailed(f"{node.name}: {reason}")

    return result.stdout.decode(errors="replace").strip()


@dataclass(frozen=True)
class RevertTimer:
    """The revert script and timer of one injection. ``name`` must be unique on the node.

    Methods raise ``NodeUnreachable`` if the node does not respond, and ``FaultFailed`` if a command fails.
    """

    node: Node
    name: str

    @property
    def unit(self) -> str:
        return f"{NAME_PREFIX}{self.name}"

    @property
    def directory(self) -> str:
        return f"{RUNTIME_DIR}/{self.name}"

    def arm(self, body: str, message: str, seconds: float, header: str = "") -> str:
        """Install the script and start its timer, replacing an earlier one. Return the timer's location.

        Args:
            body: the body of a shell function that reverts the fault. It is retried if it fails, and must tolerate a
                fault that was never injected.
            message: printed after a successful revert.
            seconds: the delay until the timer fires.
            header: a secret, stored in the root-only file ``header`` next to the script.
        """
        run_script(self.node, _SETUP_SCRIPT, self.directory, self.unit)
        if header:
            self.node.write(f"{self.directory}/header", header.encode(), mode=0o600)

        script = _REVERT_TEMPLATE.format(
            unit=self.unit,
            directory=shlex.quote(self.directory),
            lock=_LOCK_SCRIPT,
            body=body,
            message=shlex.quote(message),
        )
        self.node.write(f"{self.directory}/revert", script.encode(), mode=0o700)

        self._start_timer(seconds)
        return f"{self.unit}.timer on {self.node.name}, in {seconds:.0f} s"

    def _start_timer(self, seconds: float) -> None:
        identity = ["--unit", self.unit, "--description", "drkit drill: revert", "--quiet"]
        # By default, systemd may fire a timer up to a minute late.
        schedule = ["--on-active", f"{seconds:.1f}s", "--timer-property=AccuracySec=100ms", "--collect"]
        retries = ["--property=Restart=on-failure", "--property=RestartSec=5s"]

        command = ["systemd-run", *identity, *schedule, *retries, "/bin/sh", f"{self.directory}/revert"]
        script_output(self.node, '"$@"', *command)

    def run_while_armed(
        self, script: str, *arguments: str, stdin: bytes = b"", deadline: float = _SCRIPT_TIMEOUT_SECONDS
    ) -> str:
        """Run a script only while the revert is armed, and return its output.

        Raises:
            FaultFailed: the script failed, or was not run because the revert is not armed.
        """
        result = run_script(
            self.node,
            _REQUIRE_ARMED_SCRIPT + script,
            self.directory,
            self.unit,
            *arguments,
            stdin=stdin,
            deadline=deadline,
        )
        if result.status == _NOT_ARMED:
            raise FaultFailed(f"{self.node.name}: the revert is not armed, nothing was done", "arm the fault first")

        return _checked_output(self.node, result)

    def is_armed(self) -> bool:
        """Return whether the script exists and its timer is active."""
        return run_script(self.node, _IS_ARMED_SCRIPT, self.directory, self.unit).status == 0

    def fire(self) -> str | None:
        """Revert now, cancel the timer, and describe what was done.

        Returns:
            None if there is no script: it was never installed, has already run, or was removed by a reboot.
        """
        result = run_script(self.node, _FIRE_SCRIPT, self.directory, self.unit, deadline=_REVERT_TIMEOUT_SECONDS)
        if result.status == _NO_SCRIPT:
            return None

        return _checked_output(self.node, result)

    def disarm(self) -> None:
        """Remove the script and the timer without reverting. A command that fails is ignored."""
        run_script(self.node, _DISARM_SCRIPT, self.directory, self.unit)
