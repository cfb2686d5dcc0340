"""What the kernel lets the web process do, even as root: answer on its socket, read answers and write requests."""

from __future__ import annotations

import errno
import site
import sysconfig
import zoneinfo
from pathlib import Path

import drkit
from drkit.audit.runbook_pages import runbook_directory
from drkit.common.sandbox.supervisor import allow_list, forbid_new_privileges, landlock_version, restrict_paths
from drkit.common.seccomp import ALLOW, ERRNO, SeccompFilter
from drkit.service.schedule.console_supervisor import ConsoleDirectory

_LIBRARIES = ("/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/etc/ld.so.cache")
_DENIED_SYSCALLS = "execve socket bind kill tgkill shmget shmat shmctl link linkat symlink symlinkat"
"""The sandbox of a database allows these. Without the first two, a key could be neither used nor sent anywhere."""


def confine(directory: ConsoleDirectory, *, has_own_container: bool) -> None:
    """Restrict this process for good. Call this before it starts a thread, which would stay unrestricted.

    Args:
        has_own_container: whether the process can see no key anyway, and so can do without Landlock.

    Raises:
        OSError: the kernel has no Landlock, or libseccomp is missing.
    """
    allowed = allow_list(connect=False)
    denied = SeccompFilter(ALLOW)
    for call in _DENIED_SYSCALLS.split():
        denied.add(ERRNO | errno.EPERM, call)
    # Not sys.path: in a checkout it has the repository, where the user may keep drkit.yaml and its keys.
    code = [sysconfig.get_path("stdlib"), *site.getsitepackages(), Path(drkit.__file__).parent, runbook_directory()]
    readable = [*_LIBRARIES, *zoneinfo.TZPATH, *map(str, code), str(directory.answers)]
    forbid_new_privileges()
    if not has_own_container or landlock_version() > 0:
        restrict_paths(read=readable, write=[str(directory.requests)], sockets=[])
    denied.load()
    allowed.load()
