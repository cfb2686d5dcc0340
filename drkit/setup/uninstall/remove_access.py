"""Remove drkit's logins from the nodes and from the vaults' accounts. A key of the user is never removed."""

from __future__ import annotations

import getpass
from collections.abc import Iterator
from contextlib import closing, nullcontext, suppress
from pathlib import Path

from drkit.backup.recovery_key.addresses import account_of
from drkit.cluster.nodes import runtime
from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.owner_keys import KEY_COMMENT, is_personal
from drkit.cluster.nodes.ssh import SshNode
from drkit.common import process
from drkit.common.errors import ConfigurationError, SourceFailed
from drkit.config.model import Config
from drkit.config.sections import VaultConfig
from drkit.setup.chart.node_image import is_pushed
from drkit.setup.discover import AUTHORIZED_KEYS_FILE
from drkit.setup.node_key import Machine
from drkit.setup.owner_login import key_of, logging_in_as_owner
from drkit.setup.vault_keys import ensure_key
from drkit.sources.volumes.node_agent import NODE_CACHE
from drkit.target.machines import authorized_key

NODE_DIRECTORIES = (NODE_CACHE, *runtime.DIRECTORIES)

_REMOVAL_SECONDS = 300.0

# Arguments: USER LINE_END IMAGE DIRECTORY…. The key goes last, so that an interrupted run can log in again.
# The new file is a copy at first, which keeps the owner, the mode and the label of SELinux.
_CLEAN_NODE_SCRIPT = r"""
set -e
home=$(getent passwd "$1" | cut -d: -f6)
keys=$home/.ssh/authorized_keys line_end=$2 image=$3
shift 3
[ -z "$image" ] || k3s crictl rmi "$image" >/dev/null 2>&1 || true
rm -rf -- "$@"

[ -n "$line_end" ] && grep -qsF -- "$line_end" "$keys" || exit 0
cd "$home"
other_files=$(sshd -T 2>/dev/null | sed -n 's/^authorizedkeysfile //p')
if ! grep -hsvF -- "$line_end" "$keys" $other_files | grep -q '^[[:space:]]*[^#[:space:]]'; then
    echo "drkit's key is the only one in $keys, so you might be locked out" >&2
    exit 1
fi

keys=$(readlink -f "$keys")
cp -a "$keys" "$keys.drkit"
grep -vF -- "$line_end" "$keys" >"$keys.drkit"
mv "$keys.drkit" "$keys"
"""


def clean_machine(config: Config, machine: Machine, *, has_programs: bool) -> None:
    """Remove drkit's key from a machine, and with ``has_programs`` its runtime, caches and image.

    Raises:
        DrkitError: the machine cannot be reached, or has no other key.
    """
    node = connect_node(*machine)
    is_remote = isinstance(node, SshNode)
    if not (is_remote or config.kubernetes):  # drkit has worked on this machine without a login
        return

    # drkit's line has its comment. A key that the user has given to drkit has the user's own line.
    line_end = ""
    if not is_personal(machine.ssh.key):
        _, key, *_comment = authorized_key("cluster", machine.ssh).split()
        line_end = f"{key} {KEY_COMMENT}"

    has_image = has_programs and config.kubernetes and is_pushed(config.kubernetes.image)
    image = config.kubernetes.image if config.kubernetes and has_image else ""
    directories = NODE_DIRECTORIES if has_programs else ()
    argv = ["sh", "-c", _CLEAN_NODE_SCRIPT, "sh", machine.ssh.user or getpass.getuser(), line_end, image, *directories]

    with closing(node) if isinstance(node, SshNode) else nullcontext():
        result = node.run(argv, deadline=_REMOVAL_SECONDS)

    if result.status != 0:
        raise SourceFailed(process.tail(result.stderr))


def remove_vault_keys(config: Config, file: Path, vault: VaultConfig, *, has_backups: bool) -> None:
    """Remove the keys that delete and measure from a vault's account, with the user's own login.

    The recovery key reaches the backups through its own line and those of the append-only keys. So these stay, unless
    there are no backups.

    Raises:
        VaultUnreachable: the user's login fails.
    """
    keys = set(_maintenance_keys(config, account_of(vault)))
    if not has_backups:
        with suppress(FileNotFoundError):
            keys |= {key_of(line) for line in file.with_name(AUTHORIZED_KEYS_FILE).read_bytes().splitlines()}

    if not keys:
        return

    with logging_in_as_owner(vault) as login:
        lines = login.read_keys()
        remaining = [line for line in lines if key_of(line) not in keys]
        if remaining != lines:
            login.write_keys(remaining)


def _maintenance_keys(config: Config, account: str) -> Iterator[bytes]:
    logins = [vault.ssh for vault in config.vaults.values() if account_of(vault) == account]
    needed_to_restore = {login.key for login in logins}

    for path in {path for login in logins for path in (login.prune_key, login.space_key)} - needed_to_restore:
        if path and path.exists():
            with suppress(ConfigurationError):  # drkit's own keys have no passphrase
                yield ensure_key(path, comment="").split()[1].encode()
