"""Share the results of PBKDF2 among test processes. Each command of drkit derives the same keys."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from drkit.vault.borg import derive_key


@dataclass(frozen=True)
class DerivedKeys:
    """``derive_key`` with a cache. Each key is the target of a link, which appears in one step."""

    directory: Path

    def __call__(self, passphrase: str, salt: str) -> bytes:
        arguments = (passphrase, salt)
        link = self.directory / hashlib.sha256(repr(arguments).encode()).hexdigest()

        with suppress(OSError):
            return bytes.fromhex(link.readlink().name)

        key = derive_key(*arguments)
        with suppress(OSError):  # another process was first
            link.symlink_to(key.hex())

        return key
