"""Noticing that a volume's disk is not mounted. Its directory then exists, but is empty or stale."""

from __future__ import annotations

from pathlib import PurePosixPath

from drkit.common.errors import SourceFailed
from drkit.sources.volumes.claims import VolumeDirectory, parse_mount_table

_PROBE_SECONDS = 60.0
_SEPARATOR = "\n-\n"
_SCRIPT = f"""[ -d "$1" ] && [ ! -L "$1" ] || exit 1
cd -P -- "$1" && pwd -P && printf '{_SEPARATOR}' && cat /proc/mounts && printf '{_SEPARATOR}'
cat /etc/fstab 2>/dev/null || true
"""


def require_disk(directory: VolumeDirectory) -> str:
    """Return the mount point of the file system that has the volume.

    Raises:
        SourceFailed: the directory is missing, or ``/etc/fstab`` has a disk for it that is not mounted.
    """
    node = directory.node
    result = node.run(["sh", "-c", _SCRIPT, "sh", directory.path], deadline=_PROBE_SECONDS)
    parts = result.stdout.decode(errors="replace").split(_SEPARATOR, 2)
    if result.status != 0 or len(parts) != _SCRIPT.count(_SEPARATOR) + 1:
        raise SourceFailed(
            f"{node.name}: {directory.path} is not a readable directory", "check that its disk is mounted"
        )
    path, mounted, configured = PurePosixPath(parts[0].removesuffix("\n")), *map(parse_mount_table, parts[1:])
    above = [str(parent) for parent in (path, *path.parents)]
    for point in above:
        if point in mounted:
            return point
        if point in configured and "noauto" not in configured[point]:
            raise SourceFailed(
                f"{node.name}: the disk at {point} is in /etc/fstab, but is not mounted", f"on that node: mount {point}"
            )
    return "/"
