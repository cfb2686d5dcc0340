"""Unpacking a node's files on this machine."""

from __future__ import annotations

import errno
import os
import posixpath
from contextlib import ExitStack, suppress
from pathlib import Path

from drkit.common import state, tar
from drkit.common.errors import TargetNotEmpty, VerificationFailed
from drkit.common.tar import EntryReader, EntryType, TarEntry, TarInput

_BLOCK_BYTES = 256 * 1024
_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_NEW_FILE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_OWNER_BITS = 0o700


def unpack_node_files(source: TarInput, into: Path) -> list[Path]:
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
    root = os.open(into, _DIRECTORY_FLAGS)
    try:
        for entry, content in tar.read_tar(source):
            _write_entry(root, entry, content)
            if entry.kind is EntryType.DIRECTORY:
                modes[entry.name] = entry.mode
            else:
                written.append(into / entry.name)
        # Set directory modes last and innermost first, because a directory may be read-only.
        for name in sorted(modes, reverse=True):
            with ExitStack() as stack:
                os.fchmod(_open_directory(stack, root, name.split("/")), modes[name] & _OWNER_BITS | 0o500)
    except OSError as error:
        if error.errno in {errno.ELOOP, errno.ENOTDIR, errno.EEXIST, errno.EISDIR}:
            raise VerificationFailed(f"the archive has conflicting paths: {error.filename}") from error
        raise
    finally:
        os.close(root)
    state.sync_directory(into)
    return written


def _open_directory(stack: ExitStack, root: int, parts: list[str]) -> int:
    """Open a directory under ``root``, creating missing components."""
    current = root
    for part in parts:
        with suppress(FileExistsError):
            os.mkdir(part, mode=0o700, dir_fd=current)
        current = os.open(part, _DIRECTORY_FLAGS, dir_fd=current)
        stack.callback(os.close, current)
    return current


def _write_entry(root: int, entry: TarEntry, content: EntryReader) -> None:
    *parts, basename = entry.name.split("/")
    with ExitStack() as stack:
        match entry.kind:
            case EntryType.DIRECTORY:
                _open_directory(stack, root, [*parts, basename])
            case EntryType.FILE:
                handle = os.open(basename, _NEW_FILE_FLAGS, mode=0o600, dir_fd=_open_directory(stack, root, parts))
                with os.fdopen(handle, "wb") as file:
                    while block := content.read(_BLOCK_BYTES):
                        file.write(block)
                    file.flush()
                    os.fchmod(file.fileno(), entry.mode & _OWNER_BITS)
                    os.fsync(file.fileno())
            case EntryType.SYMLINK:
                os.symlink(confine_link(entry.name, entry.target), basename, dir_fd=_open_directory(stack, root, parts))
            case EntryType.OTHER:
                raise VerificationFailed(f"archive entry {entry.name!r} is not a file, directory or symlink")


def confine_link(name: str, target: str) -> str:
    """Return a relative symlink target that resolves to the same file and cannot escape the root."""
    parent = posixpath.dirname(f"/{name}")
    resolved = posixpath.normpath(posixpath.join(parent, target))
    return posixpath.relpath("/" + resolved.lstrip("/"), parent)
