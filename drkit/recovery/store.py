"""Where the sealed configuration is stored: beside a vault, and in a bucket.

A restricted SSH key can only talk to Borg. So beside a vault, the text is the *key slot* of an otherwise empty
repository, ``VAULT-recovery/FINGERPRINT``. A slot is replaced atomically, has no lock, and does not grow.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from drkit.common.errors import DrkitError, NoRepository, VaultLocked
from drkit.common.streams import memory_file
from drkit.recovery.key import KeyRecord
from drkit.vault import borg_command
from drkit.vault.borg import BorgVault
from drkit.vault.borg_command import Repository
from drkit.vault.borg_create import SshDelay
from drkit.vault.connection_budget import ConnectionBudget
from drkit.vault.ssh_multiplexer import SshSession


def store_url(vault_url: str, record: KeyRecord) -> str:
    """Return the address, or the path, of the repository beside a vault."""
    return f"{vault_url.rstrip('/')}-recovery/{record.fingerprint}"


def bucket_directory(record: KeyRecord) -> str:
    """Return the directory in a locked copy, below that of the cluster."""
    return f"recovery/{record.fingerprint}/"


class VaultStore(BorgVault):
    """The repository beside one vault. Its methods raise ``DrkitError`` as a vault's do."""

    def read(self) -> str | None:
        """Return the stored text, unverified, or None if there is no repository."""
        (slot,) = self.read_key_slots([self.repository.url])
        if isinstance(slot, NoRepository):
            return None
        if isinstance(slot, DrkitError):
            raise slot
        return slot.text

    def write(self, text: str, *, expected: str | None) -> None:
        """Replace the result of ``read``, or raise ``VaultLocked`` if another process has been faster."""
        if self.replace_key_slot(text, expected=expected) != text:
            message = f"{self.repository.url} is read-only, or another process has just changed it"
            raise VaultLocked(message, "drkit keys publish")

    @contextmanager
    def ssh_session(self, delay: SshDelay | None = None) -> Iterator[SshSession]:  # noqa: ARG002 - no archive is written
        """Log in for one call. A shared connection would occupy one of the account's ten until drkit exits."""
        if self._ssh is None:
            yield SshSession("ssh")
            return

        budget = ConnectionBudget(self.repository.url)
        with budget.wait(lambda: budget.take(self.repository.purpose, has_another=True)):
            yield SshSession(borg_command.remote_shell(self.repository.ssh))


@contextmanager
def open_store(name: str, vault: Repository, record: KeyRecord) -> Iterator[VaultStore]:
    """Yield the store beside a vault. It always uses the recovery key's login, so each use tests that login."""
    with memory_file(record.login.private) as login:
        ssh = vault.ssh.model_copy(update={"key": login})
        repository = replace(vault, url=store_url(vault.url, record), ssh=ssh, key_file=None)
        yield VaultStore(name, repository, passphrase="")
