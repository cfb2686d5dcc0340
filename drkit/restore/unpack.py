"""A node's files out of the vault into a directory, for whoever rebuilds a server by hand. Nothing lands beside it.

The archive's root stands for the node's own. Directories and files are made one part of a path after the other, each
opened without following links, so that no link, in the archive or put there meanwhile, leads anything out.
"""

from __future__ import annotations

import errno
import os
import posixpath
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from drkit import archive, state
from drkit.archive import Kind
from drkit.errors import TargetNotEmpty, VerificationFailed

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.archive import Content, Entry, Source

_PIECE = 256 * 1024
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_OWNER_BITS = 0o700


def unpack(source: Source, into: Path) -> list[Path]:
    """Unpack a node's files with ``into`` as their root, and return the written files.

    Each path component is opened without following symlinks, so nothing can be written outside ``into``, even through a
    link that is created concurrently. Symlinks are rewritten to stay inside. Only the owner's permission bits are
    preserved; ownership is not.

    Raises:
        TargetNotEmpty: ``into`` is not empty. Nothing was written.
        VerificationFailed: the archive is corrupt or malicious. Earlier entries stay on disk.
    """
    into.mkdir(mode=0o700, parents=True, exist_ok=True)
    if any(into.iterdir()):
        raise TargetNotEmpty(f"{into} is not empty; nothing was written", "choose an empty directory")
    written: list[Path] = []
    modes: dict[str, int] = {}
    root = os.open(into, _DIRECTORY)
    try:
        for entry, content in archive.entries(source):
            _write(root, entry, content)
            if entry.kind is Kind.DIRECTORY:
                modes[entry.name] = entry.mode
            else:
                written.append(into / entry.name)
        # Set directory modes last and innermost first, because a directory may be read-only.
        for name in sorted(modes, reverse=True):
            with ExitStack() as stack:
                os.fchmod(_enter(stack, root, name.split("/")), modes[name] & _OWNER_BITS | 0o500)
    except OSError as error:
        if error.errno in {errno.ELOOP, errno.ENOTDIR, errno.EEXIST, errno.EISDIR}:
            raise VerificationFailed(f"the archive has conflicting paths: {error.filename}") from error
        raise
    finally:
        os.close(root)
    state.sync_directory(into)
    return written


def _enter(stack: ExitStack, root: int, parts: list[str]) -> int:
    """Open a directory under ``root``, creating missing components."""
    current = root
    for part in parts:
        with suppress(FileExistsError):
            os.mkdir(part, mode=0o700, dir_fd=current)
        current = os.open(part, _DIRECTORY, dir_fd=current)
        stack.callback(os.close, current)
    return current


def _write(root: int, entry: Entry, content: Content) -> None:
    *parts, basename = entry.name.split("/")
    with ExitStack() as stack:
        match entry.kind:
            case Kind.DIRECTORY:
                _enter(stack, root, [*parts, basename])
            case Kind.FILE:
                handle = os.open(basename, _NEW_FILE, mode=0o600, dir_fd=_enter(stack, root, parts))
                with os.fdopen(handle, "wb") as file:
                    while block := content.read(_PIECE):
                        file.write(block)
                    file.flush()
                    os.fchmod(file.fileno(), entry.mode & _OWNER_BITS)
                    os.fsync(file.fileno())
            case Kind.SYMLINK:
                os.symlink(contained(entry.name, entry.target), basename, dir_fd=_enter(stack, root, parts))
            case Kind.OTHER:
                raise VerificationFailed(f"archive entry {entry.name!r} is not a file, directory or symlink")


def contained(name: str, target: str) -> str:
    """Return a relative symlink target that resolves to the same file and cannot escape the root."""
    parent = posixpath.dirname(f"/{name}")
    resolved = posixpath.normpath(posixpath.join(parent, target))
    return posixpath.relpath("/" + resolved.lstrip("/"), parent)
