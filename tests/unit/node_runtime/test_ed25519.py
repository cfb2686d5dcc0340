"""drkit's own verification of Ed25519 accepts OpenSSL's signatures, and none that was changed."""

from __future__ import annotations

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from drkit.node_runtime.ed25519 import _ORDER, is_signed


@pytest.mark.parametrize("seed", range(8))
def test_only_the_original_signature_is_valid(seed: int) -> None:
    signer = Ed25519PrivateKey.from_private_bytes(bytes([seed]) * 32)
    key = signer.public_key().public_bytes_raw()
    signature = signer.sign(b"release")

    assert is_signed(key, b"release", signature)
    assert not is_signed(key, b"forgery", signature)

    flipped = bytearray(signature)
    flipped[8 * seed] ^= 1
    unreduced = int.from_bytes(signature, "little") + (_ORDER << 256)
    for forged in (bytes(flipped), unreduced.to_bytes(64, "little"), signature + b"\0", bytes(64), b""):
        assert not is_signed(key, b"release", forged)
