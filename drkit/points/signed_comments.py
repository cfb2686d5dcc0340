"""The format of the signed records that are stored as archive comments: ``drkit1-KIND.BODY.SIGNATURE``.

The body is JSON in URL-safe base64. It repeats the kind, so that a record of one kind never passes for another.
"""

from __future__ import annotations

import base64
import json
from typing import TYPE_CHECKING, Any, Literal

from drkit.common.errors import VerificationFailed

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.points.signing import Signer, Verifier


RecordKind = Literal["verified", "accepted", "rollback", "wal"]


def encode_record(kind: RecordKind, record: Mapping[str, Any], signer: Signer) -> str:
    """Return the record as a signed archive comment: ``drkit1-KIND.BODY.SIGNATURE``.

    The body is JSON in URL-safe base64. It repeats the kind, so that the signature covers the kind too.
    """
    document = {"kind": kind, "key": signer.public, "record": record}
    body = json.dumps(document, sort_keys=True, separators=(",", ":")).encode()
    return f"drkit1-{kind}.{base64.urlsafe_b64encode(body).decode()}.{signer.sign(body)}"


def decode_record(kind: RecordKind, comment: str, verifier: Verifier) -> dict[str, Any]:
    """Return the record in a comment.

    Raises:
        VerificationFailed: the comment is malformed, is of another kind or has a bad signature.
        WrongKey: the signing key is not trusted, or is a delegated one.
    """
    try:
        marker, packed, signature = comment.split(".")
        body = base64.urlsafe_b64decode(packed)
        document = json.loads(body)
        key, signed_kind, record = document["key"], document["kind"], dict(document["record"])
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise VerificationFailed("the signed record is malformed") from error
    verifier.check(body, key, signature)
    if (marker, signed_kind) != (f"drkit1-{kind}", kind):
        raise VerificationFailed(f"the signed record is not of the kind {kind}")
    return record
