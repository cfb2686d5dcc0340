"""Crash-safe rotation of vault passphrases and of the signing key.

The new secret is first written next to the old one, and replaces it last. An interrupted rotation continues with the
same new secret when it is run again.

A passphrase is replaced only after the new one has opened every vault, so one of the two files always works. The old
public signing key is added to ``trusted_keys`` before the new one is installed, so all signatures stay valid.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from pathlib import Path
from secrets import token_urlsafe

from drkit.backup.linked_repositories import written_repositories
from drkit.common import state
from drkit.common.errors import ConfigurationError, NoRepository, UsageError, VerificationFailed, WrongKey
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.config import loader, secrets
from drkit.config.loader import with_trusted_key
from drkit.config.model import Config
from drkit.config.sections import Secret
from drkit.vault import local_state
from drkit.vault.borg import BorgVault, repository_from_config
from drkit.vault.points import archive_names, signing
from drkit.vault.points.descriptor import linked_repositories

_PASSPHRASE_BYTES = 32
NEXT_SUFFIX = ".next"
PREVIOUS_SUFFIX = ".before"
"""Suffixes of the files with the pending secret and with earlier passphrases (one per line)."""


def replace_passphrase(config: Config, name: str, reporter: Reporter) -> list[str]:
    """Change the passphrase of all vaults that share the named vault's passphrase file.

    Returns:
        The names of the changed vaults.

    Raises:
        UsageError: there is no such vault.
        ConfigurationError: the passphrase is not in a file, or the file cannot be written.
        WrongKey: neither passphrase opens a vault; nothing was changed.
        VaultLocked: another process is using a vault.
    """
    file = _passphrase_file(config, name)
    sharing = [
        str(vault_name)
        for vault_name, vault in config.vaults.items()
        if vault.passphrase.file and vault.passphrase.file.resolve() == file
    ]
    pending = file.with_name(file.name + NEXT_SUFFIX)
    setting = f"vaults.{name}.passphrase"
    with ExitStack() as stack:
        for vault_name in sharing:
            locked = _open_vault(config, vault_name, "")
            wait = locked.repository.lock_wait
            stack.enter_context(local_state.acquire_vault_lock(locked, "changing its passphrase", wait, reporter))
        old = secrets.fetch(Secret(file=file), setting)
        new = secrets.fetch(Secret(file=pending), setting) if pending.exists() else ""
        changed = {
            vault_name: is_changed
            for vault_name in sharing
            if (is_changed := _has_new_passphrase(config, vault_name, old, new)) is not None
        }
        if new:
            reporter.note(f"resuming the interrupted rotation with {pending}")
        else:
            reporter.note(f"writing the new passphrase into {pending}")
            new = _generate_passphrase(file, pending, setting)
        for vault_name, is_changed in changed.items():
            if not is_changed:
                _change_linked_passphrases(config, vault_name, old, new, reporter)
                reporter.note(f"vault {vault_name}: changing the passphrase")
                _open_vault(config, vault_name, old).change_passphrase(new)
        for vault_name in changed:
            reporter.note(f"vault {vault_name}: testing the new passphrase")
            _open_vault(config, vault_name, new).info()
        previous = file.with_name(file.name + PREVIOUS_SUFFIX)
        _save_old_passphrase(file, previous, old)
        reporter.note(f"replacing {file} with {pending}; the old passphrase is saved in {previous}")
        pending.replace(file)
        state.sync_directory(file.parent)
    return list(changed)


def _change_linked_passphrases(config: Config, name: str, old: str, new: str, reporter: Reporter) -> None:
    """Change the passphrases that are derived from a vault's, for all clusters that use the vault."""
    before = _open_vault(config, name, old)
    after = _open_vault(config, name, new)
    descriptors = [item.name for item in before.archives() if item.name.endswith(f".{archive_names.DESCRIPTOR}")]
    repositories = set(written_repositories(before, archive_names.slug(config.cluster.name)).read())
    for comment in before.comments(descriptors).values():
        with suppress(VerificationFailed):
            repositories |= linked_repositories(comment)
    for repository in sorted(repositories):
        reporter.note(f"vault {name}: changing the passphrase of the repository {repository}")
        try:
            before.linked(repository).change_passphrase(after.linked(repository).passphrase)
        except WrongKey:
            after.linked(repository).info()  # the interrupted rotation has changed it
        except NoRepository:
            continue


def _passphrase_file(config: Config, name: str) -> Path:
    vault_config = config.vaults.get(name)
    if vault_config is None:
        raise UsageError(f"there is no vault {name}", f"configured vaults: {', '.join(map(str, config.vaults))}")
    if vault_config.passphrase.file is None:
        raise ConfigurationError(
            f"vaults.{name}.passphrase comes from an environment variable or a command, which drkit cannot change",
            "configure a file for the rotation, then copy the new passphrase to your secret store",
        )
    return vault_config.passphrase.file.resolve()


