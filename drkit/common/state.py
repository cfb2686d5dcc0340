"""drkit's files on this machine: state and cache directories, durable writes, locks and temporary directories.

A *workspace* is a temporary directory that its process keeps locked. If drkit is killed, the kernel releases the lock,
and the directory becomes an *orphan*. Opening the next workspace under the same parent removes it.

A named lock is a file in the state directory, so it binds the processes that use the same state directory.
"""

from __future__ import annotations

import fcntl
import json
import logging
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
from typing import IO, Literal, TypedDict

from drkit.common import formats
from drkit.common.errors import ConfigurationError
from drkit.common.waiting import poll

VERSION_FILE = "version"

_WORKSPACE_NAME = re.compile(r"drkit-\d{1,9}-.+")
"""Such as ``drkit-4711-x8k2m0qa``. The process id is only a hint for the user: a lock shows whether it is in use."""
_MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs", "devtmpfs"})
_LOCK_POLL_SECONDS = 0.1

_log = logging.getLogger(__name__)


class _LockHolder(TypedDict):
    """The JSON in a lock file. It serves only for messages, and remains after the lock is released."""

    pid: int
    activity: str
    since: str


def state_dir() -> Path:
    """Create and return ``$XDG_STATE_HOME/drkit``, for journals and run records that must survive a reboot.

    Raises:
        NewerFormat: see ``require_known_version``.
    """
    require_known_version()
    return _ensure_private_dir(state_path())


def state_path() -> Path:
    """Return where the state directory is, without creating or reading it."""
    return _xdg_dir("XDG_STATE_HOME", ".local/state") / "drkit"


def require_known_version() -> None:
    """Raise ``NewerFormat`` if the state directory has a later format. This drkit must not read or change it."""
    directory = state_path()

    with suppress(OSError, ValueError):  # a damaged file is reported like any other record
        version = int((directory / VERSION_FILE).read_bytes())
        formats.STATE.require_known(version, str(directory))


def cache_dir() -> Path:
    """Create and return ``$XDG_CACHE_HOME/drkit``, for data that can be fetched from the vaults again."""
    return _ensure_private_dir(_xdg_dir("XDG_CACHE_HOME", ".cache") / "drkit")


@contextmanager
def redirected(variable: Literal["XDG_STATE_HOME", "XDG_CACHE_HOME"], directory: Path) -> Iterator[None]:
    """Give the entire process another state or cache directory, below ``directory``, during the block."""
    original = os.environ.get(variable)
    os.environ[variable] = str(directory)

    try:
        yield
    finally:
        if original is None:
            del os.environ[variable]
        else:
            os.environ[variable] = original


def _xdg_dir(variable: str, default: str) -> Path:
    configured = os.environ.get(variable, "")
    if configured.startswith("/"):  # the XDG Base Directory Specification ignores relative paths
        return Path(configured)
    return Path.home() / default


def _ensure_private_dir(path: Path) -> Path:
    path.mkdir(mode=0o700, parents=True, exist_ok=True)

    # Only root can write there by mistake. Its files would then stop every later command of the owner.
    if os.geteuid() == 0 and (owner := path.stat().st_uid) != 0:
        raise ConfigurationError(
            f"{path} belongs to another user (uid {owner}), who could not use what root stores",
            f"run drkit as that user: sudo -u '#{owner}' drkit …",
        )

    return path


def is_in_memory(path: Path) -> bool:
    """Return whether a path, which need not exist, is on a file system that a reboot empties."""
    resolved = path.resolve()
    try:
        file_systems = _read_mounts()
    except OSError:
        return False

    for nearest in (resolved, *resolved.parents):
        if nearest in file_systems:
            return file_systems[nearest] in _MEMORY_FILE_SYSTEMS
    return False


def _read_mounts() -> dict[Path, str]:
    """Return the type of the file system at each mount point."""
    table = os.fsdecode(Path("/proc/self/mounts").read_bytes())

    file_systems = {}
    for line in table.splitlines():
        _device, escaped_path, file_system, *_ = line.split()
        mount_point = Path(escaped_path.replace("\\040", " "))
        file_systems[mount_point] = file_system
    return file_systems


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
                has_other_owner = template.st_uid != os.geteuid() or template.st_gid != os.getegid()
                if has_other_owner:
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
    on_wait: Callable[[str], None] = lambda _: None,
    shared: Path | None = None,
) -> Iterator[None]:
    """Hold the lock ``name``. The kernel releases it if the process dies.

    Args:
        name: any text without a slash.
        activity: what the holder is doing, shown to waiting processes.
        wait: seconds to wait for the lock. With 0, a busy lock is an error at once, and ``on_wait`` is not called.
        make_error: builds the timeout error from a description of the holder.
        on_wait: called once with that description if the lock is busy.
        shared: a directory to use instead of ``state_dir()``, common to all competing processes.
    """
    directory = _ensure_private_dir((shared or state_dir()) / "locks")
    with (directory / f"{name}.lock").open("a+", encoding="utf-8") as file:
        _acquire(file, wait, make_error, on_wait)
        _record_holder(file, activity)
        yield


@contextmanager
def shared_lock(name: str) -> Iterator[None]:
    """Hold the lock ``name`` together with any number of processes. ``exclusive_lock`` waits for all."""
    directory = _ensure_private_dir(state_dir() / "locks")
    with (directory / f"{name}.lock").open("ab") as file:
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
    if try_lock(file.fileno()):
        return

    if wait > 0:
        on_wait(_describe_holder(file))

    # Poll, because flock has no timeout and a blocking call in a thread cannot be canceled.
    is_acquired = poll(lambda: try_lock(file.fileno()), seconds=wait, interval=_LOCK_POLL_SECONDS)
    if not is_acquired:
        raise make_error(_describe_holder(file))


def try_lock(handle: int) -> bool:
    """Lock an open file or directory exclusively, or return False if it is locked already."""
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _record_holder(file: IO[str], activity: str) -> None:
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    holder = _LockHolder(pid=os.getpid(), activity=activity, since=now)

    file.seek(0)
    file.truncate()
    json.dump(holder, file)
    file.flush()


def _describe_holder(file: IO[str]) -> str:
    file.seek(0)
    try:
        holder: _LockHolder = json.load(file)
        return f"process {holder['pid']} ({holder['activity']}, since {holder['since']})"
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
    """Create a private directory, and lock it during the block. The directory remains afterwards.

    The lock tells ``remove_unlocked`` that the directory is in use. A process id could not do that, because it means
    nothing in another container that shares the directory.
    """
    _ensure_private_dir(parent)

    with ExitStack() as stack:
        # Until the new directory is locked, another process can take it for an orphan and remove it.
        while True:
            directory = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
            with suppress(FileNotFoundError):
                handle = stack.enter_context(open_directory(directory))
                if try_lock(handle) and directory.exists():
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
            belongs_to_user = os.fstat(handle).st_uid == os.geteuid()
            if belongs_to_user and try_lock(handle):
                _log.info("removing the directory %s: no process uses it any more", directory)
                _remove_tree(directory)


def _remove_tree(directory: Path) -> None:
    try:
        shutil.rmtree(directory)
    except (OSError, RecursionError):
        # Untrusted code can leave trees that are unreadable or too deep for Python. Neither program follows links.
        for command in (["chmod", "-R", "u+rwX"], ["rm", "-rf"]):
            subprocess.run([*command, "--", str(directory)], stderr=subprocess.DEVNULL, check=False)
