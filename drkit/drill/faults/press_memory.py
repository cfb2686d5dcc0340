"""``press-memory``: allocate most of a node's memory in a transient systemd unit.

The OOM killer picks this unit first, because the drill tests memory pressure, not the loss of the node. If that
happens, there is nothing to revert and the drill is invalid. A reboot clears the fault.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import armed
from drkit.drill.faults.on_node import NodeFault
from drkit.drill.record import NOTHING_LEFT

if TYPE_CHECKING:
    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection

# Available memory is limited by both the host and, in a container, the cgroup.
_LEFT = """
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
_LOOK = """
if systemd-detect-virt --quiet --container; then
    left >/dev/null
    [ "$bounded" ] || echo "it is a container that shares its memory with its host: set a limit" \
        "(drkit lab up --memory)"
fi
[ "$(left)" -gt "$1" ] || echo "it already has only $(left) bytes free"
"""
# tail buffers its input until a newline, which /dev/zero never produces. sleep keeps the pipe open.
_TAKE = """
size=$(($(left) - $1))
[ "$size" -gt 0 ] || { echo "no free memory to allocate" >&2; exit 1; }
systemctl is-active --quiet "$2" && { echo "0"; exit 0; }
systemd-run --unit "$2" --description "drkit drill: holds memory" --quiet --collect \
    --property=OOMScoreAdjust=1000 --property="RuntimeMaxSec=$3" --property=KillSignal=SIGKILL \
    /bin/sh -c '{ head -c "$1" /dev/zero; exec sleep infinity; } | tail' sh "$size" || exit 1
echo "$size"
"""
_HOLDS = 'systemctl is-active --quiet "$1"'
_SEEN = 'systemctl is-active --quiet "$1" && left; exit 0'


class PressMemory(NodeFault):
    """Puts a node under memory pressure.

    Options: ``leave_bytes``, the memory that remains for other processes.
    """

    needs: ClassVar[tuple[str, ...]] = ("awk", "head", "tail", "sleep", "systemd-detect-virt")
    undone: ClassVar[str] = "the memory is free again"

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        super().__init__(injection, means, number)
        self._leave = int(self.options["leave_bytes"])
        self._unit = f"{self.armed.unit}{armed.HOLDER}.service"
        self._seconds = 0.0

    def impossible(self) -> str:
        return "; ".join(armed.ask(self.node, _LEFT + _LOOK, str(self._leave)).splitlines())

    def arm(self, seconds: float) -> str:
        """Arm the revert, and use the same time as the runtime limit of the unit."""
        self._seconds = seconds
        return super().arm(seconds)

    def undoing(self) -> str:
        return armed.END.format(unit=self._unit)

    def inject(self) -> str:
        size = self.armed.act(_LEFT + _TAKE, str(self._leave), self._unit, f"{self._seconds:.0f}s")
        return f"{self._unit} allocates {size} bytes"

    def confirm(self) -> str:
        available = armed.ask(self.node, _LEFT + _SEEN, self._unit)
        if not available or int(available) > self._leave + _SLACK_BYTES:
            return ""
        return f"{int(available) // 2**20} MiB of memory are left"

    def undo(self) -> str:
        was_active = armed.run(self.node, _HOLDS, self._unit).status == 0
        message = super().undo()
        return message if was_active else NOTHING_LEFT


_SLACK_BYTES = 64 * 2**20
"""Tolerance for memory that other processes free in the meantime."""
