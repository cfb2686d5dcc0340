"""Extract a manifest export into a directory."""

from __future__ import annotations

import os
import shutil
from typing import TYPE_CHECKING

from drkit import state
from drkit.errors import TargetNotEmpty
from drkit.manifests.read import files

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path
    from typing import Any


def write_out(read: Callable[[int], bytes], details: Mapping[str, Any], directory: Path) -> int:
    """Atomically extract an export into a new private directory, and return the number of files.

    Raises:
        TargetNotEmpty: the directory exists.
        VerificationFailed: the archive does not match the descriptor's ``details``.
    """
    if os.path.lexists(directory):
        raise TargetNotEmpty(f"{directory} already exists; nothing was written", "choose another directory")
    partial = directory.with_name(f".{directory.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)  # left over from a killed run
    partial.mkdir(mode=0o700)
    count = 0
    try:
        for path, chunks in files(read, details):
            destination = partial / path
            _directory(destination.parent)
            handle = os.open(destination, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
            with os.fdopen(handle, "wb") as file:
                file.writelines(chunks)
            count += 1
        partial.rename(directory)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    state.sync_directory(directory.parent)
    return count


def _directory(path: Path) -> None:
    """Create a directory and its parents with mode 0700. ``Path.mkdir`` would not set the parents' mode."""
    if not path.exists():
        _directory(path.parent)
        path.mkdir(mode=0o700)
