"""Faults that kill or restart a program on a node.

- ``kill-process``: send a signal to etcd, k3s, containerd or a pod's PostgreSQL. The process is identified by its
  systemd unit or pod cgroup, never by name alone. Its supervisor restarts it.
- ``restart-service``: restart a systemd service.

A drill calls ``find_obstacle``, installs ``revert_script`` with a timer on the node, calls ``inject``, and polls
``confirm``. An empty string means no obstacle, or no effect yet. ``run_while_armed`` fails unless that timer is
running.
"""

from __future__ import annotations

import shlex
from typing import ClassVar, NamedTuple

from drkit.availability.drill.faults.base import FaultContext, NodeFault
from drkit.availability.drill.resolved_scenario import Injection
from drkit.availability.drill.scenario_model import KillProcessOptions, RestartServiceOptions
from drkit.cluster.nodes.k3s_settings import read_k3s_settings
from drkit.common.errors import FaultFailed

_STOP = "STOP"

# The states of a process in /proc/PID/stat, and the word that _PROCESS_STATE_SCRIPT prints if it is gone.
_STOPPED_STATES = frozenset({"T", "t"})
_EXITED_STATES = frozenset({"Z", "exited"})

_SHELL_FUNCTIONS = """
# Field 22 in proc_pid_stat(5). The first two fields are cut off, since the name may contain spaces.
start_time() { sed 's/.*) //' "/proc/$1/stat" 2>/dev/null | cut -d' ' -f20; }

k3s_unit() {
    for service in k3s.service k3s-agent.service; do
        if systemctl is-active --quiet "$service"; then echo "$service"; return; fi
    done
}

main_pid() { [ -z "$1" ] || systemctl show --property=MainPID --value "$1"; }

command_name() { tr '\\0' '\\n' <"/proc/$1/cmdline" 2>/dev/null | head -n 1 | sed 's:.*/::'; }

unit_pids() {
    [ "$1" ] || return
    group=$(systemctl show --property=ControlGroup --value "$1")
    [ "$group" ] || return
    for root in /sys/fs/cgroup/systemd /sys/fs/cgroup/unified /sys/fs/cgroup; do
        if [ -d "$root$group" ]; then find "$root$group" -name cgroup.procs -exec cat '{}' +; return; fi
    done
}

# The main process of each PostgreSQL server in a pod.
postmasters() {
    for entry in /proc/[0-9]*; do
        pid=${entry#/proc/}
        [ "$(command_name "$pid")" = postgres ] || continue
        grep -q kubepods "$entry/cgroup" || continue
        parent=$(sed 's/.*) //' "$entry/stat" | cut -d' ' -f2)
        case $(command_name "$parent") in postgres*) continue ;; esac
        echo "$pid"
    done
}

find_pids() {
    case $1 in
        postgres) postmasters ;;
        k3s) main_pid "$(k3s_unit)" ;;
        *)
            for pid in $(unit_pids "$(k3s_unit)"); do
                [ "$(command_name "$pid")" != "$1" ] || echo "$pid"
            done
            ;;
    esac
}

# Prints "PID START_TIME" for each process of program $1. Embedded etcd runs inside the k3s process.
find_or_embedded() {
    found=$(find_pids "$1" | sort -un)
    if [ -z "$found" ] && [ "$1" = etcd ] && [ -d "$2/etcd/member" ]; then found=$(main_pid k3s); fi
    case $1 in containerd | etcd) [ "$found" ] || found=$(main_pid "$1") ;; esac
    for pid in $found; do [ "$pid" = 0 ] || echo "$pid $(start_time "$pid")"; done
}
"""

_FIND_SCRIPT = 'find_or_embedded "$@"'

# Runs in the same directory as the revert script, and leaves the file "process" there for it.
_SIGNAL_SCRIPT = """
signal=$1 pid=$2 since=$3
[ "$(start_time "$pid")" = "$since" ] || { echo "process $pid has already exited" >&2; exit 1; }
echo "$pid $since $signal" >process
kill -s "$signal" "$pid"
"""

# Resumes the process if it was stopped, and starts the services that systemd has not restarted itself.
_RESUME_SCRIPT = (
    _SHELL_FUNCTIONS
    + """
if [ -e process ]; then
    read -r pid since signal <process
    if [ "$signal" = STOP ] && [ "$(start_time "$pid")" = "$since" ]; then kill -s CONT "$pid" || return 1; fi
fi
for service in k3s.service k3s-agent.service etcd.service; do
    if systemctl is-enabled --quiet "$service" 2>/dev/null && ! systemctl is-active --quiet "$service"; then
        systemctl start --no-block "$service" || return 1
    fi
done
"""
)

