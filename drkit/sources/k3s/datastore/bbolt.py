"""A streaming reader for bbolt databases that keeps only a few pages in memory.

bbolt (go.etcd.io/bbolt: internal/common/page.go, meta.go, inode.go, bucket.go) writes pages in no particular order, and
free pages keep their old content. The reader therefore records a checksum and counts for everything that looks like a
page, and walks the tree over these records afterwards. That walk never reaches a free page.
"""

from __future__ import annotations

import itertools
import struct
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache, lru_cache
from typing import Protocol

_MAGIC = 0xED0CDAED
_VERSION = 2
_PAGE = struct.Struct("<QHHI")  # page number, flags, element count, overflow page count
_META = struct.Struct("<IIIIQQQQQQ")
_BRANCH_ELEMENT = struct.Struct("<IIQ")  # key offset, key size, child page
_LEAF_ELEMENT = struct.Struct("<IIII")  # flags, key offset, key size, value size
_BUCKET = struct.Struct("<QQ")  # root page (0 for an inline bucket), sequence
_BRANCH = 0x01
_LEAF = 0x02
_IS_BUCKET = 0x01
_PAGE_SIZES = frozenset(1 << bits for bits in range(9, 17))
_MAX_PAGE_BYTES = 64 * 1024 * 1024
"""Includes overflow pages. etcd refuses requests above 1.5 MiB, and at least two keys share a page."""
_MAX_DEPTH = 64
_READ_BYTES = 1024 * 1024

_GENERATOR = 0x82F63B78
"""The Castagnoli polynomial, bit-reversed (RFC 3720, section 12.1)."""
_ONE = 0x80000000
"""The polynomial 1: the highest bit is the lowest power."""


class CorruptDatabase(Exception):
    """The input is not an intact bbolt database."""


class DatabaseInput(Protocol):
    """A readable stream of database bytes."""

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or no bytes at the end."""
        ...


class LeafVisitor(Protocol):
    """A callback for the contents of leaf pages."""

    def visit_leaf(self, page: int, elements: list[tuple[bytes, bytes]]) -> None:
        """Receive a page's keys and values in order. The page may be a free one with stale content."""
        ...


@dataclass(frozen=True)
class Crc32c:
    """The CRC-32C and length of a byte string."""

    checksum: int = 0
    size: int = 0

    def combine(self, other: Crc32c) -> Crc32c:
        """Return the checksum of these bytes followed by those of ``other``.

        A checksum is a polynomial over GF(2) modulo the generator, and appending bytes multiplies it by a power of x
        (as in zlib's ``crc32_combine``).
        """
        if not other.size:
            return self
        return Crc32c(_multiply_polynomials(_power(other.size), self.checksum) ^ other.checksum, self.size + other.size)


@dataclass(frozen=True)
class Bucket:
    """A bucket and a summary of its contents in key order."""

    name: bytes
    pages: tuple[int, ...]
    """The leaf pages. An inline bucket has a synthetic negative page number."""
    content: Crc32c
    """The checksum of all keys and values, concatenated."""
    count: int


@dataclass
class _Leaf:
    content: Crc32c
    count: int
    buckets: list[tuple[bytes, int]] = field(default_factory=list)


