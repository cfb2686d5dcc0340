"""Comparing entries with their items. An archive has a hash of each chunk, so nothing is downloaded for that."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator

from drkit.sources.volumes.agent.repository import OpenRepository
from drkit.sources.volumes.agent.scan import open_regular, status_of
from drkit.vault.borg_internals.items import Chunks, Item
from drkit.vault.borg_internals.local_files import current_attributes, stored_attributes

SELINUX_LABEL = b"security.selinux"
"""This attribute belongs to the node and the pod, so it is neither restored nor compared."""


def is_equal(repository: OpenRepository, item: Item, chunks: Chunks) -> bool:
    """Return whether the entry at the item's path has the item's content and metadata."""
    status = status_of(item.path)
    return status is not None and has_metadata(item, status) and has_content(repository, item, chunks, status)


def has_metadata(item: Item, status: os.stat_result) -> bool:
    """Compare type, mode, owner, modification time, extended attributes and ACLs."""
    has_owner = status.st_uid == item.uid and status.st_gid == item.gid
    if not has_owner or status.st_mode != item.mode or status.st_mtime_ns != item.mtime:
        return False

    stored = stored_attributes(item)
    current = current_attributes(item.path, status) if _has_attributes(item.path) else {}
    stored.pop(SELINUX_LABEL, None)
    current.pop(SELINUX_LABEL, None)
    return stored == current


def _has_attributes(path: str) -> bool:
    try:
        return bool(os.listxattr(path, follow_symlinks=False))
    except OSError:  # not every file system has attributes
        return False


def has_content(repository: OpenRepository, item: Item, chunks: Chunks, status: os.stat_result) -> bool:
    """Compare the type, and the data of a file, the target of a symlink or the number of a device."""
    if stat.S_IFMT(status.st_mode) != stat.S_IFMT(item.mode):
        return False

    if stat.S_ISLNK(item.mode):
        return os.readlink(item.path) == item.source  # noqa: PTH115 - a Path would normalize it
    if not stat.S_ISREG(item.mode):
        return status.st_rdev == item.get("rdev", default=status.st_rdev)

    has_size = status.st_size == sum(chunk.size for chunk in chunks)
    return has_size and all(compare_chunks(repository, item.path, chunks))


def compare_chunks(repository: OpenRepository, path: str, chunks: Chunks) -> Iterator[bool]:
    """Yield whether each chunk is at its place in a file."""
    hashed_data = None
    actual_id = b""

    with open_regular(path) as handle:
        for chunk in chunks:
            repository.controller.steps += 1
            data = os.read(handle, chunk.size)
            if data != hashed_data:  # a hole consists of equal chunks, and is hashed only once
                hashed_data = data
                actual_id = repository.borg.chunk_id(data)

            yield actual_id == chunk.id
