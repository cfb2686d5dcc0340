"""The directory of a scratch server, and how to tell a fault of this machine from a fault of the backup."""

from __future__ import annotations

import os
import pwd
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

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
"""The second one is often in memory."""
_RESERVED_BYTES = 16 * 1024 * 1024
_LOG_BYTES = 64 * 1024
_TEST_SECONDS = 60.0


def find_shortage(text: str) -> str:
    """Return the words with which a program reports that this machine has run out of a resource, if any."""
    match = _SHORTAGE.search(text)
    return match[0] if match else ""


def require_room(directory: Path, needed: int = 0) -> None:
    """Raise ``PreflightFailed`` unless the directory's file system has ``needed`` bytes free, and a reserve."""
    free = shutil.disk_usage(directory).free
    if free < needed + _RESERVED_BYTES:
        demand = f", and it needs about {format_size(needed + _RESERVED_BYTES)}" if needed else ""
        raise PreflightFailed(
            f"no room for a scratch server in {directory}: {format_size(free)} are free{demand}", ROOM_HINT
        )


def find_scratch_directory(preferred: Path | None, user: str | None = None) -> Path:
    """Return the first temporary directory that drkit can write to and ``user`` can enter."""
    if preferred is not None:
        preferred.mkdir(mode=0o700, parents=True, exist_ok=True)
    for candidate in (preferred, os.environ.get("TMPDIR") and tempfile.gettempdir(), *_SYSTEM_TEMPORARY):
        if candidate and os.access(candidate, os.W_OK) and can_enter(user, Path(candidate)):
            return Path(candidate).resolve()
    raise PreflightFailed(
        f"no directory for a scratch server that the user {user or 'of drkit'} can enter",
        "set TMPDIR or staging to such a directory",
    )


def can_enter(user: str | None, directory: Path) -> bool:
    """Return whether a user, by default drkit's own, can reach the files in a directory."""
    return process.run(["test", "-x", str(directory)], deadline=_TEST_SECONDS, user=user).status == 0


@contextmanager
def scratch_workspace(parent: Path) -> Iterator[Path]:
    """Yield a private directory. An error in the block becomes ``PreflightFailed`` if a shortage explains it.

    A client sees only a lost connection when its server runs out of disk space or memory.
    """
    with workspace(parent) as root:
        try:
            yield root
        except (DrkitError, OSError) as error:
            if isinstance(error, PreflightFailed) or getattr(error, "unreadable", None):
                raise
            require_no_shortage(root, str(error))
            raise


def require_no_shortage(root: Path, message: str = "") -> None:
    """Raise ``PreflightFailed`` if the disk, the log or a message shows that a scratch server has run out of room."""
    require_room(root.parent)
    if shortage := find_shortage(f"{message}\n{read_log_end(root / LOG)}"):
        raise PreflightFailed(f"the scratch server in {root.parent} failed: {shortage}", ROOM_HINT)


def read_log_end(log: Path) -> str:
    """Return the last part of a log of any size, or nothing if there is no log."""
    if not log.exists():
        return ""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _LOG_BYTES))
        return file.read(_LOG_BYTES).decode(errors="replace")


def make_directories(root: Path, user: str | None) -> tuple[Path, Path, Path]:
    """Create the directories for the server, its socket and unpacked dumps, all closed to other local users."""
    directory = root / "server"
    sockets = root / "socket"
    dumps = root / "dumps"
    for path in (directory, sockets, dumps):
        path.mkdir(mode=0o700)
    if user is not None:
        # drkit keeps owning the workspace, so that a later run may remove it.
        root.chmod(0o711)
        account = pwd.getpwnam(user)
        os.chown(directory, account.pw_uid, -1)
        os.chown(sockets, account.pw_uid, -1)
        os.chown(dumps, -1, account.pw_gid)
        dumps.chmod(0o750)
    return directory, sockets, dumps
