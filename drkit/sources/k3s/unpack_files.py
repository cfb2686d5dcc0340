"""Unpacking a node's backed-up files into a directory on this machine, for ``drkit extract``.

The archive comes from a node, so its paths and links are untrusted.
"""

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
_OWNER_MAY_LIST = 0o500
_PATH_CONFLICTS = frozenset({errno.ELOOP, errno.ENOTDIR, errno.EEXIST, errno.EISDIR})
"""The errors of an entry whose path exists already, or leads through a symlink or a file."""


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

    root = os.open(into, _DIRECTORY_FLAGS)
    try:
        written = _write_entries(root, source)
    except OSError as error:
        if error.errno in _PATH_CONFLICTS:
            raise VerificationFailed(f"the archive has conflicting paths: {error.filename}") from error
        raise
    finally:
        os.close(root)

    state.sync_directory(into)
    return [into / name for name in written]


def _write_entries(root: int, source: TarInput) -> list[str]:
    """Write all entries under the directory descriptor ``root``, and return the names of the files and symlinks."""
    written: list[str] = []
    directory_modes: dict[str, int] = {}
    for entry, content in tar.read_tar(source):
        _write_entry(root, entry, content)
        if entry.kind is EntryType.DIRECTORY:
            directory_modes[entry.name] = entry.mode
        else:
            written.append(entry.name)

    # Set directory modes last and innermost first, because a directory may be read-only.
    for name in sorted(directory_modes, reverse=True):
        with ExitStack() as stack:
            directory = _open_directory(stack, root, name.split("/"))
            os.fchmod(directory, (directory_modes[name] & _OWNER_BITS) | _OWNER_MAY_LIST)

    return written


def _write_entry(root: int, entry: TarEntry, content: EntryReader) -> None:
    *parents, basename = entry.name.split("/")

    with ExitStack() as stack:
        match entry.kind:
            case EntryType.DIRECTORY:
                _open_directory(stack, root, [*parents, basename])
            case EntryType.FILE:
                directory = _open_directory(stack, root, parents)
                _write_file(directory, basename, content, mode=entry.mode & _OWNER_BITS)
            case EntryType.SYMLINK:
                target = confine_link(entry.name, entry.target)
                directory = _open_directory(stack, root, parents)
                os.symlink(target, basename, dir_fd=directory)
            case EntryType.OTHER:
                raise VerificationFailed(f"archive entry {entry.name!r} is not a file, directory or symlink")


def _write_file(directory: int, name: str, content: EntryReader, *, mode: int) -> None:
    descriptor = os.open(name, _NEW_FILE_FLAGS, mode=0o600, dir_fd=directory)
    with os.fdopen(descriptor, "wb") as file:
        while block := content.read(_BLOCK_BYTES):
            file.write(block)

        file.flush()
        os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())


def _open_directory(stack: ExitStack, root: int, components: list[str]) -> int:
    """Open a directory under ``root``, creating missing components. ``stack`` closes the returned descriptor."""
    current = root
    for component in components:
        with suppress(FileExistsError):
            os.mkdir(component, mode=0o700, dir_fd=current)
        current = os.open(component, _DIRECTORY_FLAGS, dir_fd=current)
        stack.callback(os.close, current)

    return current


def confine_link(name: str, target: str) -> str:
    """Return a relative symlink target that resolves to the same file and cannot escape the root.

    For the link ``etc/token``, both ``/var/token`` and ``../../../var/token`` become ``../var/token``.
    """
    parent = posixpath.dirname(f"/{name}")
    resolved = posixpath.normpath(posixpath.join(parent, target))
    return posixpath.relpath("/" + resolved.lstrip("/"), parent)