class BboltReader:
    """One pass over a database. Call ``run`` once, then ``buckets``.

    Any bytes that follow the database are left unread in ``source``.
    """

    def __init__(self, source: DatabaseInput, visitor: LeafVisitor) -> None:
        self._source = source
        self._visitor = visitor
        self._buffer = bytearray()
        self._start = 0
        self._remaining = 0
        self._pages = 0
        self.page_size = 0
        self._root = 0
        # Indexed by page number. Checksum, size and element count are set for leaves only.
        self._kinds = bytearray()
        self._checksums = array("I")
        self._sizes = array("Q")
        self._counts = array("I")
        self._children: dict[int, array[int]] = {}
        self._bucket_leaves: dict[int, _Leaf] = {}
        self._inline = 0
        self._inline_leaves: dict[int, _Leaf] = {}

    @property
    def size(self) -> int:
        """The database size in bytes."""
        return self._pages * self.page_size

    def run(self) -> None:
        """Read the whole database.

        Raises:
            CorruptDatabase: the input is truncated or is not a bbolt database.
        """
        self._read_meta()
        for number in range(self._pages):
            self._fill_buffer(self.page_size)
            self._kinds.append(0)
            self._checksums.append(0)
            self._sizes.append(0)
            self._counts.append(0)
            self._record_page(number)
            self._start += self.page_size

    def _fill_buffer(self, size: int) -> None:
        """Buffer at least ``size`` bytes from the current position."""
        if self._start > _READ_BYTES:
            del self._buffer[: self._start]
            self._start = 0
        while len(self._buffer) - self._start < size:
            block = self._source.read(min(_READ_BYTES, self._remaining))
            if not block:
                raise CorruptDatabase("the file is truncated")
            self._buffer += block
            self._remaining -= len(block)

    def _read_meta(self) -> None:
        """Read both meta pages and use the newer valid one."""
        self._remaining = _PAGE.size + _META.size
        self._fill_buffer(self._remaining)
        size = _META.unpack_from(self._buffer, _PAGE.size)[2]
        if size not in _PAGE_SIZES:
            raise CorruptDatabase("invalid bbolt header")
        self._remaining = 2 * size - len(self._buffer)
        self._fill_buffer(2 * size)
        metas = [meta for offset in (0, size) if (meta := self._parse_meta(offset + _PAGE.size))]
        if not metas:
            raise CorruptDatabase("both meta pages are invalid")
        transaction, self._root, self._pages, self.page_size = max(metas)
        total = self._pages * self.page_size
        if self._pages <= max(2, self._root) or self.page_size != size:
            raise CorruptDatabase(f"inconsistent meta pages (transaction {transaction})")
        self._remaining = total - len(self._buffer)

    def _parse_meta(self, offset: int) -> tuple[int, int, int, int] | None:
        magic, version, size, _, root, _, _, pages, transaction, checksum = _META.unpack_from(self._buffer, offset)
        checksummed = self._buffer[offset : offset + _META.size - 8]
        if (magic, version, checksum) != (_MAGIC, _VERSION, _fnv(checksummed)):
            return None
        return transaction, root, pages, size

    def _record_page(self, number: int) -> None:
        page_id, flags, count, overflow = _PAGE.unpack_from(self._buffer, self._start)
        size = (1 + overflow) * self.page_size
        if page_id != number or flags not in {_BRANCH, _LEAF} or size > _MAX_PAGE_BYTES:
            return
        if number + overflow >= self._pages:
            return  # a free page from when the database was larger
        self._fill_buffer(size)
        page = bytes(self._buffer[self._start : self._start + size])
        if flags == _BRANCH:
            children = _parse_branch(page, count)
            if children is not None:
                self._children[number] = children
                self._kinds[number] = _BRANCH
            return
        elements = _parse_leaf(page, count)
        if elements is not None:
            self._record_leaf(number, page, elements)

    def _record_leaf(self, number: int, page: bytes, elements: list[tuple[int, int, int, int]]) -> None:
        self._kinds[number] = _LEAF
        if any(flags & _IS_BUCKET for flags, _, _, _ in elements):
            self._bucket_leaves[number] = self._parse_bucket_leaf(page, elements)
            return
        content = _leaf_checksum(page, elements)
        self._checksums[number] = content.checksum
        self._sizes[number] = content.size
        self._counts[number] = len(elements)
        self._visitor.visit_leaf(number, [(page[start:mid], page[mid:end]) for _, start, mid, end in elements])

    def _parse_bucket_leaf(self, page: bytes, elements: list[tuple[int, int, int, int]]) -> _Leaf:
        leaf = _Leaf(Crc32c(), len(elements))
        for flags, start, mid, end in elements:
            if not flags & _IS_BUCKET or end - mid < _BUCKET.size:
                leaf.count = -1  # etcd never mixes keys and buckets; reported only if the page is reachable
                break
            root, _ = _BUCKET.unpack_from(page, mid)
            if root == 0:
                root = self._record_inline_bucket(page[mid + _BUCKET.size : end])
            leaf.buckets.append((page[start:mid], root))
        return leaf

    def _record_inline_bucket(self, page: bytes) -> int:
        """Record a bucket that is embedded in its parent's value, and return its synthetic page number."""
        self._inline -= 1
        elements = None
        if len(page) >= _PAGE.size:
            _, flags, count, _ = _PAGE.unpack_from(page, 0)
            elements = _parse_leaf(page, count) if flags == _LEAF else None
        if elements is not None and not any(flags & _IS_BUCKET for flags, _, _, _ in elements):
            self._inline_leaves[self._inline] = _Leaf(_leaf_checksum(page, elements), len(elements))
            self._visitor.visit_leaf(
                self._inline, [(page[start:mid], page[mid:end]) for _, start, mid, end in elements]
            )
        return self._inline

    def buckets(self) -> Iterator[Bucket]:
        """Yield the buckets in name order. Call ``run`` first.

        Raises:
            CorruptDatabase: the tree has a dangling or duplicate reference, or a layout that etcd never writes.
        """
        visited: set[int] = set()
        for number in self._walk_leaves(self._root, visited):
            leaf = self._bucket_leaves.get(number)
            if leaf is None or leaf.count < 0:
                if leaf is None and self._counts[number] == 0:
                    continue  # a database without buckets
                raise CorruptDatabase(f"root page {number} contains entries that are not buckets")
            for name, root in leaf.buckets:
                yield self._summarize_bucket(name, root, visited)

    def _summarize_bucket(self, name: bytes, root: int, visited: set[int]) -> Bucket:
        if root < 0:
            leaf = self._inline_leaves.get(root)
            if leaf is None:
                raise CorruptDatabase(f"the bucket {name!r} cannot be read")
            return Bucket(name, (root,), leaf.content, leaf.count)
        content = Crc32c()
        count = 0
        pages = tuple(self._walk_leaves(root, visited))
        for number in pages:
            if number in self._bucket_leaves:
                raise CorruptDatabase(f"the bucket {name!r} contains a nested bucket")
            content = content.combine(Crc32c(self._checksums[number], self._sizes[number]))
            count += self._counts[number]
        return Bucket(name, pages, content, count)

    def _walk_leaves(self, root: int, visited: set[int]) -> Iterator[int]:
        """Yield the leaves below a page in key order."""
        path = [iter((root,))]
        while path:
            number = next(path[-1], None)
            if number is None:
                path.pop()
                continue
            if number >= self._pages or number in visited or len(path) > _MAX_DEPTH:
                raise CorruptDatabase(f"invalid reference to page {number}")
            visited.add(number)
            kind = self._kinds[number]
            if kind == _LEAF:
                yield number
            elif kind == _BRANCH:
                path.append(iter(self._children[number]))
            else:
                raise CorruptDatabase(f"referenced page {number} is neither a branch nor a leaf")


