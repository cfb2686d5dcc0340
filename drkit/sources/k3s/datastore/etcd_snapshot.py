"""The fingerprint of an etcd snapshot, computed in one pass.

A backup records it while the snapshot streams to the vault, and a verification computes it again to compare.

A snapshot is a bbolt database followed by its SHA-256. Revision, key count and hash equal those of ``etcdutl snapshot
status`` in etcd 3.6 (etcdutl/snapshot/v3_snapshot.go, Status).

etcd stores a history: its bucket ``key`` maps each revision to the key that was set or deleted in it. To count the keys
that exist, that history must be replayed in order. But pages arrive in any order, and which of them belong to the
bucket is known only at the end. So each revision is kept as an *event* of eight bytes: the hash of its key, with the
lowest bit set for a deletion.
"""

from __future__ import annotations

import hashlib
from array import array
from dataclasses import dataclass

from drkit.common.errors import VerificationFailed
from drkit.sources.k3s.datastore import bbolt
from drkit.sources.k3s.datastore.bbolt import DatabaseInput

BOOTSTRAP = b"/bootstrap/"
_TRAILER_BYTES = 32
_KEY_BUCKET = b"key"
"""The bucket with the keys, by revision (server/storage/schema/bucket.go)."""
_ALARM_BUCKET = b"alarm"
"""Has a key for each active alarm (server/storage/schema/alarm.go)."""
_REVISION_BYTES = 17
"""Eight bytes, "_", eight bytes; a tombstone adds "t" (server/storage/mvcc/revision.go)."""
_TOMBSTONE_BYTES = _REVISION_BYTES + 1
_MAIN_REVISION_BYTES = 8
_DELETED = 1
"""The bit of an event that marks a deletion."""

_KEY_FIELD = 0x0A
"""The protobuf tag of field 1 of mvccpb.KeyValue (length-delimited)."""
_VARINT_CONTINUES = 0x80
_VARINT_BITS = 7
_MAX_VARINT_BYTES = 5


@dataclass(frozen=True, kw_only=True)
class EtcdFingerprint:
    """The values by which a snapshot is verified.

    Attributes:
        keys: the number of keys at the newest revision.
        hash: the CRC-32C of all buckets, in hex.
        size: the database size in bytes.
        bootstrap: the keys of k3s's bootstrap data, each named after a hash of the token that decrypts it.
        has_alarm: etcd refuses all writes, because it has reached its quota or found damage.
    """

    revision: int
    keys: int
    hash: str
    size: int
    sha256: str
    bootstrap: tuple[str, ...]
    has_alarm: bool


def fingerprint_snapshot(source: DatabaseInput) -> EtcdFingerprint:
    """Read a snapshot to its end and return its fingerprint.

    Raises:
        VerificationFailed: the snapshot is invalid, truncated or has a wrong checksum.
    """
    hashing = _HashingReader(source)
    revisions = _Revisions()
    reader = bbolt.BboltReader(hashing, revisions)

    try:
        reader.run()

        digest = hashing.digest.hexdigest()
        trailer = _read_trailer(source)
        if trailer.hex() != digest:
            raise VerificationFailed(f"the snapshot's checksum is {trailer.hex() or 'missing'}, expected {digest}")

        return _summarize(reader, revisions, digest)
    except bbolt.CorruptDatabase as error:
        raise VerificationFailed(f"the snapshot is damaged: {error}") from error


def check_database(source: DatabaseInput) -> None:
    """Raise ``bbolt.CorruptDatabase`` unless a member's own database file is intact. It has no checksum at its end."""
    revisions = _Revisions()
    reader = bbolt.BboltReader(source, revisions)

    reader.run()

    # etcd replaces a missing or empty file with a valid one, and only then fails.
    if not _summarize(reader, revisions, digest="").bootstrap:
        raise bbolt.CorruptDatabase("it has no data of k3s")


class _HashingReader:
    def __init__(self, source: DatabaseInput) -> None:
        self._source = source
        self.digest = hashlib.sha256()

    def read(self, size: int) -> bytes:
        block = self._source.read(size)
        self.digest.update(block)
        return block


