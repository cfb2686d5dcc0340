"""Fetch the secrets that the configuration refers to, and find credentials that several vaults share."""

from __future__ import annotations

import os
import shlex
from typing import TYPE_CHECKING

from drkit import process
from drkit.errors import ConfigurationError
from drkit.masking import register

if TYPE_CHECKING:
    from drkit.config.model import Secret

ENVIRONMENT_FILE = "/etc/drkit/environment"
"""The file from which the systemd service reads its environment variables."""
_COMMAND_DEADLINE = 60.0


def fetch(secret: Secret, what: str) -> str:
    """Return a secret's value without trailing newlines, and register it for masking.

    Args:
        name: the secret's name in messages, such as ``vaults.databases.passphrase``.

    Raises:
        ConfigurationError: the secret is missing or empty.
    """
    if secret.file is not None:
        value: str | None = _from_file(secret, what)
        origin = str(secret.file)
    elif secret.env is not None:
        value, origin = os.environ.get(secret.env), f"the environment variable {secret.env}"
    else:
        value, origin = _from_command(secret, what), "the command"
    if value is None:
        raise ConfigurationError(
            f"{what}: {origin} is not set",
            f"set it: export {secret.env}=…; for the scheduler service, add it to {ENVIRONMENT_FILE}",
        )
    value = value.rstrip("\r\n")
    if not value:
        raise ConfigurationError(f"{what}: {origin} is empty; expected a secret")
    return register(value)


def _from_file(secret: Secret, what: str) -> str:
    assert secret.file is not None  # noqa: S101 - checked by the caller
    try:
        return secret.file.read_text(encoding="utf-8")
    except FileNotFoundError as error:
        raise ConfigurationError(
            f"{what}: {secret.file} does not exist", "write the secret into that file, mode 0600"
        ) from error
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"{what}: {secret.file} cannot be read: {error}") from None


def _from_command(secret: Secret, what: str) -> str:
    command = secret.command
    try:
        argv = shlex.split(command) if isinstance(command, str) else list(command or ())
    except ValueError as error:
        raise ConfigurationError(f"{what}: the command cannot be split into words: {error}") from None
    if not argv:
        raise ConfigurationError(f"{what}: the command is empty")
    try:
        # The user's command may depend on any environment variable.
        result = process.run(argv, deadline=_COMMAND_DEADLINE, env=os.environ)
    except (OSError, process.DeadlineExceeded) as error:
        raise ConfigurationError(f"{what}: the command {argv[0]} failed: {error}") from None
    if result.status != 0:
        raise ConfigurationError(
            f"{what}: the command {argv[0]} exited with {result.status}: {process.tail(result.stderr)}"
        )
    try:
        return result.stdout.decode()
    except UnicodeDecodeError:
        raise ConfigurationError(f"{what}: the command {argv[0]} printed something that is not UTF-8") from None