def _fnv(content: bytes | bytearray) -> int:
    """Return the 64-bit FNV-1a hash, the checksum of meta pages."""
    value = 0xCBF29CE484222325
    for byte in content:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value


def _parse_branch(page: bytes, count: int) -> array[int] | None:
    """Return the child page numbers, or None if the page is not a valid branch."""
    end = _PAGE.size + count * _BRANCH_ELEMENT.size
    if not count or end > len(page):
        return None
    return array("Q", [child for _, _, child in _BRANCH_ELEMENT.iter_unpack(page[_PAGE.size : end])])


def _parse_leaf(page: bytes, count: int) -> list[tuple[int, int, int, int]] | None:
    """Return (flags, key start, value start, value end) per element, or None for an invalid leaf."""
    end = _PAGE.size + count * _LEAF_ELEMENT.size
    size = len(page)
    if end > size:
        return None
    elements = []
    offset = _PAGE.size
    for flags, position, key, value in _LEAF_ELEMENT.iter_unpack(page[_PAGE.size : end]):
        start = offset + position
        mid = start + key
        stop = mid + value
        if start < end or stop > size:
            return None
        elements.append((flags, start, mid, stop))
        offset += _LEAF_ELEMENT.size
    return elements


def _leaf_checksum(page: bytes, elements: list[tuple[int, int, int, int]]) -> Crc32c:
    """Return the checksum of all keys and values, which bbolt usually writes contiguously."""
    if not elements:
        return Crc32c()
    if all(left[3] == right[1] for left, right in itertools.pairwise(elements)):
        return crc32c(page[elements[0][1] : elements[-1][3]])
    return crc32c(b"".join(page[start:end] for _, start, _, end in elements))


def crc32c(content: bytes) -> Crc32c:
    """Return the CRC-32C (Castagnoli) of ``content``."""
    import google_crc32c  # noqa: PLC0415 - loads a library that few commands need

    return Crc32c(google_crc32c.value(content), len(content))


def _multiply_polynomials(left: int, right: int) -> int:
    product = 0
    bit = _ONE
    while left:
        if left & bit:
            product ^= right
            left ^= bit
        bit >>= 1
        right = (right >> 1) ^ _GENERATOR if right & 1 else right >> 1
    return product


@lru_cache(maxsize=16384)  # page lengths repeat often
def _power(size: int) -> int:
    """Return the power of x by which appending ``size`` bytes multiplies a checksum."""
    power = _ONE
    position = 3
    while size:
        if size & 1:
            power = _multiply_polynomials(_squared(position), power)
        size >>= 1
        position += 1
    return power


@cache
def _squared(position: int) -> int:
    """Return the polynomial x, squared ``position`` times."""
    if position == 0:
        return _ONE >> 1
    half = _squared(position - 1)
    return _multiply_polynomials(half, half)
