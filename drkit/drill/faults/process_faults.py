"""Faults that kill, restart or upgrade a program on a node.

- ``kill-process``: send a signal to etcd, k3s, containerd or a pod's PostgreSQL. The process is identified by its
  systemd unit or pod cgroup, never by name alone. Its supervisor restarts it.
- ``restart-service``: restart a systemd service.
- ``upgrade-k3s``: replace the k3s binary and restart it, as the k3s installer does. The old binary stays next to the
  new one for the revert. A reboot removes the revert timer, so its path is also recorded in ``PERSISTENT_DIR``.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, ClassVar

from drkit.common.errors import FaultFailed
from drkit.drill.faults.fault import NodeFault

if TYPE_CHECKING:
    from drkit.drill.faults.fault import FaultContext
    from drkit.drill.resolved_scenario import Injection


_STOP = "STOP"
# The start time guards against PID reuse (proc_pid_stat(5), field 22).
_SHELL_FUNCTIONS = """
start_time() { sed 's/.*) //' "/proc/$1/stat" 2>/dev/null | cut -d' ' -f20; }
unit() {
    for service in k3s.service k3s-agent.service; do
        if systemctl is-active --quiet "$service"; then echo "$service"; return; fi
    done
}
main() { [ -z "$1" ] || systemctl show --property=MainPID --value "$1"; }
command_name() { tr '\\0' '\\n' <"/proc/$1/cmdline" 2>/dev/null | head -n 1 | sed 's:.*/::'; }
unit_pids() {
    [ "$1" ] || return
    group=$(systemctl show --property=ControlGroup --value "$1")
    [ "$group" ] || return
    for root in /sys/fs/cgroup/systemd /sys/fs/cgroup/unified /sys/fs/cgroup; do
        if [ -d "$root$group" ]; then find "$root$group" -name cgroup.procs -exec cat '{}' +; return; fi
    done
}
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
        k3s) main "$(unit)" ;;
        *)
            for pid in $(unit_pids "$(unit)"); do
                [ "$(command_name "$pid")" != "$1" ] || echo "$pid"
            done
            ;;
    esac
}
# Embedded etcd runs inside the k3s process.
find_or_embedded() {
    etcd=/var/lib/rancher/k3s/server/db/etcd
    found=$(find_pids "$1" | sort -un)
    if [ -z "$found" ] && [ "$1" = etcd ] && [ -d "$etcd/member" ]; then found=$(main k3s); fi
    if [ -z "$found" ] && [ "$1" = containerd ]; then found=$(main containerd); fi
    for pid in $found; do [ "$pid" = 0 ] || echo "$pid $(start_time "$pid")"; done
}
"""
_FIND_SCRIPT = 'find_or_embedded "$1"'
_SIGNAL_SCRIPT = """
[ "$(start_time "$2")" = "$3" ] || { echo "process $2 has already exited" >&2; exit 1; }
echo "$2 $3 $1" >process
kill -s "$1" "$2"
"""
_REVERT_SCRIPT = (
    _SHELL_FUNCTIONS
    + """
if [ -e process ]; then
    read -r pid since signal <process
    if [ "$signal" = STOP ] && [ "$(start_time "$pid")" = "$since" ]; then kill -s CONT "$pid" || return 1; fi
fi
for service in k3s.service k3s-agent.service; do
    if systemctl is-enabled --quiet "$service" 2>/dev/null && ! systemctl is-active --quiet "$service"; then
        systemctl start --no-block "$service" || return 1
    fi
