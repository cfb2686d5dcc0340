"""The Storage Box's accounts: who is let in, with which key, for what. Pure."""

from __future__ import annotations

import shlex
from dataclasses import dataclass

BORG = "borg-1.4"
"""The Borg 1.4 command on a Storage Box. A forced command overrides the client's ``--remote-path``."""


@dataclass(frozen=True)
class Account:
    """A Storage Box sub-account. ``quota`` limits each repository (``borg serve --storage-quota``)."""

    user: str
    quota: str

    @property
    def home(self) -> str:
        """The directory in the container. The account sees it as ``/home``."""
        return f"/home/{self.user}"

    def url(self, address: str, port: int, repository: str) -> str:
        return f"ssh://{self.user}@{address}:{port}/./{repository}"

    def authorized_keys(self, append_only: str, full: str) -> str:
        """Return the authorized_keys file for an append-only key (backup) and a full-access key (prune)."""
        return self._line(append_only, "--append-only") + self._line(full)

    def _line(self, public_key: str, *options: str) -> str:
        serve = [BORG, "serve", *options, "--restrict-to-path", "/home", "--storage-quota", self.quota]
        return f'restrict,command="{shlex.join(serve)}" {public_key.strip()}\n'


BACKUP = Account("u1-sub1", "20G")
"""The account of the lab's own ``drkit.yaml``."""

SMALL = Account("u1-sub2", "10M")
"""An account for rehearsing an exceeded quota."""

ACCOUNTS = (BACKUP, SMALL)
