"""drkit's files on this machine: state and cache directories, durable writes, locks and temporary directories."""

from __future__ import annotations

import fcntl
import json
import os
import stat
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


def state_dir() -> Path:
    """Return the XDG state directory, for journals and run records that must survive a reboot."""
    return _private(_base("XDG_STATE_HOME", ".local/state") / "drkit")


def cache_dir() -> Path:
    """Return the XDG cache directory, for data that can be fetched from the vaults again."""
    return _private(_base("XDG_CACHE_HOME", ".cache") / "drkit")


def _base(variable: str, below_home: str) -> Path:
    value = os.environ.get(variable, "")
    return Path(value) if value.startswith("/") else Path.home() / below_home


def _private(path: Path) -> Path:
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    return path


def write_durably(path: Path, text: str, *, mode: int = 0o600, like: Path | None = None) -> None:
    """Replace ``path`` atomically and sync it to disk.

    Args:
        path: if this is a symbolic link, the link itself is replaced.
        like: a file whose owner and mode are copied, overriding ``mode``.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    handle, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(handle, "w", encoding="utf-8") as file:
            if like is not None:
                template = like.stat()
                mode = stat.S_IMODE(template.st_mode)
                if (template.st_uid, template.st_gid) != (os.geteuid(), os.getegid()):
                    os.fchown(handle, template.st_uid, template.st_gid)
            file.write(text)
            file.flush()
            os.fchmod(handle, mode)
            os.fsync(handle)
        Path(temporary).replace(path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def read_strings(path: Path) -> dict[str, str]:
    """Return the JSON object of strings in ``path``, or an empty dict if the file is missing or corrupt."""
    try:
        document = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return {str(key): str(value) for key, value in document.items()} if isinstance(document, dict) else {}


def sync_directory(path: Path) -> None:
    """Make a rename or creation in ``path`` survive a power cut."""
    handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


@contextmanager
def exclusive(
    name: str,
    doing: str,
    wait: float,
    refused: Callable[[str], Exception],
    waiting: Callable[[str], None],
    shared: Path | None = None,
) -> Iterator[None]:
    """Hold the machine-wide lock ``name``. The kernel releases it if the process dies.

    Args:
        name: any text without a slash.
        activity: what the holder is doing, shown to waiting processes.
        wait: seconds to wait for the lock.
        make_error: builds the timeout error from a description of the holder.
        on_wait: called once with that description if the lock is busy.
        shared: a directory to use instead of ``state_dir()``, common to all competing processes.
    """
    directory = _private((shared or state_dir()) / "locks")
    with (directory / f"{name}.lock").open("a+", encoding="utf-8") as file:
        _acquire(file, wait, refused, waiting)
        file.seek(0)
        file.truncate()
        json.dump(
            {"pid": os.getpid(), "doing": doing, "since": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}, file
        )
        file.flush()
        yield


def holder(name: str) -> str | None:
    """Describe the process that holds the lock ``name``, or return None if the lock is free."""
    try:
        file = (state_dir() / "locks" / f"{name}.lock").open(encoding="utf-8")
    except FileNotFoundError:
        return None
    with file:
        try:
            # A shared lock, so that two concurrent queries do not mistake each other for the holder.
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return _describe(file)
    return None


def _acquire(file: IO[str], wait: float, refused: Callable[[str], Exception], waiting: Callable[[str], None]) -> None:
    # Poll, because flock has no timeout and a blocking call in a thread cannot be canceled.
    deadline = time.monotonic() + wait
    notified = False
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            owner = _describe(file)
            if time.monotonic() >= deadline:
                raise refused(owner) from None
            if not notified:
                waiting(owner)
                notified = True
            time.sleep(0.1)
        else:
            return


def _describe(file: IO[str]) -> str:
    file.seek(0)
    try:
        record: dict[str, Any] = json.load(file)
        return f"process {record['pid']} ({record['doing']}, since {record['since']})"
    except (ValueError, KeyError, TypeError):
        return "another process"
