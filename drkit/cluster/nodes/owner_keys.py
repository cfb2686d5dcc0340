"""The personal SSH keys of the cluster's owner, which drkit may use for a moment, and never stores.

drkit logs in with a key of its own. A machine that the owner has just set up does not know that key. So ``init``,
``restore`` and ``adopt`` also offer the owner's keys, and ``init`` and ``adopt`` then install drkit's. No scheduled job
uses the owner's keys: that would hide that another machine cannot log in.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

KEY_COMMENT = "drkit-nodes"
"""Marks drkit's line in authorized_keys."""

# The file may end without a newline. With SELinux, sshd reads it only if it has the right label.
_AUTHORIZE_SCRIPT = r"""
set -e; cd; umask 077; mkdir -p .ssh
grep -qsF -- "$1" .ssh/authorized_keys || printf '\n%s %s\n' "$1" "$2" >>.ssh/authorized_keys
restorecon -R .ssh 2>/dev/null || true
"""

_offers: list[list[Path]] = []
"""The files of each open ``offering_owner_keys``. It is global, because logins happen in many threads."""


@contextmanager
def offering_owner_keys(*files: Path | None) -> Iterator[None]:
    """Where the configured key is rejected, let this process try these files, ssh-agent and the keys in ``~/.ssh``."""
    offer = [file for file in files if file]
    _offers.append(offer)
    try:
        yield
    finally:
        _offers.remove(offer)


def offered_files() -> list[Path] | None:
    """Return the key files that the owner has named, or None if the owner's keys may not be used now."""
    return [file for offer in _offers for file in offer] if _offers else None


def is_personal(key: Path | None) -> bool:
    """Return whether a setting ``ssh.key`` leads to the owner's keys: it is unset, or in a directory ``.ssh``."""
    return key is None or ".ssh" in (*key.parts, *key.resolve().parts)


def authorize_command(public_key: str) -> str:
    """Return a shell command that adds a key, as ``TYPE BASE64``, to its user's authorized_keys. It is idempotent."""
    return shlex.join(["sh", "-c", _AUTHORIZE_SCRIPT, "sh", public_key, KEY_COMMENT])
