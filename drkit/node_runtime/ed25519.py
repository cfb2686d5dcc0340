"""Verifying an Ed25519 signature (RFC 8032, section 5.1.7) with the standard library alone.

The installer checks Debian's signature before any library is installed. All inputs are public, so timing leaks nothing.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

_PRIME = 2**255 - 19
_ORDER = 2**252 + 27742317777372353535851937790883648493
_CURVE_D = -121665 * pow(121666, -1, _PRIME) % _PRIME
_ROOT_OF_MINUS_ONE = pow(2, (_PRIME - 1) // 4, _PRIME)
_ENCODED_BASE = bytes.fromhex("58" + "66" * 31)
_BYTES = 32
_SIGN_BIT = 2**255


class _Point(NamedTuple):
    x: int
    y: int


def is_signed(key: bytes, message: bytes, signature: bytes) -> bool:
    """Return whether a signature is valid. The public key is trusted, and must be a point of the curve."""
    commitment = signature[:_BYTES]
    response = int.from_bytes(signature[_BYTES:], "little")
    if len(signature) != 2 * _BYTES or response >= _ORDER:
        return False

    challenge = int.from_bytes(hashlib.sha512(commitment + key + message).digest(), "little")
    expected = _add(_multiply(_decode(_ENCODED_BASE), response), _multiply(_decode(key), -challenge % _ORDER))
    return _encode(expected) == commitment


def _add(a: _Point, b: _Point) -> _Point:
    product = _CURVE_D * a.x * b.x * a.y * b.y % _PRIME
    x = (a.x * b.y + a.y * b.x) * pow(1 + product, -1, _PRIME)
    y = (a.y * b.y + a.x * b.x) * pow(1 - product, -1, _PRIME)
    return _Point(x % _PRIME, y % _PRIME)


def _multiply(point: _Point, factor: int) -> _Point:
    result = _Point(0, 1)
    for bit in f"{factor:b}":
        result = _add(result, result)
        if bit == "1":
            result = _add(result, point)
    return result


def _encode(point: _Point) -> bytes:
    sign = _SIGN_BIT if point.x % 2 else 0
    return (sign + point.y).to_bytes(_BYTES, "little")


def _decode(encoded: bytes) -> _Point:
    parity, y = divmod(int.from_bytes(encoded, "little"), _SIGN_BIT)
    square = (y * y - 1) * pow(_CURVE_D * y * y + 1, -1, _PRIME) % _PRIME

    x = pow(square, (_PRIME + 3) // 8, _PRIME)
    if x * x % _PRIME != square:
        x = x * _ROOT_OF_MINUS_ONE % _PRIME
    if x % 2 != parity:
        x = _PRIME - x

    return _Point(x, y)
