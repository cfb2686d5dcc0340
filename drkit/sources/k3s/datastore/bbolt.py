"""A streaming reader for bbolt databases that keeps only a few pages in memory.

``etcd_snapshot`` uses it to check a snapshot on its way into or out of the vault. etcd's own tools would need the
snapshot as an unencrypted file.

bbolt is the storage engine of etcd. Its file is a sequence of pages of equal size:

- The first two are *meta* pages. The newer valid one names the root page and the number of pages.
- A *branch* page lists child pages, and a *leaf* page holds keys and values. Together they form B+ trees. A page whose
  content does not fit continues on the following *overflow* pages.
- A *bucket* is a named tree. The values of the root tree are buckets. A small bucket is *inline*: its only leaf is
  stored inside that value.

bbolt (go.etcd.io/bbolt: internal/common/page.go, meta.go, inode.go, bucket.go) writes pages in no particular order, and
free pages keep their old content. The reader therefore records a checksum and counts for everything that looks like a
page, and walks the tree over these records afterwards. That walk never reaches a free page.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache, lru_cache
from typing import NamedTuple, Protocol

_MAGIC = 0xED0CDAED
_VERSION = 2

_PAGE = struct.Struct("<QHHI")  # page number, flags, element count, overflow page count
# magic, version, page size, flags, root page, root sequence, free list, page count, transaction, checksum
_META = struct.Struct("<IIIIQQQQQQ")
_BRANCH_ELEMENT = struct.Struct("<IIQ")  # key offset, key size, child page
_LEAF_ELEMENT = struct.Struct("<IIII")  # flags, key offset, key size, value size
_BUCKET = struct.Struct("<QQ")  # root page (0 for an inline bucket), sequence

# The flags of a page.
_BRANCH = 0x01
_LEAF = 0x02
# The flag of a leaf's element.
_IS_BUCKET = 0x01

_META_PAGES = 2
_META_CHECKSUM_BYTES = 8
_PAGE_SIZES = frozenset(1 << bits for bits in range(9, 17))  # 512 bytes to 64 KiB
_USUAL_PAGE_SIZE = 4096
_MAX_PAGE_BYTES = 64 * 1024 * 1024
"""Includes overflow pages. etcd refuses requests above 1.5 MiB, and at least two keys share a page."""
_MAX_DEPTH = 64
_READ_BYTES = 1024 * 1024

_GENERATOR = 0x82F63B78
"""The Castagnoli polynomial, bit-reversed (RFC 3720, section 12.1)."""
_ONE = 0x80000000
"""The polynomial 1: the highest bit is the lowest power."""

_FNV_OFFSET_BASIS = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3
_UINT64_MASK = 0xFFFFFFFFFFFFFFFF

_Element = tuple[int, int, int, int]
"""An entry of a leaf: its flags, and the offsets of its key, its value and its end. A plain tuple, for speed."""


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

        shifted = _multiply_polynomials(_power(other.size), self.checksum)
        return Crc32c(shifted ^ other.checksum, self.size + other.size)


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
class _BucketLeaf:
    """A leaf whose values are buckets."""

    buckets: list[tuple[bytes, int]] = field(default_factory=list)
    """The name and the root page of each bucket."""
    has_other_entries: bool = field(default=False, kw_only=True)
    """etcd never mixes keys and buckets. But the page may be a free one, so this is an error only if it is reached."""


class _InlineLeaf(NamedTuple):
    content: Crc32c
    element_count: int


class _Meta(NamedTuple):
    """A valid meta page. The transaction comes first, so the newer of two is the greater."""

    transaction: int
    root: int
    page_count: int
    page_size: int


class BboltReader:
    """One pass over a database. Call ``run`` once, then ``buckets``.

    Any bytes that follow the database are left unread in ``source``.
    """

    def __init__(self, source: DatabaseInput, visitor: LeafVisitor) -> None:
        self._source = source
        self._visitor = visitor

        self._buffer = bytearray()
        self._start = 0  # where the current page begins in the buffer
        self._remaining = 0  # how many more bytes of the source are known to belong to the database

        # From the meta page.
        self._page_count = 0
        self.page_size = 0
        self._root = 0

        # Indexed by page number, in arrays to save memory. Checksum, size and element count are set for leaves only.
        self._kinds = bytearray()  # _BRANCH, _LEAF, or 0 for any other page
        self._checksums = array("I")
        self._sizes = array("Q")
        self._counts = array("I")
        self._children: dict[int, array[int]] = {}
        self._bucket_leaves: dict[int, _BucketLeaf] = {}

        # Inline buckets have no page of their own. They are numbered -1, -2, and so on.
        self._last_inline_number = 0
        self._inline_leaves: dict[int, _InlineLeaf] = {}

    @property
    def size(self) -> int:
        """The database size in bytes."""
        return self._page_count * self.page_size

    def run(self) -> None:
        """Read the whole database.

        Raises:
            CorruptDatabase: the input is truncated or is not a bbolt database.
        """
        self._read_meta()

        for number in range(self._page_count):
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
        # The page size in the first header says where the second meta page starts.
        self._remaining = _PAGE.size + _META.size
        self._fill_buffer(self._remaining)
        _magic, _version, page_size, *_ = _META.unpack_from(self._buffer, _PAGE.size)
        if page_size not in _PAGE_SIZES:
            page_size = _USUAL_PAGE_SIZE  # bbolt does without the first meta page if the second one is valid

        self._remaining = _META_PAGES * page_size - len(self._buffer)
        self._fill_buffer(_META_PAGES * page_size)
        metas = [self._parse_meta(page_start + _PAGE.size) for page_start in (0, page_size)]

        newest = max((meta for meta in metas if meta is not None), default=None)
        if newest is None:
            raise CorruptDatabase("both meta pages are invalid")
        if newest.page_count <= max(_META_PAGES, newest.root) or newest.page_size != page_size:
            raise CorruptDatabase(f"inconsistent meta pages (transaction {newest.transaction})")

        self._root = newest.root
        self._page_count = newest.page_count
        self.page_size = newest.page_size
        self._remaining = self.size - len(self._buffer)

    def _parse_meta(self, offset: int) -> _Meta | None:
        magic, version, size, _, root, _, _, pages, transaction, checksum = _META.unpack_from(self._buffer, offset)
        checksummed = self._buffer[offset : offset + _META.size - _META_CHECKSUM_BYTES]
        if (magic, version, checksum) != (_MAGIC, _VERSION, _fnv(checksummed)):
            return None

        return _Meta(transaction=transaction, root=root, page_count=pages, page_size=size)

    def _record_page(self, number: int) -> None:
        """Record the current page if it looks like a branch or a leaf. Other content is no error: it may be unused."""
        page_id, flags, count, overflow = _PAGE.unpack_from(self._buffer, self._start)
        size = (1 + overflow) * self.page_size
        if page_id != number or flags not in {_BRANCH, _LEAF} or size > _MAX_PAGE_BYTES:
            return
        if number + overflow >= self._page_count:
            return  # a free page from when the database was larger

        self._fill_buffer(size)
        page = bytes(self._buffer[self._start : self._start + size])

        if flags == _BRANCH:
            children = _parse_branch(page, count)
            if children is not None:
                self._children[number] = children
                self._kinds[number] = _BRANCH
        else:
            elements = _parse_leaf(page, count)
            if elements is not None:
                self._record_leaf(number, page, elements)

    def _record_leaf(self, number: int, page: bytes, elements: list[_Element]) -> None:
        self._kinds[number] = _LEAF
        if _has_buckets(elements):
            self._bucket_leaves[number] = self._parse_bucket_leaf(page, elements)
            return

        content = _leaf_checksum(page, elements)
        self._checksums[number] = content.checksum
        self._sizes[number] = content.size
        self._counts[number] = len(elements)

        self._visitor.visit_leaf(number, _keys_and_values(page, elements))

    def _parse_bucket_leaf(self, page: bytes, elements: list[_Element]) -> _BucketLeaf:
        leaf = _BucketLeaf()

        for flags, key_start, value_start, end in elements:
            if not flags & _IS_BUCKET or end - value_start < _BUCKET.size:
                leaf.has_other_entries = True
                break

            root, _sequence = _BUCKET.unpack_from(page, value_start)
            if root == 0:
                root = self._record_inline_bucket(page[value_start + _BUCKET.size : end])
            leaf.buckets.append((page[key_start:value_start], root))

        return leaf

    def _record_inline_bucket(self, page: bytes) -> int:
        """Record a bucket that is embedded in its parent's value, and return its synthetic page number.

        An invalid bucket gets a number but no record. That is an error only if ``buckets`` reaches it.
        """
        self._last_inline_number -= 1
        number = self._last_inline_number

        elements = _parse_inline_leaf(page)
        if elements is not None and not _has_buckets(elements):
            self._inline_leaves[number] = _InlineLeaf(_leaf_checksum(page, elements), len(elements))
            self._visitor.visit_leaf(number, _keys_and_values(page, elements))

        return number

    def buckets(self) -> Iterator[Bucket]:
        """Yield the buckets in name order. Call ``run`` first.

        Raises:
            CorruptDatabase: the tree has a dangling or duplicate reference, or a layout that etcd never writes.
        """
        visited: set[int] = set()

        for number in self._walk_leaves(self._root, visited):
            leaf = self._bucket_leaves.get(number)
            if leaf is None and self._counts[number] == 0:
                continue  # a database without buckets
            if leaf is None or leaf.has_other_entries:
                raise CorruptDatabase(f"root page {number} contains entries that are not buckets")

            for name, root in leaf.buckets:
                yield self._summarize_bucket(name, root, visited)

    def _summarize_bucket(self, name: bytes, root: int, visited: set[int]) -> Bucket:
        is_inline = root < 0
        if is_inline:
            leaf = self._inline_leaves.get(root)
            if leaf is None:
                raise CorruptDatabase(f"the bucket {name!r} cannot be read")
            return Bucket(name, (root,), leaf.content, leaf.element_count)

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
        # For each level from the root down, the pages that have yet to be visited.
        path = [iter((root,))]

        while path:
            number = next(path[-1], None)
            if number is None:
                path.pop()
                continue

            if number >= self._page_count or number in visited or len(path) > _MAX_DEPTH:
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
    value = _FNV_OFFSET_BASIS
    for byte in content:
        value = ((value ^ byte) * _FNV_PRIME) & _UINT64_MASK

    return value


def _parse_branch(page: bytes, count: int) -> array[int] | None:
    """Return the child page numbers, or None if the page is not a valid branch."""
    end = _PAGE.size + count * _BRANCH_ELEMENT.size
    if not count or end > len(page):
        return None

    return array("Q", [child for _, _, child in _BRANCH_ELEMENT.iter_unpack(page[_PAGE.size : end])])


def _parse_leaf(page: bytes, count: int) -> list[_Element] | None:
    """Return the elements, or None for an invalid leaf. All their headers come first, then the keys and values."""
    headers_end = _PAGE.size + count * _LEAF_ELEMENT.size
    page_end = len(page)
    if headers_end > page_end:
        return None

    elements = []
    header_start = _PAGE.size
    for flags, key_offset, key_size, value_size in _LEAF_ELEMENT.iter_unpack(page[_PAGE.size : headers_end]):
        key_start = header_start + key_offset
        value_start = key_start + key_size
        end = value_start + value_size
        if key_start < headers_end or end > page_end:
            return None

        elements.append((flags, key_start, value_start, end))
        header_start += _LEAF_ELEMENT.size

    return elements


def _parse_inline_leaf(page: bytes) -> list[_Element] | None:
    if len(page) < _PAGE.size:
        return None

    _, flags, count, _ = _PAGE.unpack_from(page, 0)
    return _parse_leaf(page, count) if flags == _LEAF else None


def _has_buckets(elements: list[_Element]) -> bool:
    return any(flags & _IS_BUCKET for flags, _, _, _ in elements)


def _keys_and_values(page: bytes, elements: list[_Element]) -> list[tuple[bytes, bytes]]:
    return [(page[key_start:value_start], page[value_start:end]) for _, key_start, value_start, end in elements]


def _leaf_checksum(page: bytes, elements: list[_Element]) -> Crc32c:
    """Return the checksum of all keys and values, which bbolt usually writes contiguously."""
    if not elements:
        return Crc32c()

    _, starts, _, ends = zip(*elements, strict=True)
    is_contiguous = starts[1:] == ends[:-1]
    if is_contiguous:
        return crc32c(page[starts[0] : ends[-1]])

    return crc32c(b"".join(page[start:end] for _, start, _, end in elements))


def crc32c(content: bytes) -> Crc32c:
    """Return the CRC-32C (Castagnoli) of ``content``."""
    import google_crc32c  # noqa: PLC0415 - loads a library that few commands need

    return Crc32c(google_crc32c.value(content), len(content))


def _multiply_polynomials(left: int, right: int) -> int:
    """Return the product modulo the generator, like zlib's ``multmodp``. In GF(2), addition is XOR."""
    product = 0
    bit = _ONE

    while left:
        if left & bit:
            product ^= right
            left ^= bit

        # Go on to the next power: multiply by x, and reduce if the result no longer fits.
        bit >>= 1
        right = (right >> 1) ^ _GENERATOR if right & 1 else right >> 1

    return product


@lru_cache(maxsize=16384)  # page lengths repeat often
def _power(size: int) -> int:
    """Return the power of x by which appending ``size`` bytes multiplies a checksum."""
    power = _ONE
    position = 3  # one byte multiplies by x to the 8th power, which is x squared three times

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
