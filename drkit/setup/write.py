"""Writes what was rendered, and makes a passphrase; neither ever takes the place of what is there."""

from __future__ import annotations

import os
import secrets
import shlex
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit import process, state
from drkit.config.model import GROUPS
from drkit.errors import ConfigurationError, UsageError
from drkit.setup.found import AUTHORIZED_KEYS_FILE, PASSPHRASE_FILE, SSH_KEY_FILE

if TYPE_CHECKING:
    from pathlib import Path

_RANDOM_BYTES = 32
_STORAGE_BOX_PORT = 23


def write(path: Path, text: str, *, force: bool) -> None:
    """Write the configuration file atomically.

    Raises:
        UsageError: the file exists and ``force`` is false.
        ConfigurationError: the file cannot be written.
    """
    if not force and (path.exists() or path.is_symlink()):
        raise refused(path)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_text(text, encoding="utf-8")
            if force:
                temporary.replace(path)
            else:
                os.link(temporary, path)  # unlike a rename, this fails if the file appeared meanwhile
        except FileExistsError as error:
            raise refused(path) from error
        finally:
            temporary.unlink(missing_ok=True)
    except OSError as error:
        raise ConfigurationError(f"{path}: cannot be written: {error.strerror}") from error


def refused(path: Path) -> UsageError:
    """Return the error for a configuration file that already exists."""
    return UsageError(f"{path} already exists", "choose another file with --to, or overwrite it with --force")


def make_credentials(directory: Path, url: str) -> dict[Path, bool]:
    """Create a passphrase for each vault below ``url`` and, for remote vaults, SSH keys and their authorized_keys.

    Returns:
        Each file, and whether it was created. Existing credentials are kept.
    """
    passphrases = [directory / PASSPHRASE_FILE.format(vault=vault) for vault in GROUPS]
    files = {path: make_passphrase(path) for path in passphrases}
    if not url.startswith("ssh://"):
        return files
    lines = []
    for vault in GROUPS:
        key = directory / SSH_KEY_FILE.format(vault=vault)
        files[key] = not key.exists()
        if files[key]:
            _ssh_keygen(key, "-q", "-t", "ed25519", "-N", "", "-C", f"drkit-{vault}")
        lines.append(authorized_key(f"{url.rstrip('/')}/{vault}", _ssh_keygen(key, "-y", "-P", "")))
    state.write_durably(directory / AUTHORIZED_KEYS_FILE, "".join(lines))
    return files | {directory / AUTHORIZED_KEYS_FILE: True}


def authorized_key(url: str, public_key: str) -> str:
    """Return the line for authorized_keys that lets a key append to the repository at ``url``, and nothing else."""
    parts = urlsplit(url)
    program = "borg-1.4" if parts.port == _STORAGE_BOX_PORT else "borg"
    path = parts.path.removeprefix("/./").removeprefix("/~/")
    command = shlex.join([program, "serve", "--append-only", "--restrict-to-repository", path]).replace('"', '\\"')
    return f'restrict,command="{command}" {public_key.strip()}\n'


def _ssh_keygen(key: Path, *options: str) -> str:
    result = process.run(["ssh-keygen", *options, "-f", str(key)], deadline=30, env=process.clean_environment())
    if result.status != 0:
        raise ConfigurationError(f"ssh-keygen failed for {key}: {process.tail(result.stderr)}", "move the file away")
    return result.stdout.decode()


def make_passphrase(path: Path) -> bool:
    """Create a file with a random passphrase and mode 0600. Return False if the file already exists.

    Raises:
        ConfigurationError: the file cannot be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return False
    except OSError as error:
        raise ConfigurationError(f"{path}: cannot be written: {error.strerror}") from error
    with os.fdopen(descriptor, "w", encoding="ascii") as file:
        file.write(secrets.token_urlsafe(_RANDOM_BYTES) + "\n")
        file.flush()
        os.fsync(file.fileno())
    return True
