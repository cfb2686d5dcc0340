"""Verifying the file ``InRelease`` of a Debian mirror, which has the digests of all package indexes.

The file is an OpenPGP message with cleartext signatures (RFC 9580, section 7). Only one of them counts here: that of
the release's own Ed25519 key. So drkit needs neither GnuPG nor a keyring, and works on any distribution.
"""

from __future__ import annotations

import base64
import hashlib
import io
import re
import struct
from collections.abc import Iterator

from drkit.node_runtime.ed25519 import is_signed

_RELEASE_KEYS = {
    # 4D64FEC119C2029067D6E791F8D2585B8783D481
    "bookworm": bytes.fromhex("77B674B2BC2E86507A24A16471FE075384924BFC5C45FC04416CEB72B7FA004A"),
    # 41587F7DB8C774BCCF131416762F67A0B2C39DE4
    "trixie": bytes.fromhex("465875397F3828F25179D00FFCCED6C4F144B615B2A40A7C9EF79D161A9A5F4A"),
}
"""The Debian Stable Release Keys, each below its fingerprint."""

_MESSAGE = re.compile(
    rb"-----BEGIN PGP SIGNED MESSAGE-----\n(?:Hash: .*\n)*\n"
    rb"(?P<text>(?s:.*?))\n"
    rb"-----BEGIN PGP SIGNATURE-----\n(?:.+\n)*\n"
    rb"(?P<signatures>[A-Za-z0-9+/][A-Za-z0-9+/\n]*={0,2})\n"
)

_SIGNATURE_HEADER = struct.Struct("!BBBBH")
"""The version, the type, the algorithms of the key and of the hash, and the size of the hashed subpackets."""
_VERSION = 4
_EDDSA = 22
_HASHES = {8: "sha256", 10: "sha512"}
_NUMBER_BYTES = 32

_NEW_FORMAT = 0x40
_TWO_BYTE_LENGTHS = 192


def signed_text(message: bytes, suite: str) -> str:
    """Return the text of a message that the key of a release, such as ``trixie``, has signed.

    Raises:
        ValueError: the message has no valid signature of that key.
    """
    parts = _MESSAGE.match(message)
    if parts is None:
        raise ValueError("it is not signed")

    lines = [line.removeprefix(b"- ").rstrip(b" \t") for line in parts["text"].split(b"\n")]
    canonical_text = b"\r\n".join(lines)

    packets = _packets(base64.b64decode(parts["signatures"]))
    if not any(_is_valid(packet, canonical_text, _RELEASE_KEYS[suite]) for packet in packets):
        raise ValueError("it has no valid signature of Debian's release key")

    return b"\n".join(lines).decode()


def _packets(data: bytes) -> Iterator[bytes]:
    """Yield the body of each packet (section 4.2). An unusual length yields a body that is no valid signature."""
    stream = io.BytesIO(data)
    while header := _read_number(stream, 1):
        if header & _NEW_FORMAT:
            size = _read_number(stream, 1)
            if size >= _TWO_BYTE_LENGTHS:
                size = (size - _TWO_BYTE_LENGTHS) * 256 + _read_number(stream, 1) + _TWO_BYTE_LENGTHS
        else:
            length_type = header & 0b11
            size = _read_number(stream, 2**length_type)

        yield stream.read(size)


def _is_valid(packet: bytes, text: bytes, key: bytes) -> bool:
    """Return whether a packet is the release key's signature of a text (sections 5.2.3 and 5.2.4)."""
    if len(packet) < _SIGNATURE_HEADER.size:
        return False

    version, _type, algorithm, hash_algorithm, hashed_size = _SIGNATURE_HEADER.unpack_from(packet)
    if version != _VERSION or algorithm != _EDDSA or hash_algorithm not in _HASHES:
        return False

    stream = io.BytesIO(packet)
    hashed_fields = stream.read(_SIGNATURE_HEADER.size + hashed_size)
    trailer = struct.pack("!BBI", _VERSION, 0xFF, len(hashed_fields))
    digest = hashlib.new(_HASHES[hash_algorithm], text + hashed_fields + trailer).digest()

    stream.read(_read_number(stream, 2))  # the subpackets that are not signed
    stream.read(2)  # the start of the digest
    signature = _read_padded_number(stream) + _read_padded_number(stream)

    return is_signed(key, digest, signature)


def _read_number(stream: io.BytesIO, size: int) -> int:
    return int.from_bytes(stream.read(size), "big")


def _read_padded_number(stream: io.BytesIO) -> bytes:
    """Read a multiprecision integer (section 3.2), which omits its leading zeros."""
    bits = _read_number(stream, 2)
    return stream.read((bits + 7) // 8).rjust(_NUMBER_BYTES, b"\0")
