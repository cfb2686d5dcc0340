"""The directory of a scratch server, and how to tell a fault of this machine from a fault of the backup.

A scratch server is a temporary database server into which drkit loads a backup. If it runs out of disk space or
memory, that says nothing about the backup. Such a *shortage* is therefore reported as ``PreflightFailed``.

Its files are in a *workspace*: a private temporary directory that is removed afterwards, or by the next run if drkit
is killed.
"""

from __future__ import annotations

import logging
import os
import pwd
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.state import workspace
from drkit.common.text_format import format_size

LOG = "log"
"""The file in a scratch workspace that takes the server's output."""
ROOM_HINT = "free disk space and memory on this machine, or set staging or TMPDIR to a directory on a larger disk"
_SHORTAGE = re.compile(
    r"No space left on device|Disk quota exceeded|File too large|[Dd]isk (?:is )?full|Too many open files"
    r"|[Oo]ut [Oo]f (?:shared )?[Mm]emory|Cannot allocate memory|terminated by signal 9"
)
_SYSTEM_TEMPORARY = ("/var/tmp", "/tmp")  # noqa: S108 - a workspace in it is private
"""In the order of preference: ``/tmp`` is often in memory."""
_RESERVED_BYTES = 16 * 1024 * 1024
_LOG_BYTES = 64 * 1024
_TEST_SECONDS = 60.0
_UNCHANGED = -1
"""As a user or group id for ``os.chown``."""

_log = logging.getLogger(__name__)


class ScratchDirectories(NamedTuple):
    """The directories in a workspace for a scratch server's own files, its socket and unpacked dumps."""

    server: Path
    sockets: Path
    dumps: Path


def find_shortage(text: str) -> str:
    """Return the words with which a program reports that this machine has run out of a resource, if any."""
    match = _SHORTAGE.search(text)
    return match.group() if match else ""


def require_room(directory: Path, needed: int = 0) -> None:
    """Raise ``PreflightFailed`` unless the directory's file system has ``needed`` bytes free, and a reserve."""
    free = shutil.disk_usage(directory).free
    required = needed + _RESERVED_BYTES
    if free >= required:
        return

    message = f"no room for a scratch server in {directory}: {format_size(free)} are free"
    if needed:
        message += f", and it needs about {format_size(required)}"
    raise PreflightFailed(message, ROOM_HINT)


def find_scratch_directory(preferred: Path | None, user: str | None = None) -> Path:
    """Return the first temporary directory that drkit can write to and ``user`` can enter.

    The order is ``preferred``, which is created if necessary, ``TMPDIR``, ``/var/tmp`` and ``/tmp``.

    Raises:
        PreflightFailed: none of them can be used.
    """
    candidates: list[Path] = []
    if preferred is not None:
        preferred.mkdir(mode=0o700, parents=True, exist_ok=True)
        candidates.append(preferred)
    if os.environ.get("TMPDIR"):
        candidates.append(Path(tempfile.gettempdir()))
    candidates.extend(map(Path, _SYSTEM_TEMPORARY))

    for candidate in candidates:
        if not os.access(candidate, os.W_OK):
            _log.info("not using %s for a scratch server: drkit cannot write to it", candidate)
        elif not can_enter(user, candidate):
            _log.info("not using %s for a scratch server: the server's user cannot enter it", candidate)
        else:
            return candidate.resolve()

    raise PreflightFailed(
        f"no directory for a scratch server that the user {user or 'of drkit'} can enter",
        "set TMPDIR or staging to such a directory",
    )


def can_enter(user: str | None, directory: Path) -> bool:
    """Return whether a user can reach the files in a directory. None stands for drkit's own user."""
    result = process.run(["test", "-x", str(directory)], deadline=_TEST_SECONDS, user=user)
    return result.status == 0


@contextmanager
def scratch_workspace(parent: Path) -> Iterator[Path]:
    """Yield a private directory. An error in the block becomes ``PreflightFailed`` if a shortage explains it.

    A client sees only a lost connection when its server runs out of disk space or memory.
    """
    with workspace(parent) as root:
        try:
            yield root
        except (DrkitError, OSError) as error:
            # A DrkitError has ``unreadable`` set if reading the archive from its vault has failed.
            is_unreadable_backup = getattr(error, "unreadable", None)
            has_known_cause = isinstance(error, PreflightFailed) or is_unreadable_backup
            if not has_known_cause:
                require_no_shortage(root, str(error))
            raise


def require_no_shortage(root: Path, message: str = "") -> None:
    """Raise ``PreflightFailed`` if the disk, the log or a message shows that a scratch server has run out of room."""
    require_room(root.parent)

    log_end = read_log_end(root / LOG)
    if shortage := find_shortage(f"{message}\n{log_end}"):
        raise PreflightFailed(f"the scratch server in {root.parent} failed: {shortage}", ROOM_HINT)


def read_log_end(log: Path) -> str:
    """Return the last 64 KiB of a log of any size, or an empty string if there is no log."""
    if not log.exists():
        return ""

    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _LOG_BYTES))
        return file.read(_LOG_BYTES).decode(errors="replace")


def make_directories(root: Path, user: str | None) -> ScratchDirectories:
    """Create a scratch server's directories in the workspace ``root``, all closed to other local users.

    Args:
        user: the user that the scratch server runs as, unless that is drkit's own. It may only read the dumps.
    """
    directories = ScratchDirectories(server=root / "server", sockets=root / "socket", dumps=root / "dumps")
    for directory in directories:
        directory.mkdir(mode=0o700)

    if user is None:
        return directories

    # drkit keeps owning the workspace, so that a later run may remove it.
    root.chmod(0o711)

    account = pwd.getpwnam(user)
    os.chown(directories.server, account.pw_uid, _UNCHANGED)
    os.chown(directories.sockets, account.pw_uid, _UNCHANGED)

    os.chown(directories.dumps, _UNCHANGED, account.pw_gid)
    directories.dumps.chmod(0o750)
    return directories
