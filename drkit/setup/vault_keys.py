"""Create the SSH keys of the vaults, and the lines of authorized_keys that let each key do only one thing.

Such a line forces one command (see sshd(8), AUTHORIZED_KEYS FILE FORMAT), for example::

    restrict,command="borg serve --append-only --restrict-to-repository drkit/offsite" ssh-ed25519 AAAA…

``drkit init`` creates two keys for each vault: one that only appends, and a *prune key*, with which ``drkit backups
prune`` frees space. All vaults share a *space key*, which only runs ``df``.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from drkit.common import process, state
from drkit.common.errors import ConfigurationError
from drkit.config.model import Config, default_wal_url
from drkit.config.sections import CLUSTER, DATABASES, VaultConfig
from drkit.config.volume_section import volume_repositories_url
from drkit.setup.discover import AUTHORIZED_KEYS_FILE, SSH_KEY_FILE
from drkit.vault.fill_level import df_command
from drkit.vault.reserve import reserve_url
from drkit.vault.ssh_commands import is_storage_box, remote_path
from drkit.vault.ssh_multiplexer import shared_connection

_PRUNE_KEY_FILE = "{vault}.prune-key"
_SPACE_KEY_FILE = "vaults.space-key"


class _VaultKey(NamedTuple):
    file_name: str
    comment: str
    restrictions: str
    """The start of its line in authorized_keys."""


def vault_login(vault: str) -> dict[str, str]:
    """Return the section ``ssh`` of a vault whose keys ``make_vault_keys`` creates."""
    return {
        "key": SSH_KEY_FILE.format(vault=vault),
        "prune_key": _PRUNE_KEY_FILE.format(vault=vault),
        "space_key": _SPACE_KEY_FILE,
        "known_hosts": "known_hosts",
    }


def has_generated_key(file: Path, name: str, vault: VaultConfig) -> bool:
    """Return whether a vault logs in with the key that ``make_vault_keys`` creates beside the configuration file."""
    return vault.ssh.key == file.with_name(SSH_KEY_FILE.format(vault=name))


def make_vault_keys(directory: Path, url: str, vaults: Sequence[str]) -> dict[Path, bool]:
    """Create the SSH keys of the vaults below ``url`` and their authorized_keys, if the vaults are remote.

    Returns:
        Each file, and whether it was created. Existing keys are kept.
    """
    if not (vaults and url.startswith("ssh://")):
        return {}

    is_new = {}
    lines = []
    for key in _needed_keys({vault: f"{url.rstrip('/')}/{vault}" for vault in vaults}):
        path = directory / key.file_name
        is_new[path] = not path.exists()
        public_key = ensure_key(path, key.comment)
        lines.append(f"{key.restrictions} {public_key}\n")

    authorized_keys = directory / AUTHORIZED_KEYS_FILE
    state.write_durably(authorized_keys, "".join(lines))
    return is_new | {authorized_keys: True}


def follow_moved_vaults(file: Path, config: Config) -> None:
    """Write the present directories of the vaults into the lines of their keys. The private keys may be elsewhere."""
    authorized_keys = file.with_name(AUTHORIZED_KEYS_FILE)
    generated = {name: vault for name, vault in config.vaults.items() if has_generated_key(file, name, vault)}
    urls = {name: vault.url for name, vault in generated.items() if vault.is_remote}
    if not (urls and authorized_keys.exists()):
        return

    restrictions = {key.comment: key.restrictions for key in _needed_keys(urls)}
    lines = []
    for line in authorized_keys.read_text(encoding="utf-8").splitlines():
        *_options, kind, key, comment = ["", "", "", *line.split()]
        lines.append(f"{restrictions[comment]} {kind} {key} {comment}\n" if comment in restrictions else f"{line}\n")

    state.write_durably(authorized_keys, "".join(lines))


def discard_vault_keys(directory: Path, name: str, vault: VaultConfig) -> None:
    """Delete the keys that ``make_vault_keys`` has created for a vault, and close the connection that uses one."""
    shared_connection(vault.url, vault.ssh).close()

    login = vault_login(name)
    for key in ("key", "prune_key", "space_key"):
        (directory / login[key]).unlink(missing_ok=True)


def _needed_keys(urls: Mapping[str, str]) -> Iterator[_VaultKey]:
    *_others, last_vault = urls

    for vault, url in urls.items():
        login = vault_login(vault)
        has_volumes = vault == CLUSTER

        yield _VaultKey(login["key"], f"drkit-{vault}", vault_key_options(url, with_volumes=has_volumes))
        yield _VaultKey(login["prune_key"], f"drkit-{vault}-prune", _prune_key_options(url, with_volumes=has_volumes))
        if vault == last_vault:
            yield _VaultKey(login["space_key"], "drkit-space", space_key_options(url))


def vault_key_options(url: str, *, with_volumes: bool) -> str:
    """Return the start of the line for a vault's own key, which also reaches the repositories of WAL and volumes."""
    return _serve_borg(url, ["--append-only", *_path_options(url, with_volumes=with_volumes)])


def _prune_key_options(url: str, *, with_volumes: bool) -> str:
    return _serve_borg(url, _path_options(url, with_volumes=with_volumes, with_reserve=True))


def recovery_key_options(url: str) -> str:
    """Return the start of the line for the recovery key's login, which reaches only the repository at ``url``."""
    return _serve_borg(url, ["--append-only", "--restrict-to-repository", remote_path(url)])


def space_key_options(url: str) -> str:
    """Return the start of the line for the key that only measures the storage of a vault."""
    return _force_command(df_command(url))


def _path_options(url: str, *, with_volumes: bool, with_reserve: bool = False) -> list[str]:
    path = remote_path(url)
    paths = [path]
    if Path(path).name == DATABASES:
        paths.append(default_wal_url(path))
    if with_volumes:
        paths.append(volume_repositories_url(path))
    if with_reserve:
        paths.append(reserve_url(path))

    # The directory of the volumes needs --restrict-to-path. The vault then has to use that option too, because
    # Borg would require each repository to match both it and --restrict-to-repository.
    option = "--restrict-to-path" if with_volumes else "--restrict-to-repository"

    options = []
    for allowed in paths:
        options += [option, allowed]
    return options


def _serve_borg(url: str, options: Sequence[str]) -> str:
    # A Storage Box has several versions of Borg.
    program = "borg-1.4" if is_storage_box(url) else "borg"
    return _force_command([program, "serve", *options])


def _force_command(argv: Sequence[str]) -> str:
    command = shlex.join(argv).replace('"', '\\"')
    return f'restrict,command="{command}"'


def ensure_key(path: Path, comment: str) -> str:
    """Create an SSH key without a passphrase unless the file exists, and return its public key."""
    if not path.exists():
        _ssh_keygen(path, "-q", "-t", "ed25519", "-N", "", "-C", comment)

    return _ssh_keygen(path, "-y", "-P", "").strip()


def _ssh_keygen(key: Path, *options: str) -> str:
    result = process.run(["ssh-keygen", *options, "-f", str(key)], deadline=30, env=process.clean_environment())
    if result.status != 0:
        raise ConfigurationError(f"ssh-keygen failed for {key}: {process.tail(result.stderr)}", "move the file away")
    return result.stdout.decode()
