"""The fault ``upgrade-k3s``: replace the k3s binary and restart it, as the k3s installer does.

The old binary stays next to the new one for the revert. A reboot removes the revert timer, so the old binary's path is
also recorded in a marker file in ``PERSISTENT_DIR``.

The upgrade is temporary. A drill calls ``find_obstacle``, then ``arm`` to start the timer that reverts the fault even
if drkit dies, then ``inject``, and polls ``confirm``. An empty string means no obstacle, or no effect yet.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

from drkit.availability.drill.faults.base import FaultContext, NodeFault
from drkit.availability.drill.faults.processes import INVOCATION_ID_SCRIPT
from drkit.availability.drill.resolved_scenario import Injection
from drkit.cluster.kube import fields
from drkit.common import process
from drkit.common.errors import DrkitError, FaultFailed, PreflightFailed
from drkit.common.waiting import poll

OLD_SUFFIX = ".old"
_BLOCK_BYTES = 1024 * 1024
_UPLOAD_SECONDS = 1800.0
"""The binary (about 70 MB) is uploaded to all nodes before the first injection. Timers must allow for that."""
_MARGIN_SECONDS = 60.0
"""How long after the planned end of the fault its timer fires."""

_BINARY_PATH_SCRIPT = 'readlink -f "$(command -v k3s)"'
_CHECKSUM_SCRIPT = 'sha256sum "$1" | cut -d" " -f1'
_FREE_SPACE_SCRIPT = 'df -B1 --output=avail "${1%/*}" | tail -n 1'
_VERSION_SCRIPT = '"$1" --version 2>/dev/null | head -n 1'

_FIND_K3S_UNIT_SCRIPT = """
for service in k3s k3s-agent; do if systemctl is-active --quiet "$service"; then echo "$service"; exit 0; fi; done
exit 0
"""
_UNIT_STATE_SCRIPT = 'systemctl is-active "$1"; exit 0'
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


class UpgradeK3s(NodeFault):
    """Upgrades a node to ``FaultContext.k3s_binary``."""

    required_programs: ClassVar[tuple[str, ...]] = ("k3s", "sha256sum", "readlink", "df")
    reverted_message: ClassVar[str] = "the previous k3s was restored"
    survives_reboot: ClassVar[bool] = True

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._duration = injection.duration
        self._installed_path = ""
        self._unit = ""
        self._previous_invocation: str | None = None
        """The invocation id, which systemd changes at each start, from before the upgrade; None until ``inject``."""

    def find_obstacle(self) -> str:
        binary = self.context.k3s_binary
        if binary is None:
            return "no k3s binary to upgrade to: set drills.k3s_binary"
        if not binary.is_file():
            return f"there is no file {binary}"

        if not self._k3s_unit():
            return "k3s is not running"
        if self.query(_CHECKSUM_SCRIPT, self._binary_path()) == _sha256(binary):
            return f"it already runs the k3s in {binary}"

        # Both the upload and the saved old binary need room.
        free_bytes = int(self.query(_FREE_SPACE_SCRIPT, self._binary_path()))
        if free_bytes < 2 * binary.stat().st_size:
            return "not enough disk space for a second k3s binary"
        return ""

    def arm(self, seconds: float) -> str:
        """Arm the revert, upload the new binary, and check its version on the node."""
        binary = self.context.k3s_binary
        if binary is None:
            raise FaultFailed("no k3s binary to upgrade to: set drills.k3s_binary")

        self._k3s_unit()  # remember the unit while it is still active
        location = super().arm(seconds + _UPLOAD_SECONDS)

        new_path = self._new_path()
        self.node.send(new_path, _read_blocks(binary), size=binary.stat().st_size, sha256=_sha256(binary), mode=0o755)

        current_version = self.query(_VERSION_SCRIPT, self._binary_path())
        new_version = self.query(_VERSION_SCRIPT, new_path)
        if obstacle := upgrade_obstacle(current_version, new_version):
            raise PreflightFailed(
                f"upgrade-k3s of {self.target}: {obstacle}",
                "set drills.k3s_binary to a later patch release of the same minor version, for the nodes' architecture",
            )

        return location

    def revert_script(self) -> str:
        return f"old={self._old_path()} marker={self.marker_path}\n{RESTORE_BINARY_SCRIPT}"

    def inject(self) -> str:
        unit = self._k3s_unit()
        if self._previous_invocation is None:
            self._previous_invocation = self.query(INVOCATION_ID_SCRIPT, unit)

        # The uploads are over, so replace the timer with a shorter one. If it has already fired, run_while_armed fails.
        if self.timer.is_armed():
            super().arm(self._duration + _MARGIN_SECONDS)

        self.timer.run_while_armed(
            _REPLACE_BINARY_SCRIPT, self._binary_path(), self._new_path(), self._old_path(), self.marker_path, unit
        )
        poll(self._is_up, seconds=_START_SECONDS)  # a timeout is no error here: confirm decides

        return f"{self._binary_path()} was replaced, and systemd is restarting {unit}"

    def confirm(self) -> str:
        if self._previous_invocation is None or not self._has_restarted():
            return ""

        # The script fails if the old binary is gone, which means that the revert has run.
        version = self.query('k3s --version | head -n 1; [ -e "$1" ]', self._old_path())
        return f"{self._unit} was restarted: {version}"

    def _is_up(self) -> bool:
        process.check_interrupt()
        try:
            return self._has_restarted()
        except DrkitError:  # the node may be briefly unreachable while k3s restarts
            return False

    def _has_restarted(self) -> bool:
        new_invocation = self.query(INVOCATION_ID_SCRIPT, self._unit) != self._previous_invocation
        return new_invocation and self.query(_UNIT_STATE_SCRIPT, self._unit) == "active"

    def _binary_path(self) -> str:
        if not self._installed_path:
            self._installed_path = self.query(_BINARY_PATH_SCRIPT)
        return self._installed_path

    def _new_path(self) -> str:
        """Return where the uploaded binary waits for the injection."""
        return f"{self._binary_path()}.{self.timer.unit}.new"

    def _old_path(self) -> str:
        """Return where the previous binary is kept for the revert."""
        return f"{self._binary_path()}.{self.timer.unit}{OLD_SUFFIX}"

    def _k3s_unit(self) -> str:
        # Cached, because no unit is active during the restart.
        if not self._unit:
            self._unit = self.query(_FIND_K3S_UNIT_SCRIPT)
        return self._unit


def upgrade_obstacle(current: str, candidate: str) -> str:
    """Return why a temporary upgrade is unsafe, or an empty string.

    The revert is a downgrade. Kubernetes supports that only within a minor release, and etcd does not start after a
    minor downgrade. Both arguments are the first line of ``k3s --version``.
    """
    current_version = fields.parse_version(current.removeprefix("k3s version "))
    new_version = fields.parse_version(candidate.removeprefix("k3s version "))
    if new_version is None:
        return "the given binary does not run on the node: wrong architecture, or not k3s"

    changes_minor_release = current_version is not None and current_version[:2] != new_version[:2]
    if changes_minor_release:
        return f"cannot revert from {candidate} to {current}: downgrades across a minor release are not supported"

    return ""


def _read_blocks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            yield block


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
