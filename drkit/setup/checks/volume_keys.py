"""``drkit check`` for the SSH keys for the repositories of volumes, which are in a directory beside their vault.

The vault's own key must open them. Nodes log in with ``volume_key``, which must open them too, but no vault.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

from drkit.borg_internals import guard
from drkit.common import process
from drkit.common.check_runner import CheckSpec, passed, skipped, warning
from drkit.common.errors import PreflightFailed, VaultUnreachable
from drkit.common.findings import Finding
from drkit.config.model import Config
from drkit.config.sections import VaultConfig
from drkit.config.volume_section import volume_repositories_url
from drkit.setup.checks.ssh_keys import has_file_access
from drkit.setup.vault_keys import VOLUME_KEY_FILE, vault_key_options, volume_key_options
from drkit.vault import borg_command
from drkit.vault.borg import BORG
from drkit.vault.connection_budget import ConnectionBudget
from drkit.vault.ssh_commands import SSH_FAILED, run_remote, with_key

_CHECK_SECONDS = 180.0
_BORG_SECONDS = 60.0
_UNUSED_REPOSITORY = "0" * 32
"""A name like that of a volume's repository. Opening it tests the access to the directory, even before any backup."""

_PATH_NOT_ALLOWED = 83
"""Borg's exit code if ``borg serve`` is restricted to other paths."""
_PATH_ALLOWED = frozenset({0, 13, 15, 42, 44, 52, 73})
"""Borg's exit codes once it is past that restriction.

They stand for success, no repository, an invalid one, a missing key, a wrong passphrase, and a lock.
"""


def volume_key_checks(config: Config) -> list[CheckSpec]:
    """Return one check for each remote vault that stores volumes."""
    checks = []
    for name, vault in config.vaults.items():
        if name in config.volume_vaults and vault.is_remote:
            action = partial(_check_keys, config, name)
            checks.append(CheckSpec(f"volume key of vault {name}", action, _CHECK_SECONDS, depends_on=f"vault {name}"))

    return checks


def _check_keys(config: Config, name: str) -> Finding:
    vault = config.vaults[name]
    login = run_remote(vault, ["pwd"])
    if login.status == SSH_FAILED:
        return skipped(f"cannot log in: {process.tail(login.stderr)}")

    directory = volume_repositories_url(vault.url)
    if not _may_open(vault, f"{directory}/{_UNUSED_REPOSITORY}"):
        options = vault_key_options(vault.url, with_volumes=True)
        raise PreflightFailed(f"vaults.{name}.ssh.key may not open {directory}", _options_hint(options))

    if vault.ssh.jump:
        return passed("nodes do not use the jump host, so the volumes' data passes through this machine")

    if vault.ssh.volume_key is None:
        file = VOLUME_KEY_FILE.format(vault=name)
        return warning(
            f"vaults.{name}.ssh.volume_key is not set, so the volumes' data passes through this machine",
            f"run ssh-keygen -t ed25519 -N '' -f {file} beside drkit.yaml, set volume_key: {file}, and add "
            f"{file}.pub to .ssh/authorized_keys, after {volume_key_options(vault.url)}",
        )

    _require_restricted(config, name, vault.ssh.volume_key)
    return passed(f"restricted to Borg in {directory}")


def _require_restricted(config: Config, name: str, volume_key: Path) -> None:
    """Log in as a node would, and raise ``PreflightFailed`` unless that opens only the volumes' repositories."""
    vault = with_key(config.vaults[name], volume_key)
    setting = f"vaults.{name}.ssh.volume_key"
    options = volume_key_options(vault.url)

    login = run_remote(vault, ["pwd"])
    if login.status == SSH_FAILED:
        hint = f"add its public key to .ssh/authorized_keys, after {options}"
        raise PreflightFailed(f"{setting} cannot log in: {process.tail(login.stderr)}", hint)

    if has_file_access(vault, login):
        message = f"{setting} has shell or SFTP access, so a node could delete all backups"
        raise PreflightFailed(message, _options_hint(options))

    for candidate_name, candidate in config.vaults.items():
        is_in_same_account = urlsplit(candidate.url).netloc == urlsplit(vault.url).netloc
        if is_in_same_account and _may_open(vault, candidate.url):
            message = f"{setting} can open vault {candidate_name}, so a node could damage it"
            raise PreflightFailed(message, f"use a key of its own, and {_options_hint(options)}")

    directory = volume_repositories_url(vault.url)
    if not _may_open(vault, f"{directory}/{_UNUSED_REPOSITORY}"):
        raise PreflightFailed(f"{setting} may not open {directory}", _options_hint(options))


def _options_hint(options: str) -> str:
    return f"start the key's line in .ssh/authorized_keys with {options}"


def _may_open(vault: VaultConfig, url: str) -> bool:
    """Return whether ``borg serve`` admits the key ``vault.ssh.key`` to a repository, which need not exist."""
    argv = [*BORG, "list", "--lock-wait=1", "--rsh", borg_command.remote_shell(vault.ssh)]
    if vault.remote_path:
        argv += ["--remote-path", vault.remote_path]
    argv.append(url)

    # Without a passphrase and in a directory of its own, Borg reads no backup and changes none of its records.
    with TemporaryDirectory() as home, ConnectionBudget(vault.url).wait_for_login():
        environment = {
            **process.clean_environment(),
            "BORG_BASE_DIR": home,
            "BORG_PASSPHRASE": "",
            "BORG_EXIT_CODES": "modern",
            guard.ID_FILE_VARIABLE: f"{home}/id",
        }
        result = process.run(argv, deadline=_BORG_SECONDS, env=environment)

    if result.status in _PATH_ALLOWED:
        return True
    if result.status == _PATH_NOT_ALLOWED:
        return False
    raise VaultUnreachable(f"cannot test the access to {url}: {process.tail(result.stderr)}", "drkit check")
