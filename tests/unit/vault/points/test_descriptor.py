"""Tests for encoding, signing and decoding descriptors and their summaries."""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.clock import parse_timestamp
from drkit.common.errors import BackupFailed, DrkitError, NewerFormat, VerificationFailed, WrongKey
from drkit.common.values import to_document
from drkit.vault.points.descriptor import (
    FAILED,
    OK,
    Descriptor,
    SourceEntry,
    Verification,
    canonical_json,
    decode_descriptor,
    decode_summary,
    decode_verification,
    encode_descriptor,
    encode_summary,
    encode_verification,
)
from drkit.vault.points.signing import require_known_record
from tests.support import builders

SIGNER = builders.signer()
VERIFIER = builders.verifier(SIGNER)
ODD = builders.source(
    'database/Größe {now} "x"\n数据', details={"fingerprint": {"tables": {'public."a b"': {"rows": 3}}}}
)
SEALED = builders.descriptor(sources=(ODD, builders.failed("database/gone")))
TEXT = encode_descriptor(SEALED, SIGNER)
COMMENT = encode_summary(SEALED, TEXT, SIGNER)

_NAMES = st.text(st.characters(exclude_categories=["Cs"]), max_size=30)
_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | _NAMES,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_NAMES, inner, max_size=3),
    max_leaves=8,
)
_SOURCES = st.builds(
    SourceEntry,
    name=_NAMES.filter(bool),
    kind=st.just("database"),
    vault=st.just("databases"),
    status=st.sampled_from([OK, FAILED]),
    size=st.integers(0, 2**63),
    sha256=_NAMES,
    error=_NAMES,
    details=st.dictionaries(_NAMES, _JSON, max_size=3),
)


def _sha256(text: bytes) -> str:
    return hashlib.sha256(text).hexdigest()


def _comment(body: bytes, signature: str | None = None) -> str:
    packed = base64.urlsafe_b64encode(zlib.compress(body)).decode()
    return f"drkit1.{packed}.{SIGNER.sign(body) if signature is None else signature}"


@given(st.lists(_SOURCES, max_size=4), _NAMES, st.dictionaries(_NAMES, _JSON, max_size=3))
def test_descriptor_and_summary_round_trip(sources: list[SourceEntry], cluster: str, versions: dict[str, Any]) -> None:
    sealed = SEALED.replace(sources=tuple(sources), cluster=cluster, versions=versions)
    text = encode_descriptor(sealed, SIGNER)
    assert decode_descriptor(text, VERIFIER, _sha256(text)) == sealed
    summary = decode_summary(encode_summary(sealed, text, SIGNER), VERIFIER)
    assert (summary.id, summary.cluster, summary.complete) == (sealed.id, cluster, sealed.complete)
    assert summary.sources == tuple(source.replace(details={}) for source in sources)
    assert summary.sha256 == _sha256(text)


@given(st.integers(0, len(TEXT) - 1), st.integers(1, 255))
def test_changed_byte_is_rejected(position: int, difference: int) -> None:
    changed = bytearray(TEXT)
    changed[position] ^= difference
    with pytest.raises(VerificationFailed):
        decode_descriptor(bytes(changed), VERIFIER, _sha256(TEXT))


@given(st.integers(0, len(TEXT) - 1), st.integers(1, 255))
def test_signature_protects_content_when_the_checksum_is_forged(position: int, difference: int) -> None:
    changed = bytearray(TEXT)
    changed[position] ^= difference
    try:
        decoded = decode_descriptor(bytes(changed), VERIFIER, _sha256(bytes(changed)))
    except (VerificationFailed, WrongKey):
        return
    assert decoded == SEALED


@given(st.integers(0, len(COMMENT) - 1), st.characters(exclude_categories=["Cs"]))
def test_changed_comment_is_rejected_or_decodes_identically(position: int, character: str) -> None:
    changed = COMMENT[:position] + character + COMMENT[position + 1 :]
    try:
        decoded = decode_summary(changed, VERIFIER)
    except (VerificationFailed, WrongKey):
        return
    assert decoded == decode_summary(COMMENT, VERIFIER)


@given(st.text() | st.text().map("drkit1.".__add__) | st.binary().map(lambda body: _comment(body, "AAAA")))
def test_arbitrary_comment_raises_a_drkit_error(comment: str) -> None:
    with pytest.raises(DrkitError):
        decode_summary(comment, VERIFIER)


def test_truncated_comment_is_rejected() -> None:
    for length in range(len(COMMENT)):
        with pytest.raises(VerificationFailed):
            decode_summary(COMMENT[:length].rstrip("="), VERIFIER)


def test_decompression_bomb_is_rejected() -> None:
    bomb = _comment(b" " * (64 * 1024 * 1024))
    assert len(bomb) < 100_000
    with pytest.raises(VerificationFailed, match="malformed"):
        decode_summary(bomb, VERIFIER)


