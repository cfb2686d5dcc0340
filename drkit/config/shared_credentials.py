"""Find credentials that open more than one vault."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator
    from pathlib import Path

    from drkit.config.model import Config, Secret, VaultConfig

    Credential = Secret | Path | None
    """A passphrase, an SSH key, or None for OpenSSH's default key."""

HINT = (
    "give each vault its own SSH key and passphrase; for an existing vault, copy the passphrase to a new file, "
    "name that file in drkit.yaml and run: drkit keys rotate passphrase VAULT"
)


def find_shared(config: Config, identify: Callable[[Credential], Hashable] = repr) -> list[str]:
    """Return one message for each credential that several vaults use.

    Args:
        config: the configuration. Repositories that CronJobs split off a vault count as that vault.
        identify: returns equal values for equal credentials. The default compares locations and reads nothing.
    """
    users: defaultdict[tuple[str, Hashable], set[str]] = defaultdict(set)
    for name, vault in config.vaults.items():
        if name not in config.shares:
            for kind, credential in _credentials(vault):
                users[kind, identify(credential)].add(name)
    return [
        f"vaults {' and '.join(sorted(names))} share the same {kind}"
        for (kind, _), names in users.items()
        if len(names) > 1
    ]


def _credentials(vault: VaultConfig) -> Iterator[tuple[str, Credential]]:
    yield "passphrase", vault.passphrase
    if vault.is_remote:
        yield "SSH key", vault.ssh.key
        if vault.ssh.prune_key is not None:
            yield "SSH key", vault.ssh.prune_key
