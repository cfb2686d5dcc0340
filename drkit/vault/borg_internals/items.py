"""Borg's records of files, the only objects of Borg that leave this package.

A volume can have millions of them, so they are not converted. These protocols let mypy refuse any other attribute.
"""

from __future__ import annotations

import stat
from collections.abc import Sequence
from typing import Literal, Protocol, TypeVar

T = TypeVar("T")
OptionalField = Literal[
    "chunks", "source", "rdev", "xattrs", "acl_access", "acl_default", "bsdflags", "chunks_healthy", "hardlink_master"
]


class Chunk(Protocol):
    """A piece of a file: a keyed hash of its content, and its size in bytes."""

    id: bytes
    size: int


Chunks = Sequence[Chunk]


class Item(Protocol):
    """An entry of an archive: a file, a directory, a link or a device. Changing it affects only its extraction.

    Read an ``OptionalField`` with ``get``, or test for it with ``in``.

    Attributes:
        path: relative to the root of the backup, which is itself ``.``.
        mode: type and permissions, as in ``st_mode``.
        mtime: nanoseconds since 1970.
        chunks: the content of a regular file, unless it is a hard link.
        source: the target of a symlink, or the path of the earlier item to which this one is a hard link.
    """

    path: str
    mode: int
    uid: int
    gid: int
    mtime: int
    chunks: Chunks
    source: str
    xattrs: dict[bytes, bytes | None]

    def __contains__(self, field: OptionalField, /) -> bool: ...

    def get(self, field: OptionalField, /, default: T) -> T: ...


def chunks_of(item: Item) -> Chunks:
    """Return the content that an item itself has. Directories, devices and links have none."""
    return item.get("chunks", default=())


def is_hard_link(item: Item) -> bool:
    """Return whether an item is a further name of an earlier one, its ``source``."""
    return "source" in item and not stat.S_ISLNK(item.mode)


def may_have_links(item: Item) -> bool:
    """Return whether later items may be hard links to this one."""
    if stat.S_ISDIR(item.mode) or "source" in item:
        return False
    return item.get("hardlink_master", default=True)


def was_repaired(item: Item) -> bool:
    """Return whether ``borg check --repair`` has replaced lost chunks of a file with zeros."""
    return "chunks_healthy" in item


def drop_extended_metadata(item: Item) -> None:
    """Have an item extracted without its extended attributes, ACLs and flags."""
    for field in ("xattrs", "acl_access", "acl_default", "bsdflags"):
        if field in item:
            delattr(item, field)
