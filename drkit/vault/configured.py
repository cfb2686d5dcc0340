"""Construction of the vaults in ``drkit.yaml``."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.config import secrets
from drkit.vault.borg import BorgVault
from drkit.vault.borg_command import Repository
from drkit.vault.lock import clear_dead
from drkit.vault.named import Named

if TYPE_CHECKING:
    from drkit.config.model import Config, VaultConfig


def repository(vault: VaultConfig, *, pruning: bool = False) -> Repository:
    """Return a vault's connection settings. With ``pruning``, use its prune key if it has one."""
    ssh = vault.ssh
    if pruning and ssh.prune_key is not None:
        ssh = ssh.model_copy(update={"key": ssh.prune_key})
    return Repository(vault.url, ssh, vault.remote_path, vault.compression, vault.lock_wait, vault.key_file)


def vaults(config: Config, *, pruning: bool = False) -> Named[BorgVault]:
    """Fetch the passphrases, start connecting in the background, and return all vaults by name.

    Raises:
        ConfigurationError: a passphrase cannot be read.
    """
    opened = Named(
        {
            str(name): BorgVault(
                str(name),
                repository(vault, pruning=pruning),
                secrets.fetch(vault.passphrase, f"vaults.{name}.passphrase"),
            )
            for name, vault in config.vaults.items()
        }
    )
    # A Storage Box accepts ten connections, and CronJobs may split a vault into more repositories than that.
    by_login: dict[tuple[str, str], BorgVault] = {}
    for vault in opened.values():
        login = (urlsplit(vault.repository.url).netloc, vault.repository.ssh.model_dump_json())
        vault.share_connection(by_login.setdefault(login, vault))
        clear_dead(vault)
        vault.connect_ahead()
    return opened
