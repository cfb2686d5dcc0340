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
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


_WORKSPACE_NAME = re.compile(r"drkit-(\d{1,9})-.+")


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
    deadline = time.monotonic() + wait
    notified = False
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            owner = _describe_holder(file)
            if time.monotonic() >= deadline:
                raise make_error(owner) from None
            if not notified:
                on_wait(owner)
                notified = True
            time.sleep(0.1)
        else:
            return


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
    parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    remove_orphans(parent)
    directory = Path(tempfile.mkdtemp(prefix=f"drkit-{os.getpid()}-", dir=parent))
    try:
        yield directory
    finally:
        _remove_tree(directory)


def remove_orphans(parent: Path) -> None:
    """Remove this user's workspaces under ``parent`` whose process no longer exists."""
    for directory in parent.glob("drkit-*"):
        match = _WORKSPACE_NAME.fullmatch(directory.name)
        with suppress(OSError):
            is_ours = os.geteuid() == directory.lstat().st_uid
            if match and is_ours and not directory.is_symlink() and not pid_exists(int(match[1])):
                _remove_tree(directory)


def _remove_tree(directory: Path) -> None:
    try:
        shutil.rmtree(directory)
    except (OSError, RecursionError):
        # Untrusted code can leave trees that are unreadable or too deep for Python. Neither program follows links.
        for command in (["chmod", "-R", "u+rwX"], ["rm", "-rf"]):
            subprocess.run([*command, "--", str(directory)], stderr=subprocess.DEVNULL, check=False)


def pid_exists(pid: int) -> bool:
    """Return whether a process with this id exists, regardless of its owner."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
