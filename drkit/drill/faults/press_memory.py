"""``press-memory``: allocate most of a node's memory in a transient systemd unit.

The OOM killer picks this unit first, because the drill tests memory pressure, not the loss of the node. If that
happens, there is nothing to revert and the drill is invalid. A reboot clears the fault.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import revert_timer
from drkit.drill.faults.fault import NodeFault
from drkit.drill.record import NOTHING_TO_REVERT

if TYPE_CHECKING:
    from drkit.drill.faults.fault import FaultContext
    from drkit.drill.resolved_scenario import Injection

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
_CHECK_SCRIPT = """
if systemd-detect-virt --quiet --container; then
    left >/dev/null
    [ "$bounded" ] || echo "it is a container that shares its memory with its host: set a limit" \
        "(drkit lab up --memory)"
fi
[ "$(left)" -gt "$1" ] || echo "it already has only $(left) bytes free"
"""
# tail buffers its input until a newline, which /dev/zero never produces. sleep keeps the pipe open.
_ALLOCATE_SCRIPT = """
size=$(($(left) - $1))
[ "$size" -gt 0 ] || { echo "no free memory to allocate" >&2; exit 1; }
systemctl is-active --quiet "$2" && { echo "0"; exit 0; }
systemd-run --unit "$2" --description "drkit drill: holds memory" --quiet --collect \
    --property=OOMScoreAdjust=1000 --property="RuntimeMaxSec=$3" --property=KillSignal=SIGKILL \
    /bin/sh -c '{ head -c "$1" /dev/zero; exec sleep infinity; } | tail' sh "$size" || exit 1
echo "$size"
"""
_IS_ACTIVE = 'systemctl is-active --quiet "$1"'
_CONFIRM_SCRIPT = 'systemctl is-active --quiet "$1" && left; exit 0'


class PressMemory(NodeFault):
    """Puts a node under memory pressure.

    Options: ``leave_bytes``, the memory that remains for other processes.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("awk", "head", "tail", "sleep", "systemd-detect-virt")
    reverted_message: ClassVar[str] = "the memory is free again"

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._leave_bytes = int(self.options["leave_bytes"])
        self._unit = f"{self.timer.unit}{revert_timer.EFFECT_UNIT_SUFFIX}.service"
        self._max_runtime = 0.0

    def find_obstacle(self) -> str:
        return "; ".join(self.query(_AVAILABLE_FUNCTION + _CHECK_SCRIPT, str(self._leave_bytes)).splitlines())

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
        available = self.query(_AVAILABLE_FUNCTION + _CONFIRM_SCRIPT, self._unit)
        if not available or int(available) > self._leave_bytes + _MEMORY_SLACK_BYTES:
            return ""
        return f"{int(available) // 2**20} MiB of memory are left"

    def revert(self) -> str:
        was_active = revert_timer.run_script(self.node, _IS_ACTIVE, self._unit).status == 0
        message = super().revert()
        return message if was_active else NOTHING_TO_REVERT
