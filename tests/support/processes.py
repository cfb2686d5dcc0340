"""Inspect the processes that a test started, through /proc."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from drkit.vault.borg_internals import guard


def descendants(pid: int) -> list[int]:
    pids: list[int] = []
    for child in _children(pid):
        pids += [child, *descendants(child)]
    return pids


def _children(pid: int) -> list[int]:
    children: list[int] = []
    with suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                children += map(int, (task / "children").read_text().split())
    return children


def command_line(pid: int) -> list[str]:
    """Return the arguments of a process, or an empty list if it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")
    except OSError:
        return []


def environment(pid: int) -> str:
    """Return the environment of a process, or an empty string if it has exited."""
    try:
        return Path(f"/proc/{pid}/environ").read_bytes().decode(errors="replace")
    except OSError:
        return ""


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False

    _, _, after_name = stat.rpartition(")")
    state, *fields = after_name.split()

    # The main thread can be a zombie while another one is still exiting, and holds the process's files and locks.
    thread_count = int(fields[16])
    return state != "Z" or thread_count > 1


def find_descendant(pid: int, program: str) -> int | None:
    """Return the first descendant of ``pid`` that runs ``program``, if any."""
    return next(find_descendants(pid, program), None)


def find_descendants(pid: int, program: str) -> Iterator[int]:
    """Yield the descendants of ``pid`` that run ``program``."""
    for child in descendants(pid):
        line = command_line(child)
        names = line[3:4] if line[2:3] == [guard.__file__] else line[:2]
        if any(Path(name).name == program for name in names):
            yield child


def stderr_so_far(child: subprocess.Popen[str]) -> str:
    """Return everything that the command has written to stderr, without blocking."""
    assert child.stderr is not None
    output = getattr(child, "stderr_so_far", "")
    os.set_blocking(child.stderr.fileno(), False)
    with suppress(BlockingIOError):
        output += os.read(child.stderr.fileno(), 65536).decode()
    child.stderr_so_far = output  # type: ignore[attr-defined]
    return output
