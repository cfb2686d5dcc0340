"""Faults that exhaust a node's resources.

- ``fill-disk``: fill a file system with one large file. The file survives a reboot, so its path is recorded in
  ``PERSISTENT_DIR`` for later cleanup.
- ``press-memory``: allocate most of the memory in a transient systemd unit. The OOM killer picks this unit first,
  because the drill tests memory pressure, not the loss of the node. If that happens, there is nothing to revert and the
  drill is invalid. A reboot clears the fault.
"""

from __future__ import annotations

import shlex
from typing import ClassVar

from drkit.drill.faults import revert_timer
from drkit.drill.faults.fault import FaultContext, NodeFault
from drkit.drill.record import NOTHING_TO_REVERT
from drkit.drill.resolved_scenario import Injection

FILLER_SUFFIX = ".fill"
_DISK_SLACK_BYTES = 4 * 1024 * 1024
"""Tolerance for file system metadata and block rounding."""
_FILL_SECONDS = 300.0
_CHECK_DISK_SCRIPT = """
path=$1 leave=$2
[ -d "$path" ] || { echo "there is no directory $path"; exit 0; }
kind=$(stat --file-system --format=%T "$path")
free=$(df -B1 --output=avail "$path" | tail -n 1)
[ "$free" -gt "$leave" ] || echo "its disk already has only $free bytes free"
case $kind in
    tmpfs)
        # tmpfs uses memory.
        available=$(awk '$1 == "MemAvailable:" {printf "%.0f", $2 * 1024}' /proc/meminfo)
        [ $((free - leave)) -lt $((available / 2)) ] || echo "$path is in memory, and would take more than half of it"
        ;;
    *)
        source=$(df --output=source "$path" | tail -n 1)
        if systemd-detect-virt --quiet --container && [ "${source#/dev/loop}" = "$source" ]; then
            echo "it is a container that shares the disk of $path with its host: give it a separate disk" \
                "(drkit lab up --disk)"
        fi
        ;;
esac
"""
_FILL_SCRIPT = """
path=$1 leave=$2 file=$3 marker=$4
umask 077
mkdir -p "${marker%/*}" && printf '%s\\n' "$file" >"$marker" || exit 1
size=$(($(df -B1 --output=avail "$path" | tail -n 1) - leave))
[ "$size" -gt 0 ] || { echo "no free space to fill" >&2; exit 1; }
# Without fallocate, write zeros. Running out of space while doing so is fine.
fallocate --length "$size" "$file" 2>/dev/null || head -c "$size" /dev/zero >"$file" 2>/dev/null
[ -s "$file" ] || { echo "$file could not be written" >&2; exit 1; }
echo "$(stat --format=%s "$file")"
"""
_REMOVE_FILLER_SCRIPT = "rm -f {file} && rm -f {marker} && {{ rmdir {directory} 2>/dev/null || :; }}"
_CONFIRM_DISK_SCRIPT = """
[ -s "$2" ] || exit 0
df -B1 --output=avail "$1" | tail -n 1
"""

_MEMORY_SLACK_BYTES = 64 * 2**20
"""Tolerance for memory that other processes free in the meantime."""
# Available memory is limited by both the host and, in a container, the cgroup.
_AVAILABLE_FUNCTION = """
left() {
    left=$(awk '$1 == "MemAvailable:" {printf "%.0f", $2 * 1024}' /proc/meminfo)
    for files in "memory.max memory.current inactive_file" \
        "memory/memory.limit_in_bytes memory/memory.usage_in_bytes total_inactive_file"; do
        set -- $files
        limit=$(cat "/sys/fs/cgroup/$1" 2>/dev/null) || continue
        case $limit in *[!0-9]* | ??????????????????*) continue ;; esac
        bounded=yes
        cache=$(awk -v key="$3" '$1 == key {print $2}' "/sys/fs/cgroup/${1%/*}/memory.stat" 2>/dev/null ||
            awk -v key="$3" '$1 == key {print $2}' /sys/fs/cgroup/memory.stat)
        own=$((limit - $(cat "/sys/fs/cgroup/$2") + ${cache:-0}))
        if [ "$own" -lt "$left" ]; then left=$own; fi
    done
    echo "$left"
}
"""
_CHECK_MEMORY_SCRIPT = """
if systemd-detect-virt --quiet --container; then
    left >/dev/null
    [ "$bounded" ] || echo "it is a container that shares its memory with its host: set a limit" \
        "(drkit lab up --memory)"
fi
[ "$(left)" -gt "$1" ] || echo "it already has only $(left) bytes free"
"""
# Each dd fills one block and then waits to write it. With one for each core, a larger node takes no longer to fill.
# If the kernel kills one of them, the unit ends, so that the revert reports it.
_ALLOCATE_SCRIPT = """
size=$(($(left) - $1))
[ "$size" -gt 0 ] || { echo "no free memory to allocate" >&2; exit 1; }
systemctl is-active --quiet "$2" && { echo "0"; exit 0; }
systemd-run --unit "$2" --description "drkit drill: holds memory" --quiet --collect \
    --property=OOMScoreAdjust=1000 --property="RuntimeMaxSec=$3" --property=KillSignal=SIGKILL \
    /bin/sh -c 'for core in $(seq "$1"); do
        { dd if=/dev/zero bs="$2" count=1 iflag=fullblock; kill 0; } &
    done | sleep infinity' sh "$(nproc)" "$((size / $(nproc)))" || exit 1
echo "$size"
"""
_IS_ACTIVE = 'systemctl is-active --quiet "$1"'
_CONFIRM_MEMORY_SCRIPT = 'systemctl is-active --quiet "$1" && left; exit 0'


