"""Descriptors and records in the first form of format 1."""

import hashlib
import json

import pytest

from drkit.common.errors import VerificationFailed, WrongKey
from drkit.common.values import to_document
from drkit.vault.points.applications import uncovered_volumes
from drkit.vault.points.descriptor import (
    canonical_json,
    decode_descriptor,
    decode_summary,
    encode_descriptor,
    encode_summary,
)
from drkit.vault.points.signing import decode_record, encode_record
from tests.support import builders

OWNER = builders.signer(1)
STRANGER = builders.signer(3)
VERIFIER = builders.verifier(OWNER)


def delegated(*, issuer=OWNER, certified_by=OWNER):
    pod = builders.signer(2)
    certificate = certified_by.sign(f"drkit key for databases only: {pod.public} database,globals".encode())
    pod.public = f"{issuer.public} {pod.public} database,globals {certificate}"
    return pod


def decode(text):
    return decode_descriptor(text, VERIFIER, hashlib.sha256(text).hexdigest())


def sign(document, signer):
    envelope = {"descriptor": document, "key": signer.public, "signature": signer.sign(canonical_json(document))}
    return json.dumps(envelope).encode()


def test_delegated_key_signs_databases_and_their_wal():
    point = builders.descriptor()
    text = encode_descriptor(point, delegated())

    assert decode(text) == point
    assert decode_summary(encode_summary(point, text, delegated()), VERIFIER).id == point.id
    assert decode_record("wal", encode_record("wal", {"a": 1}, delegated()), VERIFIER) == {"a": 1}


@pytest.mark.parametrize(
    "source",
    [
        builders.source("manifests"),
        builders.source("manifests", kind="database"),
        builders.source(traits=builders.source("manifests").traits),
    ],
)
@pytest.mark.parametrize("disguise", [{}, {"kind": "wal"}])
def test_delegated_key_signs_no_other_source(source, disguise):
    document = to_document(builders.descriptor(sources=[builders.source(), source]))

    with pytest.raises(WrongKey):
        decode(sign({**document, **disguise}, delegated()))


@pytest.mark.parametrize("kind", ["verified", "accepted", "rollback", "copy", "configuration"])
def test_delegated_key_signs_no_other_record(kind):
    with pytest.raises(WrongKey):
        decode_record(kind, encode_record(kind, {}, delegated()), VERIFIER)


def test_certificate_must_be_from_a_trusted_key():
    with pytest.raises(WrongKey):
        decode(encode_descriptor(builders.descriptor(), delegated(issuer=STRANGER, certified_by=STRANGER)))

    with pytest.raises(VerificationFailed):
        decode(encode_descriptor(builders.descriptor(), delegated(certified_by=STRANGER)))


def test_volumes_without_a_backup_stay_known():
    document = to_document(builders.descriptor()) | {
        "applications": [{"name": "shop", "data": [{"type": "claim", "name": "raw", "protection": "not covered"}]}],
        "volumes": [
            {"namespace": "shop", "claim": "raw", "size": "1Gi", "used_by": ["StatefulSet/db"], "reason": "block"},
            {"namespace": "blog", "claim": "old", "size": "", "used_by": []},
        ],
    }

    shop, blog = decode(sign(document, OWNER)).applications

    assert [item.volume for item in uncovered_volumes([shop, blog])] == ["shop/raw", "blog/old"]
    assert [item.used_by for item in shop.data] == [("StatefulSet/db",)]
