"""The fault ``stall``: k3s and all pods of a node stand still, as under memory pressure or during a live migration.

The node times the stall itself, because a round trip over SSH would be a large share of it.

A drill calls ``find_obstacle``, installs ``revert_script`` with a timer on the node, calls ``inject``, and polls
``confirm``. An empty string means no obstacle, or no effect yet. Here, the stall is over when ``inject`` returns, so
``confirm`` only reports what was counted during it, and the revert is a fallback.
"""

from __future__ import annotations

from typing import ClassVar

from drkit.availability.drill.faults.base import NodeFault
from drkit.availability.drill.scenario_model import StallOptions

_CGROUPS = r"kubepods|/k3s(-agent)?\.service"
"""Matches the control groups of pods and of k3s."""

# Writes the PIDs in the control groups that match $2 to the file "processes", which the revert reads too.
_LIST_SCRIPT = 'grep -lsE "$2" /proc/[0-9]*/cgroup | cut -d/ -f3 >processes\n'
_RESUME_SCRIPT = "[ ! -s processes ] || { pids=$(cat processes); kill -s CONT $pids; } 2>/dev/null || true"

# The traps resume the processes even if the script is ended early. Counting runs during the sleep, to add no time.
STALL_SCRIPT = f"""
trap '{_RESUME_SCRIPT}' EXIT
trap 'exit 1' HUP INT TERM
pids=$(cat processes)
kill -s STOP $pids 2>/dev/null
sleep "$1" &
statuses=$(sed 's:.*:/proc/&/status:' processes)
grep -ls '^State:.T' $statuses | wc -l
wait
"""
"""Stops the processes in the file ``processes`` for ``$1`` seconds, and prints how many stood still."""


class Stall(NodeFault):
    """Stops and resumes processes. Options: ``seconds``."""

    required_programs: ClassVar[tuple[str, ...]] = ("grep", "sed")
    disrupts_ssh: ClassVar[bool] = True
    """SSH itself keeps working. This keeps tunnels off the node, and refuses the fault if drkit itself runs there."""
    reverted_message: ClassVar[str] = "the processes are running"

    _stopped_count = 0

    def find_obstacle(self) -> str:
        shares_cgroup = self.query('grep -E "$1" /proc/self/cgroup; exit 0', _CGROUPS)
        return "its SSH server runs in a pod, and would be stopped too" if shares_cgroup else ""

    def revert_script(self) -> str:
        return _RESUME_SCRIPT

    def inject(self) -> str:
        options = StallOptions.model_validate(self.options)
        seconds = f"{options.seconds:g}"
        count = self.timer.run_while_armed(_LIST_SCRIPT + STALL_SCRIPT, seconds, _CGROUPS)
        self._stopped_count = int(count) if count.isdecimal() else 0

        return f"k3s and the pods were stopped for {seconds} s"

    def confirm(self) -> str:
        return f"{self._stopped_count} processes stood still" if self._stopped_count else ""