def test_deeply_nested_json_is_rejected() -> None:
    body = b"[" * 100_000
    with pytest.raises(VerificationFailed):
        decode_summary(_comment(body), VERIFIER)
    with pytest.raises(VerificationFailed):
        decode_descriptor(body, VERIFIER, _sha256(body))


def test_untrusted_key_is_rejected() -> None:
    other = builders.signer(2)
    text = encode_descriptor(SEALED, other)
    with pytest.raises(WrongKey, match="not trusted"):
        decode_descriptor(text, VERIFIER, _sha256(text))
    with pytest.raises(WrongKey, match="not trusted"):
        decode_summary(encode_summary(SEALED, text, other), VERIFIER)


def test_signature_must_match_the_claimed_key() -> None:
    document = json.loads(TEXT)
    document["signature"] = builders.signer(2).sign(canonical_json(document["descriptor"]))
    text = json.dumps(document).encode()
    with pytest.raises(VerificationFailed):
        decode_descriptor(text, VERIFIER, _sha256(text))


def test_unknown_format_is_rejected() -> None:
    body = {**to_document(SEALED), "format": 3}
    signature = SIGNER.sign(canonical_json(body))
    text = json.dumps({"descriptor": body, "key": SIGNER.public, "signature": signature}).encode()
    with pytest.raises(NewerFormat, match="format 3"):
        decode_descriptor(text, VERIFIER, _sha256(text))


def test_newer_record_counts_only_with_a_trusted_signature() -> None:
    body = canonical_json({"format": 2, "kind": "verified", "key": SIGNER.public, "record": "another shape"})
    unsigned = f"drkit1-verified.{base64.urlsafe_b64encode(body).decode()}"

    require_known_record(f"{unsigned}.{SIGNER.sign(b'something else')}", VERIFIER)
    with pytest.raises(NewerFormat):
        require_known_record(f"{unsigned}.{SIGNER.sign(body)}", VERIFIER)


def test_comment_is_short_and_needs_no_escaping() -> None:
    many = SEALED.replace(sources=tuple(builders.source(f"database/{number}") for number in range(100)))
    comment = encode_summary(many, TEXT, SIGNER)
    assert comment.isascii()
    assert comment.isprintable()
    assert not set(comment) & set("{}'\" \\")
    assert len(comment) < 5000


def test_summary_of_many_sources_fits_into_one_argument() -> None:
    """Linux limits an argument to 128 KiB."""

    def sealed(count: int) -> Descriptor:
        def digest(number: int) -> str:
            return hashlib.sha256(str(number).encode()).hexdigest()

        sources = (
            builders.source(f"database/a/{number}").replace(archive_id=digest(number), sha256=digest(-number))
            for number in range(1, count + 1)
        )
        return SEALED.replace(sources=tuple(sources))

    comment = encode_summary(sealed(1500), TEXT, SIGNER)
    assert len(comment) < 128 * 1024
    found = decode_summary(comment, VERIFIER).sources
    assert [(source.name, source.archive_id) for source in found[:1]] == [
        ("database/a/1", hashlib.sha256(b"1").hexdigest())
    ]
    with pytest.raises(BackupFailed, match="too many"):
        encode_summary(sealed(6000), TEXT, SIGNER)


def test_verification_record_is_compact_and_its_sources_are_signed() -> None:
    record = Verification(
        at=parse_timestamp("2026-03-02T00:00:00Z"), level="restored", sources=tuple(range(0, 1000, 2))
    )
    comment = encode_verification(SEALED.id, record, SIGNER)
    assert decode_verification(SEALED.id, comment, VERIFIER) == record
    assert len(comment) < 4000
    marker, packed, signature = comment.split(".")
    tampered = base64.urlsafe_b64decode(packed).replace(b"[0,2,", b"[0,1,")
    with pytest.raises(VerificationFailed):
        decode_verification(SEALED.id, f"{marker}.{base64.urlsafe_b64encode(tampered).decode()}.{signature}", VERIFIER)


def test_verification_record_without_sources_covers_all() -> None:
    body = canonical_json(
        {
            "format": 1,
            "kind": "verified",
            "key": SIGNER.public,
            "record": {"at": "2026-03-02T00:00:00Z", "level": "restored", "point": SEALED.id, "sources": None},
        }
    )
    comment = f"drkit1-verified.{base64.urlsafe_b64encode(body).decode()}.{SIGNER.sign(body)}"
    record = Verification(at=parse_timestamp("2026-03-02T00:00:00Z"), level="restored")
    assert decode_verification(SEALED.id, comment, VERIFIER) == record
    assert encode_verification(SEALED.id, record, SIGNER) == comment


def test_failed_source_marks_the_point_incomplete() -> None:
    summary = decode_summary(COMMENT, VERIFIER)
    assert not SEALED.complete
    assert not summary.complete
    assert [source.name for source in summary.complete_sources] == [ODD.name]
