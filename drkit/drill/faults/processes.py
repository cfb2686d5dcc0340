"""Faults that kill, restart or upgrade a program on a node.

- ``kill-process``: send a signal to etcd, k3s, containerd or a pod's PostgreSQL. The process is identified by its
  systemd unit or pod cgroup, never by name alone. Its supervisor restarts it.
- ``restart-service``: restart a systemd service.
- ``upgrade-k3s``: replace the k3s binary and restart it, as the k3s installer does. The old binary stays next to the
  new one for the revert. A reboot removes the revert timer, so its path is also recorded in ``PERSISTENT_DIR``.
"""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

from drkit.cluster.kube import fields
from drkit.cluster.nodes.k3s_settings import read_k3s_settings
from drkit.common import process
from drkit.common.errors import DrkitError, FaultFailed, PreflightFailed
from drkit.common.waiting import poll
from drkit.drill.faults.base import FaultContext, NodeFault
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
    found=$(find_pids "$1" | sort -un)
    if [ -z "$found" ] && [ "$1" = etcd ] && [ -d "$2/etcd/member" ]; then found=$(main k3s); fi
    case $1 in containerd | etcd) [ "$found" ] || found=$(main "$1") ;; esac
    for pid in $found; do [ "$pid" = 0 ] || echo "$pid $(start_time "$pid")"; done
}
"""
_FIND_SCRIPT = 'find_or_embedded "$@"'
_SIGNAL_SCRIPT = """
[ "$(start_time "$2")" = "$3" ] || { echo "process $2 has already exited" >&2; exit 1; }
echo "$2 $3 $1" >process
kill -s "$1" "$2"
"""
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
K3S = "k3s"
_RESOLVE_UNIT_SCRIPT = """
if [ "$1" = k3s ] && systemctl is-active --quiet k3s-agent; then echo k3s-agent; else echo "$1"; fi
"""
_INVOCATION_ID = 'systemctl show --property=InvocationID --value "$1"'
_IS_ACTIVE = 'systemctl is-active --quiet "$1" && echo yes; exit 0'
_START_UNIT_SCRIPT = """
systemctl is-active --quiet {unit} || systemctl start --no-block {unit}
"""


OLD_SUFFIX = ".old"
_BLOCK_BYTES = 1024 * 1024
_UPLOAD_SECONDS = 1800.0
_MARGIN_SECONDS = 60.0
"""The binary (about 70 MB) is uploaded to all nodes before the first injection. Timers must allow for that."""
_BINARY_PATH = 'readlink -f "$(command -v k3s)"'
_CHECKSUM = 'sha256sum "$1" | cut -d" " -f1'
_FREE_SPACE = 'df -B1 --output=avail "${1%/*}" | tail -n 1'
_VERSION = '"$1" --version 2>/dev/null | head -n 1'
_FIND_K3S_UNIT_SCRIPT = """
for service in k3s k3s-agent; do if systemctl is-active --quiet "$service"; then echo "$service"; exit 0; fi; done
exit 0
"""
_UNIT_STATE = 'systemctl is-active "$1"; exit 0'
_START_SECONDS = 60.0
"""How long to wait for k3s to report readiness. A crash-looping k3s never does."""
_REPLACE_BINARY_SCRIPT = """
program=$1 new=$2 old=$3 marker=$4 unit=$5
umask 077
mkdir -p "${marker%/*}" && printf '%s\\n' "$old" >"$marker" || exit 1
[ -e "$old" ] || cp --preserve "$program" "$old" || exit 1
if [ -e "$new" ]; then mv -f "$new" "$program" || exit 1; fi
systemctl restart --no-block "$unit"
"""
RESTORE_BINARY_SCRIPT = """
if [ -e "$old" ]; then
    mv -f "$old" "${old%.drkit-drill-*}" || return 1
    for service in k3s k3s-agent; do
        if systemctl is-enabled --quiet "$service" 2>/dev/null; then
            systemctl restart --no-block "$service" || return 1
        fi
    done