_PROCESS_STATE_SCRIPT = """
if [ "$(start_time "$1")" != "$2" ]; then echo exited; else sed 's/.*) //' "/proc/$1/stat" | cut -c1; fi
"""

_RESOLVE_UNIT_SCRIPT = """
if [ "$1" = k3s ] && systemctl is-active --quiet k3s-agent; then echo k3s-agent; else echo "$1"; fi
"""

# systemd gives a unit a new invocation id each time that it starts.
INVOCATION_ID_SCRIPT = 'systemctl show --property=InvocationID --value "$1"'
_IS_ACTIVE_SCRIPT = 'systemctl is-active --quiet "$1" && echo yes; exit 0'

_START_UNIT_SCRIPT = """
systemctl is-active --quiet {unit} || systemctl start --no-block {unit}
"""


class _Process(NamedTuple):
    """A process on a node. The start time tells it apart from a later process with the same PID."""

    pid: str
    start_time: str


class KillProcess(NodeFault):
    """Signals one process.

    Options: ``process`` (``etcd``, ``k3s``, ``containerd``, ``postgres``), ``signal`` (``KILL``, ``TERM``, ``STOP``).
    """

    required_programs: ClassVar[tuple[str, ...]] = ("sed", "tr", "find", "grep")
    reverted_message: ClassVar[str] = "the process was resumed or restarted"

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        options = KillProcessOptions.model_validate(self.options)
        self._program = options.process
        self._signal = options.signal
        self._victim: _Process | None = None

    def find_obstacle(self) -> str:
        processes = self._find_processes()
        if not processes:
            return f"it runs no {self._program}"

        if len(processes) > 1:
            pids = ", ".join(candidate.pid for candidate in processes)
            return f"it runs several {self._program} processes: {pids}"

        return ""

    def revert_script(self) -> str:
        return _RESUME_SCRIPT

    def inject(self) -> str:
        processes = self._find_processes()
        if len(processes) != 1:
            raise FaultFailed(f"expected one {self._program} process on {self.target}, found {len(processes)}")

        # Record the process first, so that it is known even if the next call is interrupted.
        self._victim = processes[0]
        self.timer.run_while_armed(_SHELL_FUNCTIONS + _SIGNAL_SCRIPT, self._signal, *self._victim)
        return f"sent SIG{self._signal} to process {self._victim.pid}"

    def confirm(self) -> str:
        if self._victim is None:
            return ""

        state = self.query(_SHELL_FUNCTIONS + _PROCESS_STATE_SCRIPT, *self._victim)
        description = f"{self._program} (process {self._victim.pid})"

        if self._signal == _STOP:
            return f"{description} is stopped" if state in _STOPPED_STATES else ""
        return f"{description} has exited" if state in _EXITED_STATES else ""

    def _find_processes(self) -> list[_Process]:
        """Return the PID and start time of every matching process."""
        # The data directory shows whether this k3s has an embedded etcd.
        directory = read_k3s_settings(self.node).database_directory if self._program == "etcd" else ""

        output = self.query(_SHELL_FUNCTIONS + _FIND_SCRIPT, self._program, directory)
        return [_Process(*line.split()) for line in output.splitlines()]


class RestartService(NodeFault):
    """Restarts a service.

    Options: ``unit``, without ``.service``. On an agent, ``k3s`` stands for ``k3s-agent``.
    """

    reverted_message: ClassVar[str] = "the service is started"

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        options = RestartServiceOptions.model_validate(self.options)
        self._requested_unit = options.unit.removesuffix(".service")
        self._unit = ""
        self._previous_invocation: str | None = None
        """The invocation id from before the restart; None until ``inject``."""

    def find_obstacle(self) -> str:
        unit = self._resolve_unit()
        return "" if self.query(_IS_ACTIVE_SCRIPT, unit) == "yes" else f"its service {unit} is not running"

    def revert_script(self) -> str:
        return _START_UNIT_SCRIPT.format(unit=shlex.quote(self._resolve_unit()))

    def inject(self) -> str:
        unit = self._resolve_unit()
        if self._previous_invocation is None:
            self._previous_invocation = self.query(INVOCATION_ID_SCRIPT, unit)

        # Do not wait: the drill measures what happens during the restart.
        self.timer.run_while_armed('systemctl restart --no-block "$1"', unit)
        return f"systemd is restarting {unit}"

    def confirm(self) -> str:
        if self._previous_invocation is None:
            return ""

        unit = self._resolve_unit()
        has_restarted = self.query(INVOCATION_ID_SCRIPT, unit) != self._previous_invocation
        return f"{unit} was restarted" if has_restarted else ""

    def _resolve_unit(self) -> str:
        # Cached, because neither unit is active during the restart.
        if not self._unit:
            self._unit = self.query(_RESOLVE_UNIT_SCRIPT, self._requested_unit)
        return self._unit
