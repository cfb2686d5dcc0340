"""Where the sealed configuration is stored: beside a vault, and in a bucket.

A restricted SSH key can only talk to Borg. So beside a vault, the repository ``VAULT-recovery/FINGERPRINT`` has one
archive for each version: ``version-000001``, ``version-000002``, …. drkit only adds to them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from drkit.backup.recovery_key.key import KeyRecord
from drkit.backup.recovery_key.sealed import MAX_SEALED_BYTES
from drkit.common.errors import NoRepository, RepositoryExists, VerificationFailed
from drkit.common.streams import memory_file
from drkit.earlier_formats import key_slot
from drkit.vault import borg_command
from drkit.vault.borg import BorgVault, default_encryption, require_creatable
from drkit.vault.borg_command import Repository
from drkit.vault.borg_create import SshDelay
from drkit.vault.connection_budget import ConnectionBudget
from drkit.vault.ssh_multiplexer import SshSession

_PUBLIC_PASSPHRASE = "drkit-recovery"  # noqa: S105 - the content is encrypted and signed already
_FILE = "configuration.age"
_VERSION = re.compile(r"version-\d{6}")
_BLOCK_BYTES = 1024 * 1024


def store_url(vault_url: str, record: KeyRecord) -> str:
    """Return the address, or the path, of the repository beside a vault."""
    return f"{vault_url.rstrip('/')}-recovery/{record.fingerprint}"


def bucket_directory(record: KeyRecord) -> str:
    """Return the directory in a locked copy, below that of the cluster."""
    return f"recovery/{record.fingerprint}/"


class StoredVersion(NamedTuple):
    """A version's place in one store, and its unverified text. A store without archives has the number 0."""

    number: int
    text: str


class VaultStore(BorgVault):
    """The repository beside one vault. Its methods raise ``DrkitError`` as a vault's do."""

    def __init__(self, name: str, repository: Repository) -> None:
        super().__init__(name, repository, _PUBLIC_PASSPHRASE)

        # The recovery points reveal a rollback, also on a new machine. A store that was lost is simply created again.
        self.paths = replace(self.paths, id_file=None)

    def versions(self) -> list[str]:
        """Return the names of the versions, newest first. There are none if the repository is missing."""
        is_missing_directory = self._ssh is None and not Path(self.repository.url).exists()
        try:
            archives = () if is_missing_directory else self.archives()
        except NoRepository:
            return []
        except VerificationFailed:
            if key_slot.read_first_version(self):
                return []
            raise

        return sorted((archive.name for archive in archives if _VERSION.fullmatch(archive.name)), reverse=True)

    def read(self, version: str) -> str:
        """Return the text of a version, unverified."""
        content = b""
        with self.open(version) as reader:
            while len(content) <= MAX_SEALED_BYTES and (block := reader.read(_BLOCK_BYTES)):
                content += block

        return content.decode(errors="replace").strip()

    def readers(self) -> Iterator[Callable[[], str]]:
        """Yield a function that reads each version, newest first."""
        for version in self.versions():
            yield partial(self.read, version)

        if first := key_slot.read_first_version(self):
            yield lambda: first

    def newest(self) -> StoredVersion:
        """Return the last version."""
        versions = self.versions()
        if not versions:
            return StoredVersion(number=0, text=key_slot.read_first_version(self))

        return StoredVersion(number=int(versions[0].removeprefix("version-")), text=self.read(versions[0]))

    def append(self, text: str, *, after: StoredVersion) -> None:
        """Add a version. Borg refuses its name if another process has added one since ``after`` was read."""
        if not after.number and after.text:
            key_slot.prepare_for_archives(self)
        elif not after.number:
            require_creatable(self.repository.url)
            with suppress(RepositoryExists):
                self._call(borg_command.create_repository(self.repository, default_encryption()))

        self.store_files(f"version-{after.number + 1:06}", {_FILE: f"{text}\n".encode()})

    @contextmanager
    def ssh_session(self, delay: SshDelay | None = None) -> Iterator[SshSession]:  # noqa: ARG002 - nothing is prepared
        """Log in for one call. A shared connection would occupy one of the account's ten until drkit exits."""
        if self._ssh is None:
            yield SshSession("ssh")
            return

        budget = ConnectionBudget(self.repository.url)
        with budget.wait(lambda: budget.take(self.repository.purpose, has_another=True)) as slot:
            yield SshSession(borg_command.remote_shell(self.repository.ssh), handles=(slot.fileno(),))


@contextmanager
def open_store(name: str, vault: Repository, record: KeyRecord) -> Iterator[VaultStore]:
    """Yield the store beside a vault. It always uses the recovery key's login, so each use tests that login."""
    with memory_file(record.login.private) as login:
        ssh = vault.ssh.model_copy(update={"key": login})
        yield VaultStore(name, replace(vault.beside(store_url(vault.url, record)), ssh=ssh, is_public=True))
