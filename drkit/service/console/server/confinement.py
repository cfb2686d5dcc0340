"""What the kernel lets the web process do, even as root: answer on its socket, read answers and write requests.

Landlock restricts the files. Two seccomp filters restrict the system calls, and a call has to pass both: the allow list
of the sandbox for databases, and a deny list of those calls in it that the web process does not need.

The web process faces browsers, and applies this to itself before it serves one. Requests and answers are the files
that it exchanges with the worker, the process that has drkit's keys.
"""

from __future__ import annotations

import errno
import site
import sys
import sysconfig
import zoneinfo
from pathlib import Path

import drkit
from drkit.common.bundled_files import bundled_path
from drkit.common.sandbox.supervisor import allow_list, forbid_new_privileges, landlock_version, restrict_paths
from drkit.common.seccomp import ALLOW, ERRNO, SeccompFilter
from drkit.service.schedule.console_supervisor import ConsoleDirectory

_LIBRARIES = ("/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/etc/ld.so.cache")
_DENIED_SYSCALLS = "execve socket bind kill tgkill shmget shmat shmctl link linkat symlink symlinkat"
"""Without ``execve`` and ``socket``, an attacker could neither use a key nor send it anywhere."""


def confine(directory: ConsoleDirectory, *, has_own_container: bool) -> None:
    """Restrict this process for good. Call this before it starts a thread, which would stay unrestricted.

    Args:
        has_own_container: whether the process can see no key anyway, and so can do without Landlock.

    Raises:
        OSError: the kernel has no Landlock, or libseccomp is missing.
    """
    allow_filter = allow_list(connect=False)
    deny_filter = SeccompFilter(ALLOW)
    for call in _DENIED_SYSCALLS.split():
        deny_filter.add(ERRNO | errno.EPERM, call)

    # sys.path would allow too much. In a checkout it has the repository, where the user may keep drkit.yaml and keys.
    code = [
        sysconfig.get_path("stdlib"),
        *site.getsitepackages(),
        Path(drkit.__file__).parent,
        bundled_path("runbooks"),
    ]
    own_libraries = f"{sys.base_prefix}/lib"
    readable = [*_LIBRARIES, own_libraries, *zoneinfo.TZPATH, *map(str, code), str(directory.answers)]

    forbid_new_privileges()

    needs_landlock = not has_own_container
    if needs_landlock or landlock_version() > 0:
        restrict_paths(read=readable, write=[str(directory.requests)], sockets=[])

    deny_filter.load()
    allow_filter.load()
