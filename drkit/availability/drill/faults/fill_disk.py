"""The fault ``fill-disk``: fill a file system with one large file, the *filler*.

The file survives a reboot, so its path is written to a *marker* file in ``PERSISTENT_DIR`` for later cleanup.

A drill calls ``find_obstacle``, installs ``revert_script`` with a timer on the node, calls ``inject``, and polls
``confirm``. An empty string means no obstacle, or no effect yet. ``run_while_armed`` fails unless that timer is
running.
"""

from __future__ import annotations

import shlex
from typing import ClassVar

from drkit.availability.drill.faults import revert_timer
from drkit.availability.drill.faults.base import FaultContext, NodeFault
from drkit.availability.drill.resolved_scenario import Injection
from drkit.availability.drill.scenario_model import FillDiskOptions

FILLER_SUFFIX = ".fill"

_DISK_SLACK_BYTES = 4 * 1024 * 1024
"""Tolerance for file system metadata and block rounding."""
_FILL_SECONDS = 300.0

# Prints one line for each reason not to fill the disk. In a container, only a loop device counts as its own disk.
_CHECK_DISK_SCRIPT = """
path=$1 leave=$2
[ -d "$path" ] || { echo "there is no directory $path"; exit 0; }
kind=$(stat --file-system --format=%T "$path")
free=$(df -B1 --output=avail "$path" | tail -n 1)
[ "$free" -gt "$leave" ] || echo "its disk already has only $free bytes free"
case $kind in
    tmpfs)
        # Filling a tmpfs uses up memory, which would be a different fault.
        available=$(awk '$1 == "MemAvailable:" {printf "%.0f", $2 * 1024}' /proc/meminfo)
        [ $((free - leave)) -lt $((available / 2)) ] || echo "$path is in memory, and would take more than half of it"
        ;;
    *)
        source=$(df --output=source "$path" | tail -n 1)
        if systemd-detect-virt --quiet --container && [ "${source#/dev/loop}" = "$source" ]; then
            echo "it is a container that shares the disk of $path with its machine: give it a separate disk"
        fi
        ;;
esac
"""

# Prints the filler's size in bytes. The marker is written first, so that no filler exists without one.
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

# Prints the free bytes, or nothing if there is no filler.
_CONFIRM_DISK_SCRIPT = """
path=$1 file=$2
[ -s "$file" ] || exit 0
df -B1 --output=avail "$path" | tail -n 1
"""


class FillDisk(NodeFault):
    """Fills a file system.

    Options: ``path``, a directory on it; ``leave_bytes``, the space that remains for unprivileged users.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("df", "stat", "head", "systemd-detect-virt")
    reverted_message: ClassVar[str] = "the filler file was removed"
    survives_reboot: ClassVar[bool] = True

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        options = FillDiskOptions.model_validate(self.options)
        self._path = options.path
        self._leave_bytes = options.leave_bytes
        self._filler = f"{self._path.rstrip('/')}/{self.timer.unit}{FILLER_SUFFIX}"

    def find_obstacle(self) -> str:
        obstacles = self.query(_CHECK_DISK_SCRIPT, self._path, str(self._leave_bytes)).splitlines()
        return "; ".join(obstacles)

    def revert_script(self) -> str:
        return _REMOVE_FILLER_SCRIPT.format(
            file=shlex.quote(self._filler),
            marker=shlex.quote(self.marker_path),
            directory=shlex.quote(revert_timer.PERSISTENT_DIR),
        )

    def inject(self) -> str:
        size = self.timer.run_while_armed(
            _FILL_SCRIPT, self._path, str(self._leave_bytes), self._filler, self.marker_path, deadline=_FILL_SECONDS
        )
        return f"{self._filler} has {size} bytes"

    def confirm(self) -> str:
        free_bytes = self.query(_CONFIRM_DISK_SCRIPT, self._path, self._filler)
        if not free_bytes or int(free_bytes) > self._leave_bytes + _DISK_SLACK_BYTES:
            return ""

        return f"{free_bytes} bytes are left on the disk of {self._path}"
