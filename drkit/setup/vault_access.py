"""The first contact with a vault over SSH: trust its host key, and upload the keys that ``drkit init`` created."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

from drkit.backup.recovery_key.addresses import account_of
from drkit.cluster import host_keys
from drkit.common.errors import HostKeyError, NoRepository, PathNotAllowed, VaultUnreachable, WrongKey
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.sections import VaultConfig
from drkit.setup.dialog import Dialog
from drkit.setup.discover import AUTHORIZED_KEYS_FILE
from drkit.setup.owner_login import OwnerLogin, logging_in_as_owner
from drkit.setup.vault_keys import has_generated_key
from drkit.vault.borg import BorgVault
from drkit.vault.site import open_site
from drkit.vault.ssh_commands import remote_path
from drkit.vault.ssh_multiplexer import shared_connection


class KeyUploads:
    """The keys that the vaults' accounts are missing. The user logs in during the questions, and they are added later.

    Args:
        stack: closes the logins.
        upload: log in as the user even without a terminal.
    """

    def __init__(self, stack: ExitStack, dialog: Dialog, *, upload: bool) -> None:
        self._stack = stack
        self._dialog = dialog
        self._may_log_in = upload or dialog.interactive
        self._pending: dict[str, tuple[OwnerLogin, Path]] = {}

    @property
    def accounts(self) -> list[str]:
        """The accounts that will get keys."""
        return list(self._pending)

    def prepare(self, vault: VaultConfig, keys: Path) -> bool:
        """Return whether the vault's account refuses ``ssh.key``, and so will get the lines in ``keys``.

        Raises:
            VaultUnreachable: it does, and the user's login fails or is not allowed.
        """
        is_needed = account_of(vault) not in self._pending and _is_refused(vault)
        if is_needed:
            self.log_in(vault, keys)

        return is_needed

    def log_in(self, vault: VaultConfig, keys: Path) -> None:
        """Have the vault's account get the lines in ``keys``, or raise ``VaultUnreachable``."""
        account = account_of(vault)
        if not self._may_log_in:
            raise _refusal(account, keys)

        self._dialog.show(f"drkit needs your own login to {account} once, to add its keys.")
        try:
            self._pending[account] = (self._stack.enter_context(logging_in_as_owner(vault)), keys)
        except VaultUnreachable as error:
            error.hint = f"check the user and the password, or add the lines of {keys} to .ssh/authorized_keys there"
            raise

    def require_repositories(self, config: Config) -> None:
        """Raise ``NoRepository`` if an account that waits for its keys has none of its vaults, as after a typo."""
        for account, (login, _keys) in self._pending.items():
            urls = [vault.url for vault in _remote_vaults(config).values() if account_of(vault) == account]

            if urls and not any(login.has_file(f"{remote_path(url)}/config") for url in urls):
                location, _, _name = urls[0].rpartition("/")
                raise NoRepository(
                    f"there are no backups at {location}",
                    f"correct the url of each vault; or, for new backups there, add: --vault {location}",
                )

    def upload(self) -> None:
        """Add the keys, and end the user's logins. Raises ``VaultUnreachable``."""
        with self._stack:
            for login, keys in self._pending.values():
                login.add_keys(keys)


def reach_vaults(file: Path, fingerprint: str, dialog: Dialog, uploads: KeyUploads) -> None:
    """Trust each remote vault's host key, and prepare the upload of drkit's keys. Only known_hosts here may change.

    Args:
        fingerprint: the host key that the user trusts. If it is empty, the user is asked about an unknown one.

    Raises:
        VaultUnreachable: the host key is not trusted, or the login fails.
    """
    for name, vault in _remote_vaults(load_config(file)).items():
        if not host_keys.known_host_keys(vault.url, vault.ssh):
            trusted = fingerprint or _confirm_host_key(vault, dialog)
            host_keys.trust_host_key(vault.url, vault.ssh, trusted)

        if has_generated_key(file, name, vault):
            uploads.prepare(vault, file.with_name(AUTHORIZED_KEYS_FILE))


