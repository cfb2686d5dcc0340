"""Remove the locks that a killed Borg left on this machine, and let readers see that a writer needs their lock.

Borg names a lock after its host and process id, which prove nothing among containers. It keeps a dead lock with another
host name forever, and breaks a live lock of another PID namespace. So each container gets a host id of its own, and
each Borg inherits a shared ``flock``. If no process holds that, Borg's locks are stale.

The lock of a remote repository belongs to ``borg serve`` and is not touched.
"""

from __future__ import annotations

import fcntl
import json
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

from drkit.common import state

_HOST_PID_NAMESPACE = 0xEFFFFFFC
"""Linux's ``PROC_PID_INIT_INO``."""


def host_environment() -> dict[str, str]:
    """Return the variable that sets a container's host id. A host keeps the id that the user's own Borg has."""
    namespace = Path("/proc/self/ns/pid").stat().st_ino
    return {} if namespace == _HOST_PID_NAMESPACE else {"BORG_HOST_ID": f"{_container_prefix()}{namespace}"}


@cache
def _container_prefix() -> str:
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:  # hidden by systemd's ProcSubset=pid
        boot = secrets.token_hex(16)
    return f"drkit-{boot}-"


@contextmanager
def ownership_locks(cache_directory: Path, url: str) -> Iterator[list[int]]:
    """Remove stale locks from the cache and a local repository, and yield the descriptors that Borg must inherit."""
    cache_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with ExitStack() as stack:
        handles = [stack.enter_context((cache_directory / "drkit.lock").open("a+b")).fileno()]
        if state.try_lock(handles[0]):
            for directory in filter(Path.is_dir, cache_directory.iterdir()):
                shutil.rmtree(directory / "lock.exclusive", ignore_errors=True)
                (directory / "lock.roster").unlink(missing_ok=True)
        fcntl.flock(handles[0], fcntl.LOCK_SH)
        if not url.startswith("ssh://") and os.access(f"{url}/", os.R_OK):
            repository = stack.enter_context(state.open_directory(Path(url).resolve()))
            # Other machines and the user's own Borg may use the repository too, without this flock.
            if state.try_lock(repository):
                _remove_locks(Path(url), host_prefix=_container_prefix())
            fcntl.flock(repository, fcntl.LOCK_SH if host_environment() else fcntl.LOCK_UN)
            handles.append(repository)
        yield handles


class WriterSignal:
    """Shows to all drkit processes of this machine that one of them is writing to a repository, or waits to do so."""

    def __init__(self, cache_directory: Path) -> None:
        self._path = cache_directory / "writers.lock"

    @contextmanager
    def raised(self) -> Iterator[None]:
        """Announce a write for the duration of the block."""
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._path.open("a+b") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            yield

    def is_raised(self) -> bool:
        """Return whether any write is announced."""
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
        files = list(exclusive.glob("*"))
        holders = json.loads(roster.read_bytes() or "{}") if roster.exists() else {}
        hosts = [file.name for file in files] + [host for kind in holders.values() for host, *_ in kind]
        if hosts and all(host.startswith(host_prefix) for host in hosts):
            roster.unlink(missing_ok=True)
            for file in files:
                file.unlink()
            exclusive.rmdir()
