"""Comparing files with their items. An archive has a hash of each chunk, so nothing is downloaded for that."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from borg.archive import MetadataCollector

from drkit.sources.volumes.agent.repository import Chunks, Item, OpenRepository
from drkit.sources.volumes.agent.scan import find

HOST_LABEL = b"security.selinux"
"""This attribute belongs to the node and the pod, so it is neither restored nor compared."""
_EXTENDED = ("xattrs", "acl_access", "acl_default")
_COLLECTOR = MetadataCollector(
    noatime=True, noctime=True, nobirthtime=True, numeric_ids=True, noflags=True, noacls=False, noxattrs=False
)


def is_equal(repository: OpenRepository, item: Item, chunks: Chunks) -> bool:
    """Return whether the item's path has its content and metadata."""
    status = find(item.path)
    return status is not None and has_metadata(item, status) and has_content(repository, item, chunks, status)


def has_metadata(item: Item, status: os.stat_result) -> bool:
    """Compare type, mode, owner, modification time, extended attributes and ACLs."""
    if (status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns) != (
        item.mode,
        item.uid,
        item.gid,
        item.mtime,
    ):
        return False
    names = []
    with suppress(OSError):  # not every file system has attributes
        names = os.listxattr(item.path, follow_symlinks=False)
    return _extended(item) == (_extended(_COLLECTOR.stat_ext_attrs(status, item.path)) if names else {})


def _extended(attributes: Any) -> dict[object, bytes]:
    found = {name: attributes.get(name) for name in _EXTENDED if name in attributes}
    xattrs = found.pop("xattrs", {})
    return {**found, **{name: value or b"" for name, value in xattrs.items() if name != HOST_LABEL}}


def has_content(repository: OpenRepository, item: Item, chunks: Chunks, status: os.stat_result) -> bool:
    """Compare the type, and the data of a file, the target of a symlink or the number of a device."""
    if stat.S_IFMT(status.st_mode) != stat.S_IFMT(item.mode):
        return False
    if stat.S_ISLNK(item.mode):
        return bool(os.readlink(item.path) == item.source)  # noqa: PTH115 - a Path would normalize it
    if not stat.S_ISREG(item.mode):
        return bool(status.st_rdev == item.get("rdev", status.st_rdev))
    if status.st_size != sum(chunk.size for chunk in chunks):
        return False
    return all(compare_chunks(repository, item.path, chunks))


def compare_chunks(repository: OpenRepository, path: str, chunks: Chunks) -> Iterator[bool]:
    """Yield whether each chunk is at its place in a file."""
    handle = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        last = None
        last_id = b""
        for chunk in chunks:
            repository.controller.steps += 1
            if (data := os.read(handle, chunk.size)) != last:  # a hole is hashed once
                last = data
                last_id = repository.key.id_hash(data)
            yield last_id == chunk.id
    finally:
        os.close(handle)