def open_reached_vaults(file: Path, uploads: KeyUploads, *, may_be_empty: bool) -> None:
    """Open each vault that does not wait for its keys, or raise ``DrkitError``.

    Args:
        may_be_empty: the user has just named the place. Otherwise a setup with backups expects to find them there.
    """
    site = open_site(file)
    remote = _remote_vaults(site.config)
    is_new_setup = not site.verifier.keys  # the first backup creates the signing key

    for name, borg_vault in site.vaults.items():
        is_existing_directory = os.path.exists(borg_vault.repository.url)  # noqa: PTH110 - Path.exists may raise
        accepts_key = name in remote and account_of(remote[name]) not in uploads.accounts
        if accepts_key or (is_new_setup and is_existing_directory):
            try:
                _open_vault(borg_vault, is_new_setup=is_new_setup)
            except PathNotAllowed:  # the vault has moved
                if not has_generated_key(file, name, remote[name]):
                    raise
                uploads.log_in(remote[name], file.with_name(AUTHORIZED_KEYS_FILE))

    if not (is_new_setup or may_be_empty):
        uploads.require_repositories(site.config)


def upload_keys(file: Path, uploads: KeyUploads) -> None:
    """Add drkit's keys to the accounts, and open their vaults. Raises ``DrkitError``."""
    uploads.upload()

    site = open_site(file)
    for name, vault in _remote_vaults(site.config).items():
        if account_of(vault) in uploads.accounts:
            shared_connection(vault.url, vault.ssh).close()  # it keeps the restrictions of its login
            _open_vault(site.vaults[name], is_new_setup=not site.verifier.keys)


def _remote_vaults(config: Config) -> dict[str, VaultConfig]:
    # A derived vault, the default one for WAL, has the account and the key of another vault.
    return {
        name: vault for name, vault in config.vaults.items() if vault.is_remote and name not in config.derived_vaults
    }


def _open_vault(vault: BorgVault, *, is_new_setup: bool) -> None:
    try:
        with suppress(NoRepository):  # the login has worked, and the first backup creates the repository
            vault.info()
    except WrongKey as error:
        if is_new_setup:
            error.hint = (
                "another setup has its backups there; choose a directory for this one: drkit init --vault NEW_PLACE\n"
                "to continue that setup on this machine instead: drkit restore runbook drkit-machine-lost"
            )
        raise


def authorize_keys(vault: VaultConfig, keys: Path, ask: Callable[[str], bool], *, upload: bool) -> None:
    """Add the lines in ``keys`` to the vault's account, if that refuses ``ssh.key``.

    Args:
        ask: puts a question to the user. It must return False if there is no terminal.
        upload: log in as the user without asking.

    Raises:
        VaultUnreachable: the user has declined, or the login fails.
    """
    if not _is_refused(vault):
        return

    account = account_of(vault)
    if not (upload or ask(f"Log in to {account}, and add drkit's restricted keys?")):
        raise _refusal(account, keys)

    with logging_in_as_owner(vault) as login:
        login.add_keys(keys)


def _refusal(account: str, keys: Path) -> VaultUnreachable:
    hint = f"add the lines of {keys} to .ssh/authorized_keys there, or add --upload-keys to use your own login"
    return VaultUnreachable(f"{account} refused the login", hint)


def _is_refused(vault: VaultConfig) -> bool:
    """Return whether the account refuses the vault's key.

    This tries exactly one login. By default, sshd blocks a client after three failures (PerSourcePenalties).
    """
    return "Permission denied" in shared_connection(vault.url, vault.ssh).connection_error()


def _confirm_host_key(vault: VaultConfig, dialog: Dialog) -> str:
    keys = host_keys.scan_host_keys(vault.url)
    if not keys:
        raise VaultUnreachable(f"{vault.url} cannot be reached", "check address, port and network")

    preferred = next((key for key in keys if key.kind == "ssh-ed25519"), keys[0])
    fingerprint = preferred.fingerprint
    offer = f"{urlsplit(vault.url).hostname} has the host key {fingerprint}"
    if not dialog.confirm(f"{offer}. Is that the one that its provider shows?", default=False):
        hint = f"if its provider shows the same, repeat the command with --trust-host-key {fingerprint}"
        raise HostKeyError(f"{offer}, which is unknown", hint)

    return fingerprint
