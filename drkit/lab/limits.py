"""What the machine must have left for a lab: inotify instances, of which Linux gives each user 128 by default."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from drkit.lab.spec import LabSpec

LIMIT = Path("/proc/sys/fs/inotify/max_user_instances")
ENOUGH = 1024
_PROC = Path("/proc")

_SERVER, _AGENT, _REST = 32, 16, 4
"""An idle server uses 21 inotify instances and an idle agent 11. The remainder is for pods."""


def check_inotify(spec: LabSpec) -> None:
    """Check that the host has enough inotify instances for a lab.

    Linux allows 128 per user by default. When they run out, systemd exits silently and kubelets fail.

    Raises:
        PreflightFailed: the limit is too low. The hint shows how to raise it.
    """
    limit, used = int(LIMIT.read_text()), inotify_in_use()
    if used + inotify_needed(spec) > limit:
        raise PreflightFailed(
            f"too few inotify instances: the limit is {limit}, root uses {used}, and this lab needs about"
            f" {inotify_needed(spec)} more",
            f"raise it until the next boot: sudo sysctl fs.inotify.max_user_instances={max(ENOUGH, 2 * limit)}",
        )


def inotify_needed(spec: LabSpec) -> int:
    """Return the number of inotify instances that a lab needs, including its pods."""
    return spec.servers * _SERVER + spec.agents * _AGENT + _REST


def inotify_in_use() -> int:
    """Count root's inotify instances, skipping processes that this user cannot inspect."""
    return sum(_instances(entry) for entry in _PROC.iterdir() if entry.name.isdigit())


def _instances(process: Path) -> int:
    with suppress(OSError):
        if process.stat().st_uid == 0:
            return sum(_is_inotify(descriptor) for descriptor in (process / "fd").iterdir())
    return 0


def _is_inotify(descriptor: Path) -> bool:
    with suppress(OSError):
        return str(descriptor.readlink()) == "anon_inode:inotify"
    return False
