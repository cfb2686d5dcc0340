"""Builder of small bbolt databases with shuffled pages and free pages that contain stale data."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random

Pairs = list[tuple[bytes, bytes]]
PAGE = 512


@dataclass
class Layout:
    """The page layout of a database."""

    leaf_elements: int = 3
    inline: int = 2
    """Buckets with at most this many elements are stored inline in the parent's page."""
    stale: int = 2
    """The number of free pages after each used page."""


def revision(main: int, sub: int = 0, *, deleted: bool = False) -> bytes:
    """Encode a revision as a key of etcd's ``key`` bucket."""
    return struct.pack(">QsQ", main, b"_", sub) + (b"t" if deleted else b"")


def pair(key: bytes, value: bytes = b"") -> bytes:
    """Serialize an ``mvccpb.KeyValue``."""
    return b"\x0a" + _varint(len(key)) + key + b"\x2a" + _varint(len(value)) + value


def _varint(number: int) -> bytes:
    low = number & 0x7F
    high = number >> 7
    return bytes([low | 0x80]) + _varint(high) if high else bytes([low])


def database(buckets: Mapping[bytes, Pairs], shape: Layout, random: Random) -> bytes:
    """Build a database from buckets whose elements are in key order."""
    return _DatabaseWriter(shape, random).database(buckets)


def snapshot(content: bytes) -> bytes:
    """Append the checksum that etcd adds to a snapshot."""
    return content + hashlib.sha256(content).digest()


def _leaf(number: int, elements: Sequence[tuple[int, bytes, bytes]]) -> bytes:
    head = b""
    body = b""
    for index, (flags, key, value) in enumerate(elements):
        position = (len(elements) - index) * 16 + len(body)
        head += struct.pack("<IIII", flags, position, len(key), len(value))
        body += key + value
    return _page(number, 2, len(elements), head + body)


def _page(number: int, flags: int, count: int, content: bytes) -> bytes:
    overflow = -(-(16 + len(content)) // PAGE) - 1
    return (struct.pack("<QHHI", number, flags, count, max(0, overflow)) + content).ljust((1 + overflow) * PAGE, b"\0")


class _DatabaseWriter:
    def __init__(self, shape: Layout, random: Random) -> None:
        self._shape = shape
        self._random = random
        self._next = 2
        self._pages: dict[int, bytes] = {}

    def database(self, buckets: Mapping[bytes, Pairs]) -> bytes:
        elements = [(1, name, self._bucket(pairs)) for name, pairs in sorted(buckets.items())]
        root = self._tree(elements)
        body = b"".join(self._pages[number] for number in sorted(self._pages))
        total = 2 + len(body) // PAGE
        metas = [self._meta(number, root, total) for number in (0, 1)]
        return b"".join(metas) + body

    def _meta(self, number: int, root: int, total: int) -> bytes:
        header = struct.pack("<IIIIQQQQQ", 0xED0CDAED, 2, PAGE, 0, root, 0, 2**64 - 1, total, 7 + number)
        value = 0xCBF29CE484222325
        for byte in header:
            value = (value ^ byte) * 0x100000001B3 % 2**64
        return _page(number, 4, 0, header + struct.pack("<Q", value))

    def _bucket(self, pairs: Pairs) -> bytes:
        elements = [(0, key, value) for key, value in pairs]
        if len(pairs) <= self._shape.inline:
            inline = _leaf(0, elements)
            used = 16 + sum(16 + len(key) + len(value) for key, value in pairs)
            return struct.pack("<QQ", 0, 0) + inline[:used]
        return struct.pack("<QQ", self._tree(elements), 0)

    def _tree(self, elements: Sequence[tuple[int, bytes, bytes]]) -> int:
        size = self._shape.leaf_elements
        leaves = [elements[at : at + size] for at in range(0, len(elements), size)] or [[]]

        order = list(range(len(leaves)))
        self._random.shuffle(order)
        placed = {index: self._place(lambda number, i=index: _leaf(number, leaves[i])) for index in order}
        if len(leaves) == 1:
            return placed[0]

        children = []
        for index, leaf in enumerate(leaves):
            _flags, first_key, _value = leaf[0]
            children.append((first_key, placed[index]))
        return self._place(lambda number: _branch(number, children))

    def _place(self, make: object) -> int:
        assert callable(make)
        number = self._next
        content: bytes = make(number)
        self._pages[number] = content
        self._next += len(content) // PAGE
        for _ in range(self._shape.stale):
            self._add_stale_page(content)
        return number

    def _add_stale_page(self, template: bytes) -> None:
        """Add a free page that looks used and may claim the following pages as overflow."""
        number = self._next
        head = bytearray(template[:PAGE])
        struct.pack_into("<Q", head, 0, number)
        struct.pack_into("<I", head, 12, self._random.choice([0, 1, 3, 2**31]))
        self._pages[number] = bytes(head)
        self._next += 1


def _branch(number: int, children: Sequence[tuple[bytes, int]]) -> bytes:
    head = b""
    body = b""
    for index, (key, child) in enumerate(children):
        position = (len(children) - index) * 16 + len(body)
        head += struct.pack("<IIQ", position, len(key), child)
        body += key
    return _page(number, 1, len(children), head + body)
