"""Fetch the secrets that the configuration refers to, and find credentials that several vaults share."""

from __future__ import annotations

import os
import shlex
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.common import process
from drkit.common.errors import ConfigurationError
from drkit.common.redaction import register_secret

if TYPE_CHECKING:
    from drkit.config.model import Config
    from drkit.config.sections import Secret, VaultConfig

    Credential = Secret | Path | None
    """A passphrase, an SSH key, or None for OpenSSH's default key."""


ENVIRONMENT_FILE = "/etc/drkit/environment"
"""The file from which the systemd service reads its environment variables."""
_COMMAND_DEADLINE = 60.0
_RESTORE_COPY_HINT = (
    "restore your copy of the passphrase, or open your escrow bundle with drkit keys open: a new passphrase does not "
    "open existing backups. Only before the first backup, choose a random one (file mode 0600)"
)

SHARED_CREDENTIALS_HINT = (
    "give each vault its own SSH key and passphrase; for an existing vault, copy the passphrase to a new file, "
    "name that file in drkit.yaml and run: drkit keys rotate passphrase VAULT"
)


def fetch(secret: Secret, name: str) -> str:
    """Return a secret's value without trailing newlines, and register it for masking.

    Args:
        name: the secret's name in messages, such as ``vaults.databases.passphrase``.

    Raises:
        ConfigurationError: the secret is missing or empty.
    """
    if secret.file is not None:
        value: str | None = _from_file(secret.file, name)
        origin = str(secret.file)
    elif secret.env is not None:
        value = os.environ.get(secret.env)
        origin = f"the environment variable {secret.env}"
    else:
        value = _from_command(secret, name)
        origin = "the command"
    if value is None:
        raise ConfigurationError(
            f"{name}: {origin} is not set",
            f"set it: export {secret.env}=…; for the scheduler service, add it to {ENVIRONMENT_FILE}",
        )
    value = value.rstrip("\r\n")
    if not value:
        raise ConfigurationError(
            f"{name}: {origin} is empty; expected a secret",
            _RESTORE_COPY_HINT if name.endswith("passphrase") else "",
        )
    return register_secret(value)


def _from_file(path: Path, name: str) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except FileNotFoundError as error:
        hint = "write the secret into that file, mode 0600"
        if name.endswith("passphrase"):
            hint = _RESTORE_COPY_HINT
        raise ConfigurationError(f"{name}: {path} does not exist", hint) from error
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"{name}: {path} cannot be read: {error}") from None


def _from_command(secret: Secret, name: str) -> str:
    command = secret.command
    try:
        argv = shlex.split(command) if isinstance(command, str) else list(command or ())
    except ValueError as error:
        raise ConfigurationError(f"{name}: the command cannot be split into words: {error}") from None
    if not argv:
        raise ConfigurationError(f"{name}: the command is empty")
    try:
        # The user's command may depend on any environment variable.
        result = process.run(argv, deadline=_COMMAND_DEADLINE, env=os.environ, log_arguments=False)
    except (OSError, process.DeadlineExceeded) as error:
        raise ConfigurationError(f"{name}: the command {argv[0]} failed: {error}") from None
    if result.status != 0:
        raise ConfigurationError(
            f"{name}: the command {argv[0]} exited with {result.status}: {process.tail(result.stderr)}"
        )
    try:
        return result.stdout.decode()
    except UnicodeDecodeError:
        raise ConfigurationError(f"{name}: the command {argv[0]} printed something that is not UTF-8") from None


def find_shared_credentials(config: Config, identify: Callable[[Credential], Hashable] = repr) -> list[str]:
    """Return one message for each credential that several vaults use.

    Args:
        config: the configuration. The default vault for WAL counts as its parent.
        identify: returns equal values for equal credentials. The default compares locations and reads nothing.
    """
    users: defaultdict[tuple[str, Hashable], set[str]] = defaultdict(set)
    for name, vault in config.vaults.items():
        if name not in config.derived_vaults:
            for kind, credential in _credentials(vault):
                users[kind, identify(credential)].add(name)
    messages = [
        f"vaults {' and '.join(sorted(names))} share the same {kind}"
        for (kind, _), names in users.items()
        if len(names) > 1
    ]
    return list(dict.fromkeys(messages))  # several of a vault's SSH keys may be shared


def _credentials(vault: VaultConfig) -> Iterator[tuple[str, Credential]]:
    yield "passphrase", vault.passphrase
    if vault.is_remote:
        yield "SSH key", vault.ssh.key
        for key in filter(None, (vault.ssh.prune_key, vault.ssh.volume_key)):
            yield "SSH key", key
