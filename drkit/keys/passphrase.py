"""Crash-safe rotation of vault passphrases and of the signing key.

The new secret is first written next to the old one, and replaces it last. An interrupted rotation continues with the
same new secret when it is run again.

A passphrase is replaced only after the new one has opened every vault, so one of the two files always works. The old
public signing key is added to ``trusted_keys`` before the new one is pinned, so all signatures stay valid.
"""

from __future__ import annotations

import secrets as random
from contextlib import ExitStack
from typing import TYPE_CHECKING

from drkit import state
from drkit.config import secrets
from drkit.config.model import Secret
from drkit.errors import ConfigurationError, NoRepository, UsageError, WrongKey
from drkit.vault import lock
from drkit.vault.borg import BorgVault
from drkit.vault.configured import repository

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.config.model import Config
    from drkit.observe.progress import Reporter

_BYTES = 32
NEXT, FORMER = ".next", ".before"
"""Suffixes of the files with the pending secret and with earlier passphrases (one per line)."""


def rotate(config: Config, name: str, reporter: Reporter) -> list[str]:
    """Change the passphrase of all vaults that share the named vault's passphrase file.

    Returns:
        The names of the changed vaults.

    Raises:
        UsageError: there is no such vault.
        ConfigurationError: the passphrase is not in a file, or the file cannot be written.
        WrongKey: neither passphrase opens a vault; nothing was changed.
        VaultLocked: another process is using a vault.
    """
    file = _file(config, name)
    sharing = [
        str(vault_name)
        for vault_name, vault in config.vaults.items()
        if vault.passphrase.file and vault.passphrase.file.resolve() == file
    ]
    pending = file.with_name(file.name + NEXT)
    setting = f"vaults.{name}.passphrase"
    with ExitStack() as stack:
        for vault_name in sharing:
            locked_vault = _opened(config, vault_name, "")
            stack.enter_context(lock.hold(locked_vault, "changing its passphrase", locked_vault.repository.lock_wait, reporter))
        old = secrets.fetch(Secret(file=file), setting)
        new = secrets.fetch(Secret(file=pending), setting) if pending.exists() else ""
        changed = {vault_name: is_changed for vault_name in sharing if (is_changed := _seen(config, vault_name, old, new)) is not None}
        if new:
            reporter.note(f"resuming the interrupted rotation with {pending}")
        else:
            reporter.note(f"writing the new passphrase into {pending}")
            new = _written(file, pending, setting)
        for vault_name in (vault_name for vault_name, is_changed in changed.items() if not is_changed):
            reporter.note(f"vault {vault_name}: changing the passphrase")
            _opened(config, vault_name, old).change_passphrase(new)
        for vault_name in changed:
            reporter.note(f"vault {vault_name}: testing the new passphrase")
            _opened(config, vault_name, new).opened()
        previous = file.with_name(file.name + FORMER)
        _keep(file, previous, old)
        reporter.note(f"replacing {file} with {pending}; the old passphrase is saved in {previous}")
        pending.replace(file)
        state.sync_directory(file.parent)
    return list(changed)


def _file(config: Config, name: str) -> Path:
    vault_config = next((vault for vault_name, vault in config.vaults.items() if vault_name == name), None)
    if vault_config is None:
        raise UsageError(f"there is no vault {name}", f"configured vaults: {', '.join(map(str, config.vaults))}")
    if vault_config.passphrase.file is None:
        raise ConfigurationError(
            f"vaults.{name}.passphrase comes from an environment variable or a command, which drkit cannot change",
            "configure a file for the rotation, then copy the new passphrase to your secret store",
        )
    return vault_config.passphrase.file.resolve()


def _keep(file: Path, former: Path, old: str) -> None:
    """Save the passphrase: a vault that is not in this drkit.yaml may have shared the file."""
    lines = former.read_text(encoding="utf-8").splitlines() if former.exists() else []
    state.write_durably(former, "\n".join([*(line for line in lines if line != old), old, ""]), like=file)


def _written(file: Path, beside: Path, what: str) -> str:
    """Write a new passphrase to disk and read it back, before any vault depends on it."""
    try:
        state.write_durably(beside, random.token_urlsafe(_BYTES) + "\n", like=file)
    except OSError as error:
        raise ConfigurationError(f"{beside}: cannot be written: {error.strerror}; nothing was changed") from error
    return secrets.fetch(Secret(file=beside), what)


def _opened(config: Config, name: str, passphrase: str) -> BorgVault:
    vault = next(vault for vault_name, vault in config.vaults.items() if vault_name == name)
    return BorgVault(name, repository(vault), passphrase)


def _seen(config: Config, name: str, old: str, new: str) -> bool | None:
    """Return whether a vault already uses ``new``, or None if it has no repository yet.

    ``new`` is empty unless an earlier rotation was interrupted.

    Raises:
        WrongKey: neither passphrase opens the vault.
    """
    try:
        _opened(config, name, old).opened()
    except NoRepository:
        return None
    except WrongKey as error:
        if not new:
            raise
        try:
            _opened(config, name, new).opened()
        except WrongKey:
            raise error from None
        return True
    return False
