"""Remove the locks that a killed Borg left on this machine, and let readers see that a writer needs their lock.

Borg names a lock after a "host id" and a process id, which prove nothing among containers. It keeps a dead lock with
another host id forever. With the same host id, it breaks a live lock whose process is in another PID namespace.

So each container gets a host id of its own, and drkit decides itself whether a lock is stale. Each Borg inherits a
shared ``flock``, which the kernel releases when the process dies. If drkit can take that ``flock`` exclusively, no Borg
is running, and the locks that it finds are stale. ``ownership_locks`` does this before each start of Borg.

The lock of a remote repository belongs to ``borg serve`` and is not touched here.
``drkit.borg_internals.lock_lease`` deals with it, and with the lock of a machine that has lost power.
"""

from __future__ import annotations

import fcntl
import json
import logging
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

from drkit.common import state

_log = logging.getLogger(__name__)

_INITIAL_PID_NAMESPACE = 0xEFFFFFFC
"""The inode of the PID namespace outside all containers: Linux's ``PROC_PID_INIT_INO``."""


def host_environment() -> dict[str, str]:
    """Return the variable that sets Borg's host id in a container. Elsewhere, keep the id of the user's own Borg."""
    namespace = Path("/proc/self/ns/pid").stat().st_ino
    if namespace == _INITIAL_PID_NAMESPACE:
        return {}
    return {"BORG_HOST_ID": f"{_container_prefix()}{namespace}"}


@cache
def _container_prefix() -> str:
    """Return the start of the host ids of all containers on this kernel, which see each other's ``flock``."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:  # hidden by systemd's ProcSubset=pid
        boot = secrets.token_hex(16)
    return f"drkit-{boot}-"


@contextmanager
def ownership_locks(cache_directory: Path, url: str) -> Iterator[list[int]]:
    """Remove stale locks from the cache and a local repository, and yield the file descriptors for Borg to inherit."""
    with ExitStack() as stack:
        handles = [stack.enter_context(_share_cache(cache_directory))]

        is_local_directory = not url.startswith("ssh://") and os.access(f"{url}/", os.R_OK)
        if is_local_directory:
            handles.append(stack.enter_context(_share_repository(Path(url))))

        yield handles


@contextmanager
def _share_cache(cache_directory: Path) -> Iterator[int]:
    cache_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (cache_directory / "drkit.lock").open("a+b") as file:
        is_unused = state.try_lock(file.fileno())
        if is_unused:
            for directory in filter(Path.is_dir, cache_directory.iterdir()):
                shutil.rmtree(directory / "lock.exclusive", ignore_errors=True)
                (directory / "lock.roster").unlink(missing_ok=True)

        fcntl.flock(file, fcntl.LOCK_SH)
        yield file.fileno()


@contextmanager
def _share_repository(directory: Path) -> Iterator[int]:
    # Other machines and the user's own Borg may use the repository too, without this flock. So it covers only the
    # locks of drkit's containers. Outside a container, Borg's lock is never removed here, and needs no flock.
    with state.open_directory(directory.resolve()) as handle:
        if state.try_lock(handle):
            _remove_locks(directory, host_prefix=_container_prefix())

        is_in_container = bool(host_environment())
        fcntl.flock(handle, fcntl.LOCK_SH if is_in_container else fcntl.LOCK_UN)
        yield handle


class SharedFlag:
    """A flag that all drkit processes of this machine see. It is raised as long as any living process raises it."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @contextmanager
    def raised(self) -> Iterator[int]:
        """Raise the flag during the block. A child that inherits the yielded file descriptor keeps it raised."""
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._path.open("a+b") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            yield file.fileno()

    def is_raised(self) -> bool:
        """Return whether any process raises the flag."""
        try:
            with self._path.open("r+b") as file:
                return not state.try_lock(file.fileno())
        except FileNotFoundError:
            return False


def _remove_locks(directory: Path, *, host_prefix: str) -> None:
    """Remove Borg's locks if each holder's host id has the prefix. Borg reports any lock that stays."""
    exclusive = directory / "lock.exclusive"
    roster = directory / "lock.roster"

    with suppress(OSError, ValueError, TypeError, AttributeError):
        # The exclusive lock is a directory with a file whose name starts with its holder's host id.
        holder_files = list(exclusive.glob("*"))
        holders = [file.name for file in holder_files] + _read_roster(roster)
        if not holders or not all(holder.startswith(host_prefix) for holder in holders):
            return

        _log.info("removing Borg's lock from a local repository: the container that held it has ended")
        roster.unlink(missing_ok=True)
        for file in holder_files:
            file.unlink()
        exclusive.rmdir()


def _read_roster(roster: Path) -> list[str]:
    """Return the host ids in a file such as ``{"shared": [[HOST_ID, PID, THREAD]], "exclusive": []}``."""
    if not roster.exists():
        return []

    holders_by_mode = json.loads(roster.read_bytes() or "{}")
    return [host_id for holders in holders_by_mode.values() for host_id, *_ in holders]
