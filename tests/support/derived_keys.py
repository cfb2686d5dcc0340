"""Share the results of PBKDF2 among test processes. Each command of drkit derives the same keys, in 0.2 s each."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_pbkdf2_hmac = hashlib.pbkdf2_hmac


@dataclass(frozen=True)
class DerivedKeys:
    """``hashlib.pbkdf2_hmac`` with a cache. Each key is the target of a link, which appears in one step."""

    directory: Path

    def __call__(
        self, hash_name: str, password: bytes, salt: bytes, iterations: int, dklen: int | None = None
    ) -> bytes:
        arguments = (hash_name, bytes(password), bytes(salt), iterations, dklen)
        link = self.directory / hashlib.sha256(repr(arguments).encode()).hexdigest()

        with suppress(OSError):
            return bytes.fromhex(link.readlink().name)

        key = _pbkdf2_hmac(*arguments)
        with suppress(OSError):  # another process was first
            link.symlink_to(key.hex())

        return key
