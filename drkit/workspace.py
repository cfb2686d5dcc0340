"""Directories for the time of one piece of work: private, removed at its end, and after a crash by the next run."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

_NAME = re.compile(r"drkit-(\d{1,9})-.+")


@contextmanager
def workspace(parent: Path) -> Iterator[Path]:
    """Yield a private temporary directory under ``parent``, after removing those left by dead processes."""
    parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    remove_orphans(parent)
    directory = Path(tempfile.mkdtemp(prefix=f"drkit-{os.getpid()}-", dir=parent))
    try:
        yield directory
    finally:
        _remove(directory)


def remove_orphans(parent: Path) -> None:
    """Remove this user's workspaces under ``parent`` whose process no longer exists."""
    for directory in parent.glob("drkit-*"):
        match = _NAME.fullmatch(directory.name)
        with suppress(OSError):
            is_ours = os.geteuid() == directory.lstat().st_uid
            if match and is_ours and not directory.is_symlink() and not alive(int(match[1])):
                _remove(directory)


def _remove(directory: Path) -> None:
    try:
        shutil.rmtree(directory)
    except (OSError, RecursionError):
        # Untrusted code can leave trees that are unreadable or too deep for Python. Neither program follows links.
        for command in (["chmod", "-R", "u+rwX"], ["rm", "-rf"]):
            subprocess.run([*command, "--", str(directory)], stderr=subprocess.DEVNULL, check=False)


def alive(pid: int) -> bool:
    """Return whether a process with this id exists, regardless of its owner."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
