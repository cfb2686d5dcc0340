"""Construction of the vaults in ``drkit.yaml``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.common.config import secrets
from drkit.vault.borg import BorgVault
from drkit.vault.borg_command import Repository
from drkit.vault.local_state import clear_stale_locks
from drkit.vault.ssh_multiplexer import SshConnections
from drkit.vault.vault import ConfiguredVaults

if TYPE_CHECKING:
    from drkit.common.config.model import Config
    from drkit.common.config.sections import VaultConfig


def repository_from_config(vault: VaultConfig, *, pruning: bool = False) -> Repository:
    """Return a vault's connection settings. With ``pruning``, use its prune key if it has one."""
    ssh = vault.ssh
    if pruning and ssh.prune_key is not None:
        ssh = ssh.model_copy(update={"key": ssh.prune_key})
    return Repository(vault.url, ssh, vault.remote_path, vault.compression, vault.lock_wait, vault.key_file)


def open_vaults(config: Config, *, pruning: bool = False) -> ConfiguredVaults[BorgVault]:
    """Fetch the passphrases, start connecting in the background, and return all vaults by name.

    Raises:
        ConfigurationError: a passphrase cannot be read.
    """
    opened: ConfiguredVaults[BorgVault] = ConfiguredVaults()
    for name, settings in config.vaults.items():
        passphrase = secrets.fetch(settings.passphrase, f"vaults.{name}.passphrase")
        opened[name] = BorgVault(name, repository_from_config(settings, pruning=pruning), passphrase)
    connections = SshConnections()
    for vault in opened.values():
        vault.share_connection(connections)
        clear_stale_locks(vault)
        vault.connect_ahead()
    return opened
