"""The size of a volume, and noticing that its disk is not mounted. Its directory then exists, but is empty or stale.

This is checked on the node before a backup, which would store the wrong files, and before a restore, which would
write to the wrong disk.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from pathlib import PurePosixPath
from typing import NamedTuple

from drkit.common import process, stall_timer
from drkit.common.errors import SourceFailed
from drkit.sources.volumes.agent.protocol import STAGING
from drkit.sources.volumes.claim_access import VolumeDirectory, parse_mount_table

_PROBE_SECONDS = 60.0
_MEASURE_SECONDS = 3600.0

# The script prints three sections: the directory without symlinks, the mount table, and /etc/fstab.
_SECTIONS = 3
_SEPARATOR = "\n-\n"
_SCRIPT = f"""[ -d "$1" ] && [ ! -L "$1" ] || exit 1
cd -P -- "$1" && pwd -P && printf '{_SEPARATOR}' && cat /proc/mounts && printf '{_SEPARATOR}'
cat /etc/fstab 2>/dev/null || true
"""
_COUNT_SCRIPT = """
find "$1" -xdev -type f -exec stat -c %s {} + | awk '{ bytes += $1 } END { printf "%.0f %.0f", NR, bytes }'
"""
# Prints the first entry that is no directory and passes the further tests of find.
_FIRST_FILE_SCRIPT = f"""[ -e "$1" ] || exit 0
cd -- "$1" && shift && find . -xdev -ignore_readdir_race \\
    '(' -path ./lost+found -o -path ./{STAGING} ')' -prune -o ! -type d "$@" -print -quit
"""
_FIRST_ENTRY_SCRIPT = 'cd -- "$1" && find . -mindepth 1 -maxdepth 1 ! -name lost+found ! -name "$2" -print -quit'
_ANY_PATH_SCRIPT = 'cd -- "$1" || exit 0; shift; for path; do if [ -e "$path" ] || [ -L "$path" ]; then echo; fi; done'


class FileCount(NamedTuple):
    """The number of regular files in a volume, and the sum of their sizes."""

    files: int
    bytes: int


def require_disk(directory: VolumeDirectory) -> str:
    """Return the mount point of the file system that has the volume.

    Raises:
        SourceFailed: the directory is missing, or ``/etc/fstab`` has a disk for it that is not mounted.
    """
    node = directory.node
    result = node.run(["sh", "-c", _SCRIPT, "sh", directory.path], deadline=_PROBE_SECONDS)
    sections = result.stdout.decode(errors="replace").split(_SEPARATOR, maxsplit=_SECTIONS - 1)
    if result.status != 0 or len(sections) != _SECTIONS:
        raise SourceFailed(
            f"{node.name}: {directory.path} is not a readable directory",
            "check that its disk is mounted; if it is a symlink, replace that with a bind mount;"
            " if it was deleted, drkit undo brings it back",
        )

    real_path, mount_table, fstab = sections
    path = PurePosixPath(real_path.removesuffix("\n"))
    mounted = parse_mount_table(mount_table)
    configured = parse_mount_table(fstab)

    # On the way up to the root, the first mount point decides.
    for ancestor in map(str, (path, *path.parents)):
        if ancestor in mounted:
            return ancestor
        if ancestor in configured and "noauto" not in configured[ancestor]:
            raise SourceFailed(
                f"{node.name}: the disk at {ancestor} is in /etc/fstab, but is not mounted",
                f"on that node: mount {ancestor}",
            )

    return "/"


def count_files(directory: VolumeDirectory) -> FileCount:
    """Count a volume's files on its node, or raise ``SourceFailed``."""
    node = directory.node
    failure = f"{node.name}: cannot count the files in {directory.path}"

    try:
        with stall_timer.own_deadline():
            result = node.run(["sh", "-c", _COUNT_SCRIPT, "sh", directory.path], deadline=_MEASURE_SECONDS)
    except process.DeadlineExceeded as error:
        raise SourceFailed(f"{failure} in time", "check the node's disk") from error

    files, _, size = result.stdout.partition(b" ")
    is_count = files.isdigit() and size.isdigit()
    # A file that is deleted meanwhile also causes a message, but the others are still counted.
    has_only_errors = files == b"0" and bool(result.stderr)
    if not is_count or has_only_errors:
        raise SourceFailed(f"{failure}: {process.tail(result.stderr)}", "check that the node has find, stat and awk")

    return FileCount(files=int(files), bytes=int(size))


def has_file_before(directory: VolumeDirectory, time: datetime | None) -> bool:
    """Return whether a volume has a file, and with ``time``, one that has not changed since.

    Raises:
        SourceFailed: its files cannot be listed.
    """
    tests = ["!", "-newerct", f"@{time.timestamp():.0f}"] if time else []
    return _prints_anything(directory, _FIRST_FILE_SCRIPT, tests)


def has_entries(directory: VolumeDirectory, *, ignoring: str = "") -> bool:
    """Return whether a volume has more than ``lost+found`` and one further name. It may raise ``SourceFailed``.

    Unlike with ``has_file_before``, an empty directory counts.
    """
    return _prints_anything(directory, _FIRST_ENTRY_SCRIPT, [ignoring])


def has_any_path(directory: VolumeDirectory, paths: Sequence[str]) -> bool:
    """Return whether a volume has one of these entries, given from its root. It may raise ``SourceFailed``."""
    return _prints_anything(directory, _ANY_PATH_SCRIPT, paths)


def _prints_anything(directory: VolumeDirectory, script: str, arguments: Sequence[str]) -> bool:
    node = directory.node
    failure = f"{node.name}: the files in {directory.path} cannot be listed"

    try:
        with stall_timer.own_deadline():
            result = node.run(["sh", "-c", script, "sh", directory.path, *arguments], deadline=_MEASURE_SECONDS)
    except process.DeadlineExceeded as error:
        raise SourceFailed(f"{failure} in time", "check the node's disk") from error

    if result.status != 0:
        raise SourceFailed(f"{failure}: {process.tail(result.stderr)}", "check the node's disk")
    return bool(result.stdout)


def measure_bytes(directory: VolumeDirectory) -> int:
    """Return the space that a volume's files take on its disk, or 0 if the node cannot tell in time."""
    try:
        with stall_timer.own_deadline():
            result = directory.node.run(["du", "-skx", "--", directory.path], deadline=_MEASURE_SECONDS)
    except process.DeadlineExceeded:
        return 0

    # du fails if a file is deleted meanwhile, and prints its total all the same.
    kibibytes, _, _ = result.stdout.partition(b"\t")
    return int(kibibytes) * 1024 if kibibytes.isdigit() else 0


def measure_free_bytes(directory: VolumeDirectory) -> int | None:
    """Return the space that root can use on a volume's disk, or None if the node cannot tell."""
    result = directory.node.run(["stat", "-f", "-c", "%f %S", directory.path], deadline=_MEASURE_SECONDS)
    blocks, _, block_bytes = result.stdout.strip().partition(b" ")

    return int(blocks) * int(block_bytes) if blocks.isdigit() and block_bytes.isdigit() else None
