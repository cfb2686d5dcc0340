"""Get from the recovery key to a configuration, for ``drkit restore`` and ``drkit setup keys``."""

from __future__ import annotations

import getpass
import os
import sys
from contextlib import ExitStack
from pathlib import Path

from drkit.backup.recovery_key.commands import configured_commands
from drkit.backup.recovery_key.fetch import BucketLogin, FetchRequest, fetch_configuration
from drkit.backup.recovery_key.install import MEMORY, choose_directory, install
from drkit.backup.recovery_key.key import SECRET_PREFIX, RecoveryKey, parse_key
from drkit.backup.recovery_key.sealed import CONFIG
from drkit.backup.recovery_key.trial import require_not_rolled_back
from drkit.cli.common import reporter, require_cluster_name
from drkit.common import state
from drkit.common.errors import ConfigurationError, UsageError, WrongKey
from drkit.common.redaction import register_secret

_MAX_KEY_BYTES = 64 * 1024
_BUCKET_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def read_key(file: Path | None) -> RecoveryKey:
    """Return the key in a file, which may be a pipe, or else the one that the user pastes."""
    if file is None:
        return _ask_for_key()

    if SECRET_PREFIX in str(file):
        for word in str(file).split():
            register_secret(word)
        raise UsageError("--recovery-key: expected a file, not the key itself", "leave the option out, and paste it")

    try:
        with file.open("rb") as stream:
            return parse_key(stream.read(_MAX_KEY_BYTES).decode("utf-8-sig", errors="replace"), str(file))
    except OSError as error:
        raise ConfigurationError(f"--recovery-key {file}: cannot be read: {error.strerror}") from None


def _ask_for_key() -> RecoveryKey:
    while _has_terminal() and (answer := getpass.getpass("Paste your recovery key (not shown): ")):
        try:
            return parse_key(answer, "the pasted text")
        except WrongKey as error:
            reporter().warn(error.message_with_hint)

    raise UsageError("this needs your recovery key", "paste it on a terminal, or add --recovery-key FILE")


def read_bucket_login(url: str) -> BucketLogin:
    """Return an access key from the environment, or else ask for it."""
    values = []
    for variable in _BUCKET_VARIABLES:
        value = os.environ.get(variable, "")
        if not value and _has_terminal():
            value = getpass.getpass(f"{variable} for {url} (not shown): ").strip()
        if not value:
            raise UsageError(f"{url} needs an access key", f"set {' and '.join(_BUCKET_VARIABLES)}")

        values.append(register_secret(value))

    return BucketLogin(*values)


def open_configuration(
    key: RecoveryKey, confirmation: str, stack: ExitStack, *, temporary: bool, allow_rollback: bool
) -> Path:
    """Write the configuration and its keys to the user's configuration directory, and return ``drkit.yaml``.

    If they were installed before, that installation is used, with all changes that were made to it.

    Args:
        confirmation: the value of ``--confirm``. The user has to confirm a configuration that runs commands.
        temporary: write to a directory in memory instead, which is removed when ``stack`` is closed.
    """
    opened = fetch_configuration(FetchRequest(key=key, bucket_login=read_bucket_login), reporter())

    directory = choose_directory(opened)
    if (directory / CONFIG).exists():
        return directory / CONFIG

    config = opened.config
    if commands := configured_commands(config, opened.files):
        consequence = f"a thief of the old machine could have changed what this runs: {'; '.join(commands)}"
        require_cluster_name(config.cluster.name, confirmation=confirmation, consequence=consequence)
    require_not_rolled_back(opened, reporter(), allow_data_loss=allow_rollback)

    if temporary:
        return install(opened, stack.enter_context(state.workspace(MEMORY)) / "drkit")

    file = install(opened, directory)
    reporter().note(f"the configuration and its keys are in {directory}")
    return file
