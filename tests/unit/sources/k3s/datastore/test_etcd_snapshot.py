"""Reading an etcd snapshot in one pass and detecting corruption."""

from __future__ import annotations

import io
from random import Random

import google_crc32c
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from drkit.common.errors import VerificationFailed
from drkit.sources.interfaces.source_kind import compare_fingerprints
from drkit.sources.k3s.datastore import bbolt, etcd_snapshot
from tests.support.k3s.bbolt_builder import PAGE, Layout, Pairs, database, pair, revision, snapshot

KEYS = st.sampled_from([b"/registry/a", b"/registry/b", b"/bootstrap/0123456789ab", b"c" * 300])
HISTORY = st.lists(st.tuples(KEYS, st.booleans(), st.binary(max_size=1500)), max_size=30)
OTHERS = st.dictionaries(
    st.binary(min_size=1, max_size=20).filter(lambda name: name != b"key"),
    st.dictionaries(st.binary(min_size=1, max_size=40), st.binary(max_size=900), max_size=9),
    max_size=4,
)
SHAPES = st.builds(Layout, st.integers(1, 6), st.integers(0, 3), st.integers(0, 3))


class Trickle(io.BytesIO):
    """A stream that returns at most 700 bytes per read."""

    def read(self, size: int | None = -1) -> bytes:
        return super().read(700 if size is None or size < 0 else min(size, 700))


def key_bucket(history: list[tuple[bytes, bool, bytes]]) -> Pairs:
    """Return etcd's key bucket after a history of puts and deletes."""
    return [
        (revision(2 + index, deleted=deleted), pair(key) if deleted else pair(key, value))
        for index, (key, deleted, value) in enumerate(history)
    ]


def expected(buckets: dict[bytes, Pairs], history: list[tuple[bytes, bool, bytes]]) -> tuple[int, int, str, list[str]]:
    """Compute the revision, key count, hash and bootstrap keys with a naive reference implementation."""
    plain = b"".join(name + b"".join(key + value for key, value in pairs) for name, pairs in sorted(buckets.items()))
    live_keys: set[bytes] = set()
    for key, deleted, _ in history:
        (live_keys.discard if deleted else live_keys.add)(key)
    newest = len(history) + 1 if history else 0
    bootstrap = sorted(key.decode() for key in live_keys if key.startswith(b"/bootstrap/"))
    return newest, len(live_keys), f"{google_crc32c.value(plain):08x}", bootstrap


@given(HISTORY, OTHERS, SHAPES, st.randoms(use_true_random=False))
def test_snapshot_status_is_independent_of_page_layout(
    history: list[tuple[bytes, bool, bytes]], others: dict[bytes, dict[bytes, bytes]], shape: Layout, random: Random
) -> None:
    buckets = {b"key": key_bucket(history), **{name: sorted(pairs.items()) for name, pairs in others.items()}}
    content = database(buckets, shape, random)
    fingerprint = etcd_snapshot.fingerprint_snapshot(Trickle(snapshot(content)))
    assert (fingerprint.revision, fingerprint.keys, fingerprint.hash, list(fingerprint.bootstrap)) == expected(
        buckets, history
    )
    assert fingerprint.size == len(content)


@pytest.mark.parametrize(("alarms", "has_alarm"), [([], False), ([(b"\x08\x01\x10\x01", b"")], True)])
def test_alarm_is_noticed(alarms: Pairs, *, has_alarm: bool) -> None:
    buckets = {b"alarm": alarms, b"key": key_bucket([(b"/registry/a", False, b"v")])}
    content = database(buckets, Layout(), Random(7))  # noqa: S311 - a layout, not a secret

    assert etcd_snapshot.fingerprint_snapshot(io.BytesIO(snapshot(content))).has_alarm is has_alarm


