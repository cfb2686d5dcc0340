"""``upgrade-k3s``: replace the k3s binary on a node and restart it, as the k3s installer does.

The old binary is kept next to the new one for the revert. A reboot removes the revert timer, so the path is also
recorded in ``PERSISTENT_DIR``.
"""

from __future__ import annotations

import hashlib
import time
from typing import TYPE_CHECKING, ClassVar

from drkit import process
from drkit.cluster import fields
from drkit.drill.faults import armed
from drkit.drill.faults.on_node import NodeFault
from drkit.errors import DrkitError, FaultFailed, PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection

OLD = ".old"
_BLOCK = 1024 * 1024
_BRING_SECONDS, _MARGIN_SECONDS = 1800.0, 60.0
"""The binary (about 70 MB) is uploaded to all nodes before the first injection. Timers must allow for that."""
_WHERE = 'readlink -f "$(command -v k3s)"'
_SUM = 'sha256sum "$1" | cut -d" " -f1'
_ROOM = 'df -B1 --output=avail "${1%/*}" | tail -n 1'
_VERSION = '"$1" --version 2>/dev/null | head -n 1'
_UNIT = """
for service in k3s k3s-agent; do if systemctl is-active --quiet "$service"; then echo "$service"; exit 0; fi; done
exit 0
"""
_RUN = 'systemctl show --property=InvocationID --value "$1"'
_ACTIVE = 'systemctl is-active "$1"; exit 0'
_START_SECONDS = 60.0
"""How long to wait for k3s to report readiness. A crash-looping k3s never does."""
_REPLACE = """
program=$1 new=$2 old=$3 stays=$4 unit=$5
umask 077
mkdir -p "${stays%/*}" && printf '%s\\n' "$old" >"$stays" || exit 1
[ -e "$old" ] || cp --preserve "$program" "$old" || exit 1
if [ -e "$new" ]; then mv -f "$new" "$program" || exit 1; fi
systemctl restart --no-block "$unit"
"""
PUT_BACK = """
if [ -e "$old" ]; then
    mv -f "$old" "${old%.drkit-drill-*}" || return 1
    for service in k3s k3s-agent; do
        if systemctl is-enabled --quiet "$service" 2>/dev/null; then
            systemctl restart --no-block "$service" || return 1
        fi
    done
fi
rm -f "${old%.old}.new"
rm -f "$stays"
"""
"""The body of a shell function that restores the binary ``$old`` and deletes its marker file."""


class UpgradeK3s(NodeFault):
    """Upgrades a node to ``FaultContext.k3s_binary``."""

    needs: ClassVar[tuple[str, ...]] = ("k3s", "sha256sum", "readlink", "df")
    undone: ClassVar[str] = "the previous k3s was restored"
    outlives_reboot: ClassVar[bool] = True

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        super().__init__(injection, means, number)
        self._stays = f"{armed.STAYS}/{self.armed.name}"
        self._lasts = injection.lasts
        self._program = self._unit = ""
        self._before: str | None = None

    def impossible(self) -> str:
        binary = self.means.k3s_binary
        if binary is None:
            return "no k3s binary to upgrade to: set drills.k3s_binary"
        if not binary.is_file():
            return f"there is no file {binary}"
        if not self._running():
            return "k3s is not running"
        if armed.ask(self.node, _SUM, self._where()) == _sha256(binary):
            return f"it already runs the k3s in {binary}"
        if int(armed.ask(self.node, _ROOM, self._where())) < 2 * binary.stat().st_size:
            return "not enough disk space for a second k3s binary"
        return ""

    def arm(self, seconds: float) -> str:
        """Arm the revert, upload the new binary, and check its version on the node."""
        binary = self.means.k3s_binary
        if binary is None:
            raise FaultFailed("no k3s binary to upgrade to: set drills.k3s_binary")
        self._running()
        location = super().arm(seconds + _BRING_SECONDS)
        new = f"{self._beside()}.new"
        self.node.send(new, _blocks(binary), size=binary.stat().st_size, sha256=_sha256(binary), mode=0o755)
        obstacle = unfit(*(armed.ask(self.node, _VERSION, path) for path in (self._where(), new)))
        if obstacle:
            raise PreflightFailed(
                f"upgrade-k3s of {self.target}: {obstacle}",
                "set drills.k3s_binary to a later patch release of the same minor version, for the nodes' architecture",
            )
        return location

    def undoing(self) -> str:
        return f"old={self._beside()}{OLD} stays={self._stays}\n{PUT_BACK}"

    def inject(self) -> str:
        unit = self._running()
        if self._before is None:
            self._before = armed.ask(self.node, _RUN, unit)
        prefix = self._beside()
        if self.armed.waits():
            super().arm(self._lasts + _MARGIN_SECONDS)
        self.armed.act(_REPLACE, self._where(), f"{prefix}.new", f"{prefix}{OLD}", self._stays, unit)
        deadline = time.monotonic() + _START_SECONDS
        while not self._is_up() and time.monotonic() < deadline:
            process.pause(1.0)
            process.see_interrupt()
        return f"{self._where()} was replaced, and systemd is restarting {unit}"

    def confirm(self) -> str:
        if self._before is None or not self._runs_anew():
            return ""
        version = armed.ask(self.node, 'k3s --version | head -n 1; [ -e "$1" ]', f"{self._beside()}{OLD}")
        return f"{self._unit} was restarted: {version}"

    def _is_up(self) -> bool:
        try:
            return self._runs_anew()
        except DrkitError:  # the node may be briefly unreachable while k3s restarts
            return False

    def _runs_anew(self) -> bool:
        new_invocation = armed.ask(self.node, _RUN, self._unit) != self._before
        return new_invocation and armed.ask(self.node, _ACTIVE, self._unit) == "active"

    def _where(self) -> str:
        self._program = self._program or armed.ask(self.node, _WHERE)
        return self._program

    def _beside(self) -> str:
        return f"{self._where()}.{self.armed.unit}"

    def _running(self) -> str:
        # Cached, because no unit is active during the restart.
        self._unit = self._unit or armed.ask(self.node, _UNIT)
        return self._unit


def unfit(now: str, given: str) -> str:
    """Return why a temporary upgrade is unsafe, or an empty string.

    The revert is a downgrade. Kubernetes supports that only within a minor release, and etcd does not start after a
    minor downgrade. Both arguments are the first line of ``k3s --version``.
    """
    old, new = (fields.version(line.removeprefix("k3s version ")) for line in (now, given))
    if new is None:
        return "the given binary does not run on the node: wrong architecture, or not k3s"
    if old is not None and old[:2] != new[:2]:
        return f"cannot revert from {given} to {now}: downgrades across a minor release are not supported"
    return ""


def _blocks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while block := file.read(_BLOCK):
            yield block


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
