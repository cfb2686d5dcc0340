"""Create the SSH keys of the vaults, and the lines of authorized_keys that let each key only append."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from drkit.common import process, state
from drkit.common.errors import ConfigurationError
from drkit.config.model import default_wal_url
from drkit.config.sections import CLUSTER, DATABASES
from drkit.config.volume_section import volume_repositories_url
from drkit.setup.discover import AUTHORIZED_KEYS_FILE, SSH_KEY_FILE

VOLUME_KEY_FILE = "{vault}.volume-key"
_STORAGE_BOX_PORT = 23


def vault_login(vault: str) -> dict[str, str]:
    """Return the section ``ssh`` of a vault whose keys ``make_vault_keys`` creates."""
    volume_key = {"volume_key": VOLUME_KEY_FILE.format(vault=vault)} if vault == CLUSTER else {}
    return {"key": SSH_KEY_FILE.format(vault=vault), **volume_key, "known_hosts": "known_hosts"}


def make_vault_keys(directory: Path, url: str, vaults: Sequence[str]) -> dict[Path, bool]:
    """Create the SSH keys of the vaults below ``url`` and their authorized_keys, if the vaults are remote.

    Returns:
        Each file, and whether it was created. Existing keys are kept.
    """
    files: dict[Path, bool] = {}
    if not url.startswith("ssh://"):
        return files
    lines = []
    for vault in vaults:
        address = f"{url.rstrip('/')}/{vault}"
        login = vault_login(vault)
        keys = [(login["key"], vault, vault_key_options(address, with_volumes="volume_key" in login))]
        if "volume_key" in login:
            keys.append((login["volume_key"], f"{vault}-volumes", volume_key_options(address)))
        for name, comment, options in keys:
            key = directory / name
            files[key] = not key.exists()
            if files[key]:
                _ssh_keygen(key, "-q", "-t", "ed25519", "-N", "", "-C", f"drkit-{comment}")
            lines.append(f"{options} {_ssh_keygen(key, '-y', '-P', '').strip()}\n")
    state.write_durably(directory / AUTHORIZED_KEYS_FILE, "".join(lines))
    return files | {directory / AUTHORIZED_KEYS_FILE: True}


def vault_key_options(url: str, *, with_volumes: bool) -> str:
    """Return the start of the line for a vault's own key, which also reaches the repositories of WAL and volumes."""
    path = _remote_path(url)
    paths = [path, default_wal_url(path)] if Path(path).name == DATABASES else [path]
    if with_volumes:
        # Borg would require a repository to match both options, so they cannot be mixed.
        return _append_only(url, "--restrict-to-path", [*paths, volume_repositories_url(path)])
    return _append_only(url, "--restrict-to-repository", paths)


def volume_key_options(url: str) -> str:
    """Return the start of the line for the key that reaches only the volumes' repositories beside a vault."""
    return _append_only(url, "--restrict-to-path", [volume_repositories_url(_remote_path(url))])


def _remote_path(url: str) -> str:
    return urlsplit(url).path.removeprefix("/./").removeprefix("/~/").rstrip("/")


def _append_only(url: str, option: str, paths: Sequence[str]) -> str:
    program = "borg-1.4" if urlsplit(url).port == _STORAGE_BOX_PORT else "borg"
    allowed = (word for path in paths for word in (option, path))
    command = shlex.join([program, "serve", "--append-only", *allowed]).replace('"', '\\"')
    return f'restrict,command="{command}"'


def _ssh_keygen(key: Path, *options: str) -> str:
    result = process.run(["ssh-keygen", *options, "-f", str(key)], deadline=30, env=process.clean_environment())
    if result.status != 0:
        raise ConfigurationError(f"ssh-keygen failed for {key}: {process.tail(result.stderr)}", "move the file away")
    return result.stdout.decode()