def _save_old_passphrase(file: Path, previous: Path, old: str) -> None:
    """Save the passphrase: a vault that is not in this drkit.yaml may have shared the file."""
    lines = previous.read_text(encoding="utf-8").splitlines() if previous.exists() else []
    state.write_durably(previous, "\n".join([*(line for line in lines if line != old), old, ""]), like=file)


def _generate_passphrase(file: Path, pending: Path, setting: str) -> str:
    """Write a new passphrase to disk and read it back, before any vault depends on it."""
    try:
        state.write_durably(pending, token_urlsafe(_PASSPHRASE_BYTES) + "\n", like=file)
    except OSError as error:
        raise ConfigurationError(f"{pending}: cannot be written: {error.strerror}; nothing was changed") from error
    return secrets.fetch(Secret(file=pending), setting)


def _open_vault(config: Config, name: str, passphrase: str) -> BorgVault:
    return BorgVault(name, repository_from_config(config.vaults[name]), passphrase)


def _has_new_passphrase(config: Config, name: str, old: str, new: str) -> bool | None:
    """Return whether a vault already uses ``new``, or None if it has no repository yet.

    ``new`` is empty unless an earlier rotation was interrupted.

    Raises:
        WrongKey: neither passphrase opens the vault.
    """
    try:
        _open_vault(config, name, old).info()
    except NoRepository:
        return None
    except WrongKey as error:
        if not new:
            raise
        try:
            _open_vault(config, name, new).info()
        except WrongKey:
            raise error from None
        return True
    return False


class RotatedKeys(Value):
    """The public keys before and after a rotation."""

    old: str
    new: str


def replace_signing_key(config_file: Path, reporter: Reporter) -> RotatedKeys:
    """Replace the signing key and add the old public key to ``trusted_keys`` in ``drkit.yaml``.

    Raises:
        ConfigurationError: the key is not in a file, or a file cannot be written.
        WrongKey: there is no key yet.
    """
    config = loader.load_config(config_file)
    if config.signing_key.file is None:
        raise ConfigurationError(
            "signing_key comes from an environment variable or a command, which drkit cannot change",
            "replace the key by hand and add the old public key to trusted_keys",
        )
    key = config.signing_key.file.resolve()
    if not key.exists():
        raise WrongKey(f"cannot rotate the signing key: {key} not found", "the first backup creates it")
    pending = key.with_name(key.name + NEXT_SUFFIX)
    old = _read_public_key(config, key)
    try:
        if pending.exists():
            reporter.note(f"resuming the interrupted rotation with {pending}")
        else:
            reporter.note(f"writing the new key into {pending}")
            state.write_durably(pending, signing.generate_signing_key(), like=key)
        new = _read_public_key(config, pending)
        _add_trusted_keys(config_file, config, (signing.load_verifier(config).keys | {old}) - {new}, reporter)
        public_path = signing.public_key_path(config.signing_key.file)
        reporter.note(f"writing the new public key into {public_path}")
        state.write_durably(public_path, f"{new}\n", like=public_path if public_path.exists() else key)
        reporter.note(f"replacing {key} with {pending}")
        pending.replace(key)
        state.sync_directory(key.parent)
    except OSError as error:
        raise ConfigurationError(
            f"signing_key: {error.filename} cannot be written: {error.strerror}", "fix that and run the command again"
        ) from error
    return RotatedKeys(old=old, new=new)


def _read_public_key(config: Config, key: Path) -> str:
    signer = signing.existing_signer(config.model_copy(update={"signing_key": Secret(file=key)}))
    assert signer is not None  # noqa: S101 - the file exists
    return signer.public


def _add_trusted_keys(file: Path, config: Config, keys: frozenset[str], reporter: Reporter) -> None:
    """Add the keys to ``drkit.yaml``, checking that the edit changes no other setting."""
    new = sorted(keys - set(config.trusted_keys))
    if not new:
        return
    reporter.note(f"{file}: adding the old public key to trusted_keys")
    path = file.resolve()
    directory = path.parent
    text = loader.read_config_text(path)
    for key in new:
        text = with_trusted_key(text, key)
    updated = loader.parse_config(file, text, lambda relative: directory / relative.expanduser())
    expected = set(config.trusted_keys) | keys
    if (
        updated != config.model_copy(update={"trusted_keys": updated.trusted_keys})
        or set(updated.trusted_keys) != expected
    ):
        raise ConfigurationError(f"{file}: cannot edit trusted_keys safely", f"add by hand: {', '.join(new)}")
    state.write_durably(path, text, like=path)