class FillDisk(NodeFault):
    """Fills a file system.

    Options: ``path``, a directory on it; ``leave_bytes``, the space that remains for unprivileged users.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("df", "stat", "head", "systemd-detect-virt")
    reverted_message: ClassVar[str] = "the filler file was removed"
    survives_reboot: ClassVar[bool] = True

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._path = str(self.options["path"])
        self._leave_bytes = int(self.options.get("leave_bytes", 0))
        self._file = f"{self._path.rstrip('/')}/{self.timer.unit}{FILLER_SUFFIX}"

    def find_obstacle(self) -> str:
        return "; ".join(self.query(_CHECK_DISK_SCRIPT, self._path, str(self._leave_bytes)).splitlines())

    def revert_script(self) -> str:
        file, marker, directory = map(shlex.quote, (self._file, self.marker_path, revert_timer.PERSISTENT_DIR))
        return _REMOVE_FILLER_SCRIPT.format(file=file, marker=marker, directory=directory)

    def inject(self) -> str:
        size = self.timer.run_guarded(
            _FILL_SCRIPT, self._path, str(self._leave_bytes), self._file, self.marker_path, deadline=_FILL_SECONDS
        )
        return f"{self._file} has {size} bytes"

    def confirm(self) -> str:
        free_bytes = self.query(_CONFIRM_DISK_SCRIPT, self._path, self._file)
        if not free_bytes or int(free_bytes) > self._leave_bytes + _DISK_SLACK_BYTES:
            return ""
        return f"{free_bytes} bytes are left on the disk of {self._path}"


class PressMemory(NodeFault):
    """Puts a node under memory pressure.

    Options: ``leave_bytes``, the memory that remains for other processes.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("awk", "dd", "nproc", "seq", "sleep", "systemd-detect-virt")
    reverted_message: ClassVar[str] = "the memory is free again"

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._leave_bytes = int(self.options["leave_bytes"])
        self._unit = f"{self.timer.unit}{revert_timer.EFFECT_UNIT_SUFFIX}.service"
        self._max_runtime = 0.0

    def find_obstacle(self) -> str:
        return "; ".join(self.query(_AVAILABLE_FUNCTION + _CHECK_MEMORY_SCRIPT, str(self._leave_bytes)).splitlines())

    def arm(self, seconds: float) -> str:
        """Arm the revert, and use the same time as the runtime limit of the unit."""
        self._max_runtime = seconds
        return super().arm(seconds)

    def revert_script(self) -> str:
        return revert_timer.STOP_UNIT_SCRIPT.format(unit=self._unit)

    def inject(self) -> str:
        size = self.timer.run_guarded(
            _AVAILABLE_FUNCTION + _ALLOCATE_SCRIPT, str(self._leave_bytes), self._unit, f"{self._max_runtime:.0f}s"
        )
        return f"{self._unit} allocates {size} bytes"

    def confirm(self) -> str:
        available = self.query(_AVAILABLE_FUNCTION + _CONFIRM_MEMORY_SCRIPT, self._unit)
        if not available or int(available) > self._leave_bytes + _MEMORY_SLACK_BYTES:
            return ""
        return f"{int(available) // 2**20} MiB of memory are left"

    def revert(self) -> str:
        was_active = revert_timer.run_script(self.node, _IS_ACTIVE, self._unit).status == 0
        message = super().revert()
        return message if was_active else NOTHING_TO_REVERT