def test_empty_entry_of_a_bumped_revision_is_no_damage() -> None:
    keys = [*key_bucket([(b"/registry/a", False, b"v")]), (revision(10**9), b"")]
    content = database({b"key": keys}, Layout(), Random(7))  # noqa: S311 - a layout, not a secret
    fingerprint = etcd_snapshot.fingerprint_snapshot(io.BytesIO(snapshot(content)))
    assert (fingerprint.revision, fingerprint.keys) == (10**9, 1)


SMALL = database(
    {
        b"key": key_bucket([(b"/registry/%d" % number, False, b"v" * 90) for number in range(12)]),
        b"meta": [(b"a", b"b")],
    },
    Layout(),
    Random(7),  # noqa: S311 - a layout, not a secret
)


@given(st.integers(0, len(SMALL) + 31), st.integers(0, 7))
def test_flipped_bit_is_detected(at: int, bit: int) -> None:
    damaged = bytearray(snapshot(SMALL))
    damaged[at] ^= 1 << bit
    with pytest.raises(VerificationFailed):
        etcd_snapshot.fingerprint_snapshot(io.BytesIO(bytes(damaged)))


@given(st.integers(0, len(SMALL) + 31))
def test_truncated_snapshot_is_detected(size: int) -> None:
    with pytest.raises(VerificationFailed):
        etcd_snapshot.fingerprint_snapshot(io.BytesIO(snapshot(SMALL)[:size]))


def test_trailing_bytes_are_detected() -> None:
    with pytest.raises(VerificationFailed):
        etcd_snapshot.fingerprint_snapshot(io.BytesIO(snapshot(SMALL) + b"\0"))


@given(st.integers(0, len(SMALL) - 1), st.binary(min_size=1, max_size=24))
def test_corruption_with_a_valid_checksum_neither_crashes_nor_hangs(at: int, bytes_: bytes) -> None:
    hostile = SMALL[:at] + bytes_ + SMALL[at + len(bytes_) :]
    assume(len(hostile) == len(SMALL))
    try:
        fingerprint = etcd_snapshot.fingerprint_snapshot(io.BytesIO(snapshot(hostile)))
    except VerificationFailed:
        return
    assert fingerprint.size <= len(SMALL)


def test_cyclic_page_tree_is_rejected() -> None:
    content = database({b"key": key_bucket([(b"/registry/a", False, b"v")] * 9)}, Layout(stale=0), Random(1))  # noqa: S311
    pages = [content[at : at + PAGE] for at in range(0, len(content), PAGE)]
    number = next(index for index, page in enumerate(pages) if page[8] == 1)
    circle = pages[number][:24] + number.to_bytes(8, "little") + pages[number][32:]
    hostile = b"".join([*pages[:number], circle, *pages[number + 1 :]])
    with pytest.raises(VerificationFailed, match="invalid reference"):
        etcd_snapshot.fingerprint_snapshot(io.BytesIO(snapshot(hostile)))


def test_other_file_formats_are_rejected() -> None:
    for content in (b"", b"hello", b"SQLite format 3\0" + bytes(8192), bytes(100_000)):
        with pytest.raises(VerificationFailed):
            etcd_snapshot.fingerprint_snapshot(io.BytesIO(snapshot(content)))


@given(st.lists(st.binary(max_size=3000), max_size=8))
def test_checksums_of_pieces_can_be_combined(pieces: list[bytes]) -> None:
    combined = bbolt.Crc32c()
    for piece in pieces:
        combined = combined.combine(bbolt.crc32c(piece))
    assert combined == bbolt.crc32c(b"".join(pieces))


def test_differences_are_reported_with_both_values() -> None:
    sealed = {"revision": 7, "hash": "00000001", "gone": 1}
    assert compare_fingerprints(sealed, {"revision": 7, "hash": "00000001", "gone": 1}) == []
    messages = compare_fingerprints(sealed, {"revision": 8, "hash": "00000001", "new": 2})
    assert messages == ["gone is None, expected 1", "new is 2, expected None", "revision is 8, expected 7"]
