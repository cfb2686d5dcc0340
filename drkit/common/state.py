"""drkit's files on this machine: state and cache directories, durable writes, locks and temporary directories."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import stat
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from drkit.common.waiting import poll

_WORKSPACE_NAME = re.compile(r"drkit-\d{1,9}-.+")
"""The process id is only a hint for the user."""


def state_dir() -> Path:
    """Return the XDG state directory, for journals and run records that must survive a reboot."""
    return _ensure_private_dir(_xdg_dir("XDG_STATE_HOME", ".local/state") / "drkit")


def cache_dir() -> Path:
    """Return the XDG cache directory, for data that can be fetched from the vaults again."""
    return _ensure_private_dir(_xdg_dir("XDG_CACHE_HOME", ".cache") / "drkit")


def _xdg_dir(variable: str, default: str) -> Path:
    value = os.environ.get(variable, "")
    return Path(value) if value.startswith("/") else Path.home() / default


def _ensure_private_dir(path: Path) -> Path:
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    return path


def is_in_memory(path: Path) -> bool:
    """Return whether a path, which need not exist, is on a file system that a reboot empties."""
    resolved = path.resolve()
    file_system = ""
    with suppress(OSError):
        mounts = map(str.split, os.fsdecode(Path("/proc/self/mounts").read_bytes()).splitlines())
        types = {Path(fields[1].replace("\\040", " ")): fields[2] for fields in mounts}
        file_system = next((types[place] for place in (resolved, *resolved.parents) if place in types), "")
    return file_system in {"tmpfs", "ramfs", "devtmpfs"}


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


def sync_directory(path: Path) -> None:
    """Make a rename or creation in ``path`` survive a power cut."""
    handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


@contextmanager
def exclusive_lock(
    name: str,
    activity: str,
    wait: float,
    make_error: Callable[[str], Exception],
    on_wait: Callable[[str], None],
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
    directory = _ensure_private_dir((shared or state_dir()) / "locks")
    with (directory / f"{name}.lock").open("a+", encoding="utf-8") as file:
        _acquire(file, wait, make_error, on_wait)
        file.seek(0)
        file.truncate()
        json.dump(
            {"pid": os.getpid(), "activity": activity, "since": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())},
            file,
        )
        file.flush()
        yield


@contextmanager
def shared_lock(name: str) -> Iterator[None]:
    """Hold the machine-wide lock ``name`` together with any number of processes. ``exclusive_lock`` waits for all."""
    with (_ensure_private_dir(state_dir() / "locks") / f"{name}.lock").open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        yield


def lock_holder(name: str) -> str | None:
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
            return _describe_holder(file)
    return None


def _acquire(
    file: IO[str], wait: float, make_error: Callable[[str], Exception], on_wait: Callable[[str], None]
) -> None:
    # Poll, because flock has no timeout and a blocking call in a thread cannot be canceled.
    if try_lock(file.fileno()):
        return
    if wait > 0:
        on_wait(_describe_holder(file))
    # Poll, because flock has no timeout and a blocking call in a thread cannot be canceled.
    if not poll(lambda: try_lock(file.fileno()), seconds=wait, interval=0.1):
        raise make_error(_describe_holder(file))


def try_lock(handle: int) -> bool:
    """Lock an open file or directory exclusively, or return False if it is locked already."""
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _describe_holder(file: IO[str]) -> str:
    file.seek(0)
    try:
        record: dict[str, Any] = json.load(file)
        return f"process {record['pid']} ({record['activity']}, since {record['since']})"
    except (ValueError, KeyError, TypeError):
        return "another process"


@contextmanager
def workspace(parent: Path) -> Iterator[Path]:
    """Yield a private temporary directory under ``parent``, after removing those left by dead processes."""
    remove_orphans(parent)
    with owned_directory(parent, f"drkit-{os.getpid()}-") as directory:
        try:
            yield directory
        finally:
            _remove_tree(directory)


@contextmanager
def owned_directory(parent: Path, prefix: str) -> Iterator[Path]:
    """Create a private directory, and lock it during the block. Unlike a process id, a lock holds among containers."""
    _ensure_private_dir(parent)
    with ExitStack() as stack:
        while True:
            directory = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
            with suppress(FileNotFoundError):  # another process can remove it until it is locked
                if try_lock(stack.enter_context(open_directory(directory))) and directory.exists():
                    break
        yield directory


@contextmanager
def open_directory(directory: Path) -> Iterator[int]:
    """Yield a file descriptor for a directory, which must not be a symbolic link."""
    handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield handle
    finally:
        os.close(handle)


def remove_orphans(parent: Path) -> None:
    """Remove this user's workspaces under ``parent`` whose process has ended."""
    remove_unlocked(path for path in parent.glob("drkit-*") if _WORKSPACE_NAME.fullmatch(path.name))


def remove_unlocked(directories: Iterable[Path]) -> None:
    """Remove the directories that belong to this user and that ``owned_directory`` no longer locks."""
    for directory in directories:
        with suppress(OSError), open_directory(directory) as handle:
            if os.fstat(handle).st_uid == os.geteuid() and try_lock(handle):
                _remove_tree(directory)


def _remove_tree(directory: Path) -> None:
    try:
        shutil.rmtree(directory)
    except (OSError, RecursionError):
        # Untrusted code can leave trees that are unreadable or too deep for Python. Neither program follows links.
        for command in (["chmod", "-R", "u+rwX"], ["rm", "-rf"]):
            subprocess.run([*command, "--", str(directory)], stderr=subprocess.DEVNULL, check=False)
