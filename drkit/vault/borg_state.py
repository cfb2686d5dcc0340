"""A vault's state on this machine: drkit's writer lock, Borg's cache, and their repair after a rollback.

Borg 1 encrypts with AES-CTR. It takes the next free counter value (nonce) from the repository or from its security
directory, whichever is higher (``borg/crypto/nonces.py``). A rollback resets the repository's value, and this machine
does not know how far other machines had counted. A value that is used twice reveals the XOR of two plaintexts.
"""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

from drkit import state
from drkit.vault.lock import cache_of

if TYPE_CHECKING:
    from datetime import datetime
    from pathlib import Path

    from drkit.vault.borg_command import Places

_NONCES_PER_SECOND = 2**31
"""More than Borg can use: it reserves 2**28 for each run and each 4 GiB. The 64 bits last until the year 2242."""
_NONCE, _TIMESTAMP = "nonce", "manifest-timestamp"


def known_repositories(identity: str) -> set[str]:
    """Return the ids of the repositories that this machine has written to at a vault's address."""
    return {path.parent.name for path in cache_of(identity).glob("*/config")}


def skip_used_nonces(own: Places, temporary: Places, repository_id: str, now: datetime) -> None:
    """Move both counters beyond every value that any machine can have used, earlier rollbacks included."""
    file = own.security / repository_id / _NONCE
    unused = max(int(_read(file) or "0", 16), int(now.timestamp() * _NONCES_PER_SECOND))
    state.write_durably(file, f"{unused + _NONCES_PER_SECOND:016x}")
    state.write_durably(temporary.security / repository_id / _NONCE, f"{unused:016x}")


def adopt(own: Places, temporary: Places, repository_id: str) -> None:
    """Take the state that was seen through ``temporary`` as the newest. Anything older is still refused."""
    shutil.rmtree(own.cache / repository_id, ignore_errors=True)
    own.cache.mkdir(parents=True, exist_ok=True)
    if (temporary.cache / repository_id).exists():
        shutil.move(temporary.cache / repository_id, own.cache / repository_id)
    state.write_durably(
        own.security / repository_id / _TIMESTAMP, _read(temporary.security / repository_id / _TIMESTAMP)
    )


def _read(file: Path) -> str:
    return file.read_text(encoding="ascii").strip() if file.exists() else ""