def _read_trailer(source: DatabaseInput) -> bytes:
    """Read the checksum after the database, and one byte more if there is one, so that extra data is noticed."""
    limit = _TRAILER_BYTES + 1
    trailer = b""

    while len(trailer) < limit:
        block = source.read(limit - len(trailer))
        if not block:
            break
        trailer += block

    return trailer


class _Revisions:
    """The events of each leaf page that may belong to the key bucket."""

    def __init__(self) -> None:
        self.newest: dict[int, int] = {}
        """The last revision on each page."""
        self.bootstrap: dict[int, str] = {}
        """The names of the bootstrap keys, by hash."""

        self._events = array("q")
        self._spans: dict[int, tuple[int, int]] = {}
        """Where the events of each page begin and end."""

    def visit_leaf(self, page: int, elements: list[tuple[bytes, bytes]]) -> None:
        begin = len(self._events)

        for revision, value in elements:
            if len(revision) == _REVISION_BYTES and not value:
                continue  # written by etcdutl snapshot restore --bump-revision

            is_deletion = len(revision) == _TOMBSTONE_BYTES
            key = _parse_key(value) if is_deletion or len(revision) == _REVISION_BYTES else None
            if key is None:
                del self._events[begin:]  # not a page of the key bucket
                return

            key_hash = hash(key) & ~_DELETED
            self._events.append((key_hash | _DELETED) if is_deletion else key_hash)
            if key.startswith(BOOTSTRAP):
                self.bootstrap[key_hash] = key.decode(errors="replace")

        if elements:
            last_revision, _ = elements[-1]
            self._spans[page] = (begin, len(self._events))
            self.newest[page] = int.from_bytes(last_revision[:_MAIN_REVISION_BYTES])

    def live_keys(self, pages: tuple[int, ...]) -> set[int]:
        """Replay the pages in order and return the hashes of the keys that remain."""
        keys: set[int] = set()

        for page in pages:
            if page not in self._spans:
                raise bbolt.CorruptDatabase(f"page {page} of the key bucket has invalid entries")

            begin, end = self._spans[page]
            for event in self._events[begin:end]:
                if event & _DELETED:
                    keys.discard(event & ~_DELETED)
                else:
                    keys.add(event)

        return keys


def _parse_key(value: bytes) -> bytes | None:
    """Return the key of a serialized mvccpb.KeyValue, or None if the value is not one."""
    if not value or value[0] != _KEY_FIELD:
        return None

    # After the tag comes the key's length as a varint: seven bits in each byte, the lowest first.
    size = 0
    shift = 0
    start = 1
    for byte in value[1 : 1 + _MAX_VARINT_BYTES]:
        size |= (byte & ~_VARINT_CONTINUES) << shift
        shift += _VARINT_BITS
        start += 1

        if not byte & _VARINT_CONTINUES:
            end = start + size
            return value[start:end] if end <= len(value) else None

    return None


def _summarize(reader: bbolt.BboltReader, revisions: _Revisions, digest: str) -> EtcdFingerprint:
    total = bbolt.Crc32c()
    keys: set[int] = set()
    revision = 0
    has_alarm = False

    for bucket in reader.buckets():
        total = total.combine(bbolt.crc32c(bucket.name)).combine(bucket.content)
        if bucket.name == _KEY_BUCKET and bucket.count:
            keys = revisions.live_keys(bucket.pages)
            revision = revisions.newest[bucket.pages[-1]]
        if bucket.name == _ALARM_BUCKET:
            has_alarm = bucket.count > 0

    bootstrap_keys = [name for key_hash, name in revisions.bootstrap.items() if key_hash in keys]

    return EtcdFingerprint(
        revision=revision,
        keys=len(keys),
        hash=f"{total.checksum:08x}",
        size=reader.size,
        sha256=digest,
        bootstrap=tuple(sorted(bootstrap_keys)),
        has_alarm=has_alarm,
    )