done
"""
)
_CONFIRM_SCRIPT = """
if [ "$(start_time "$1")" != "$2" ]; then echo exited; else sed 's/.*) //' "/proc/$1/stat" | cut -c1; fi
"""
K3S = "k3s"
_RESOLVE = """
if [ "$1" = k3s ] && systemctl is-active --quiet k3s-agent; then echo k3s-agent; else echo "$1"; fi
"""
_INVOCATION_ID = 'systemctl show --property=InvocationID --value "$1"'
_IS_ACTIVE = 'systemctl is-active --quiet "$1" && echo yes; exit 0'
_START_UNIT_SCRIPT = """
systemctl is-active --quiet {unit} || systemctl start --no-block {unit}
"""


class KillProcess(NodeFault):
    """Signals one process.

    Options: ``process`` (``etcd``, ``k3s``, ``containerd``, ``postgres``), ``signal`` (``KILL``, ``TERM``, ``STOP``).
    """

    required_programs: ClassVar[tuple[str, ...]] = ("sed", "tr", "find", "grep")
    reverted_message: ClassVar[str] = "the process was resumed or restarted"

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._process = str(self.options["process"])
        self._signal = str(self.options.get("signal", "KILL"))
        self._victim: tuple[str, str] | None = None

    def find_obstacle(self) -> str:
        processes = self._find_processes()
        if not processes:
            return f"it runs no {self._process}"
        pids = ", ".join(pid for pid, _ in processes)
        return f"it runs several {self._process} processes: {pids}" if len(processes) > 1 else ""

    def revert_script(self) -> str:
        return _REVERT_SCRIPT

    def inject(self) -> str:
        processes = self._find_processes()
        if len(processes) != 1:
            raise FaultFailed(f"expected one {self._process} process on {self.target}, found {len(processes)}")
        # Record the process first, so that it is known even if the next call is interrupted.
        self._victim = processes[0]
        self.timer.run_guarded(_SHELL_FUNCTIONS + _SIGNAL_SCRIPT, self._signal, *self._victim)
        return f"sent SIG{self._signal} to process {self._victim[0]}"

    def confirm(self) -> str:
        if self._victim is None:
            return ""
        state = self.query(_SHELL_FUNCTIONS + _CONFIRM_SCRIPT, *self._victim)
        if self._signal == _STOP:
            return f"{self._process} (process {self._victim[0]}) is stopped" if state in {"T", "t"} else ""
        return f"{self._process} (process {self._victim[0]}) has exited" if state in {"exited", "Z"} else ""

    def _find_processes(self) -> list[tuple[str, str]]:
        """Return the PID and start time of every matching process."""
        lines = self.query(_SHELL_FUNCTIONS + _FIND_SCRIPT, self._process).splitlines()
        return [(pid, start_time) for pid, start_time in (line.split() for line in lines)]


class RestartService(NodeFault):
    """Restarts a service.

    Options: ``unit``, without ``.service``. On an agent, ``k3s`` stands for ``k3s-agent``.
    """

    reverted_message: ClassVar[str] = "the service is started"

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._requested_unit = str(self.options.get("unit", K3S)).removesuffix(".service")
        self._unit = ""
        self._previous_invocation: str | None = None

    def find_obstacle(self) -> str:
        unit = self._resolve_unit()
        return "" if self.query(_IS_ACTIVE, unit) == "yes" else f"its service {unit} is not running"

    def revert_script(self) -> str:
        return _START_UNIT_SCRIPT.format(unit=shlex.quote(self._resolve_unit()))

    def inject(self) -> str:
        unit = self._resolve_unit()
        if self._previous_invocation is None:
            self._previous_invocation = self.query(_INVOCATION_ID, unit)
        # Do not wait: the drill measures what happens during the restart.
        self.timer.run_guarded('systemctl restart --no-block "$1"', unit)
        return f"systemd is restarting {unit}"

    def confirm(self) -> str:
        if self._previous_invocation is None:
            return ""
        invocation = self.query(_INVOCATION_ID, self._resolve_unit())
        return "" if invocation == self._previous_invocation else f"{self._resolve_unit()} was restarted"

    def _resolve_unit(self) -> str:
        # Cached, because neither unit is active during the restart.
        self._unit = self._unit or self.query(_RESOLVE, self._requested_unit)
        return self._unit
