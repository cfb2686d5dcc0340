"""A sealed configuration in the *key slot* of an empty repository: the value ``key`` in its file ``config``.

Borg cannot open such a repository, because it has neither a key nor a manifest. The next publication gives it a
manifest without encryption, and then adds its versions as usual. The slot is never changed, so it stays the oldest
version, and an interruption loses nothing.
"""

from __future__ import annotations

from drkit.common.errors import DrkitError, NoRepository
from drkit.vault.borg import BorgVault

_AGE_ARMOR = "-----BEGIN AGE ENCRYPTED FILE-----"


def read_first_version(store: BorgVault) -> str:
    """Return the unverified text in the slot, or an empty string if the slot has Borg's key or there is none."""
    (slot,) = store.read_key_slots([store.repository.url])
    if isinstance(slot, NoRepository):
        return ""
    if isinstance(slot, DrkitError):
        raise slot

    return slot.text.strip() if slot.text.startswith(_AGE_ARMOR) else ""


def prepare_for_archives(store: BorgVault) -> None:
    """Let Borg add archives beside a first version. This changes nothing if it can already."""
    store.add_manifest()