fi
rm -f "${old%.old}.new"
rm -f "$marker"
"""
"""The body of a shell function that restores the binary ``$old`` and deletes its marker file."""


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
        return _RESUME_SCRIPT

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
        state = self.query(_SHELL_FUNCTIONS + _PROCESS_STATE_SCRIPT, *self._victim)
        if self._signal == _STOP:
            return f"{self._process} (process {self._victim[0]}) is stopped" if state in {"T", "t"} else ""
        return f"{self._process} (process {self._victim[0]}) has exited" if state in {"exited", "Z"} else ""

    def _find_processes(self) -> list[tuple[str, str]]:
        """Return the PID and start time of every matching process."""
        directory = read_k3s_settings(self.node).database_directory if self._process == "etcd" else ""
        lines = self.query(_SHELL_FUNCTIONS + _FIND_SCRIPT, self._process, directory).splitlines()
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
        self._unit = self._unit or self.query(_RESOLVE_UNIT_SCRIPT, self._requested_unit)
        return self._unit


class UpgradeK3s(NodeFault):
    """Upgrades a node to ``FaultContext.k3s_binary``."""

    required_programs: ClassVar[tuple[str, ...]] = ("k3s", "sha256sum", "readlink", "df")
    reverted_message: ClassVar[str] = "the previous k3s was restored"
    survives_reboot: ClassVar[bool] = True

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._duration = injection.duration
        self._program = self._unit = ""
        self._previous_invocation: str | None = None

    def find_obstacle(self) -> str:
        binary = self.context.k3s_binary
        if binary is None:
            return "no k3s binary to upgrade to: set drills.k3s_binary"
        if not binary.is_file():
            return f"there is no file {binary}"
        if not self._k3s_unit():
            return "k3s is not running"
        if self.query(_CHECKSUM, self._binary_path()) == _sha256(binary):
            return f"it already runs the k3s in {binary}"
        if int(self.query(_FREE_SPACE, self._binary_path())) < 2 * binary.stat().st_size:
            return "not enough disk space for a second k3s binary"
        return ""

    def arm(self, seconds: float) -> str:
        """Arm the revert, upload the new binary, and check its version on the node."""
        binary = self.context.k3s_binary
        if binary is None:
            raise FaultFailed("no k3s binary to upgrade to: set drills.k3s_binary")
        self._k3s_unit()
        location = super().arm(seconds + _UPLOAD_SECONDS)
        new = f"{self._staging_prefix()}.new"
        self.node.send(new, _read_blocks(binary), size=binary.stat().st_size, sha256=_sha256(binary), mode=0o755)
        obstacle = upgrade_obstacle(*(self.query(_VERSION, path) for path in (self._binary_path(), new)))
        if obstacle:
            raise PreflightFailed(
                f"upgrade-k3s of {self.target}: {obstacle}",
                "set drills.k3s_binary to a later patch release of the same minor version, for the nodes' architecture",
            )
        return location

    def revert_script(self) -> str:
        return f"old={self._staging_prefix()}{OLD_SUFFIX} marker={self.marker_path}\n{RESTORE_BINARY_SCRIPT}"

    def inject(self) -> str:
        unit = self._k3s_unit()
        if self._previous_invocation is None:
            self._previous_invocation = self.query(_INVOCATION_ID, unit)
        prefix = self._staging_prefix()
        if self.timer.is_armed():
            super().arm(self._duration + _MARGIN_SECONDS)
        self.timer.run_guarded(
            _REPLACE_BINARY_SCRIPT,
            self._binary_path(),
            f"{prefix}.new",
            f"{prefix}{OLD_SUFFIX}",
            self.marker_path,
            unit,
        )
        poll(self._is_up, seconds=_START_SECONDS)
        return f"{self._binary_path()} was replaced, and systemd is restarting {unit}"

    def confirm(self) -> str:
        if self._previous_invocation is None or not self._has_restarted():
            return ""
        version = self.query('k3s --version | head -n 1; [ -e "$1" ]', f"{self._staging_prefix()}{OLD_SUFFIX}")
        return f"{self._unit} was restarted: {version}"

    def _is_up(self) -> bool:
        process.check_interrupt()
        try:
            return self._has_restarted()
        except DrkitError:  # the node may be briefly unreachable while k3s restarts
            return False

    def _has_restarted(self) -> bool:
        new_invocation = self.query(_INVOCATION_ID, self._unit) != self._previous_invocation
        return new_invocation and self.query(_UNIT_STATE, self._unit) == "active"

    def _binary_path(self) -> str:
        self._program = self._program or self.query(_BINARY_PATH)
        return self._program

    def _staging_prefix(self) -> str:
        return f"{self._binary_path()}.{self.timer.unit}"

    def _k3s_unit(self) -> str:
        # Cached, because no unit is active during the restart.
        self._unit = self._unit or self.query(_FIND_K3S_UNIT_SCRIPT)
        return self._unit


def upgrade_obstacle(current: str, candidate: str) -> str:
    """Return why a temporary upgrade is unsafe, or an empty string.

    The revert is a downgrade. Kubernetes supports that only within a minor release, and etcd does not start after a
    minor downgrade. Both arguments are the first line of ``k3s --version``.
    """
    old, new = (fields.parse_version(line.removeprefix("k3s version ")) for line in (current, candidate))
    if new is None:
        return "the given binary does not run on the node: wrong architecture, or not k3s"
    if old is not None and old[:2] != new[:2]:
        return f"cannot revert from {candidate} to {current}: downgrades across a minor release are not supported"
    return ""


def _read_blocks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            yield block


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
