"""Encrypted temporary storage for Kubernetes objects, during an export or a restore."""

from __future__ import annotations

import tempfile
import threading
import zlib
from dataclasses import dataclass
from typing import Final, Self

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

SPOOL_MEMORY_BYTES: Final = 16 * 1024 * 1024
"""Beyond this compressed size, the spool moves to an anonymous file."""
_COMPRESSION_LEVEL: Final = 1
_MIN_COMPRESSED_BYTES: Final = 2048
"""Compressing a smaller item costs much time and saves little space."""
_NONCE_BYTES: Final = 12


@dataclass(frozen=True)
class SpooledItem:
    """The location of an item in a spool, and its original size."""

    number: int
    """Unique in its spool. It is the nonce of the encryption."""
    offset: int
    stored_size: int
    """Bytes after compression and encryption."""
    size: int
    """Bytes as they were passed to ``put``."""


class Spool:
    """A thread-safe temporary store, compressed and encrypted with a key that exists only in memory.

    In an export, objects wait here before they enter the archive, because a list can expire on its last page.
    In a restore, they wait here until the entire archive is verified.
    """

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(max_size=SPOOL_MEMORY_BYTES)  # noqa: SIM115 - closed by __exit__
        self._cipher = AESGCM(AESGCM.generate_key(256))
        self._lock = threading.Lock()
        self._end = 0
        self._next_number = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def put(self, content: bytes) -> SpooledItem:
        """Store bytes, and return the location from which ``get`` reads them.

        Raises:
            OSError: the temporary directory is full.
        """
        level = _COMPRESSION_LEVEL if len(content) >= _MIN_COMPRESSED_BYTES else zlib.Z_NO_COMPRESSION
        compressed = zlib.compress(content, level)

        # Each spool has its own key and each item its own number, so no nonce is reused.
        with self._lock:
            number = self._next_number
            self._next_number += 1
        encrypted = self._cipher.encrypt(number.to_bytes(_NONCE_BYTES), compressed, None)

        with self._lock:
            offset = self._end
            self._file.seek(offset)
            self._file.write(encrypted)
            self._end += len(encrypted)

        return SpooledItem(number=number, offset=offset, stored_size=len(encrypted), size=len(content))

    def get(self, record: SpooledItem) -> bytes:
        with self._lock:
            self._file.seek(record.offset)
            encrypted = self._file.read(record.stored_size)

        compressed = self._cipher.decrypt(record.number.to_bytes(_NONCE_BYTES), encrypted, None)
        return zlib.decompress(compressed)
