"""Set up a Storage Box for ``drkit init``: the Storage Box, a sub-account, and the vaults' keys.

Every step reuses what an earlier run created. Passwords are random and never stored: they would let the backup machine
delete backups. The user can set new ones in the Hetzner Console.
"""

from __future__ import annotations

import os
import secrets
import shlex
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from hcloud.locations import Location
from hcloud.storage_box_types import StorageBoxType
from hcloud.storage_boxes import StorageBoxAccessSettings, StorageBoxSnapshotPlan, StorageBoxSubaccountAccessSettings

from drkit.common import host_keys, process
from drkit.common.config.sections import VaultSsh
from drkit.common.errors import ProviderFailed, VaultUnreachable
from drkit.common.redaction import register_secret
from drkit.providers import naming
from drkit.providers.hetzner.cloud_api import HetznerApi, find_by_name, labels_of, parsing_responses, require_resource

if TYPE_CHECKING:
    from hcloud.storage_boxes import BoundStorageBox, BoundStorageBoxSubaccount


PORT = 23
HOST_KEY = "SHA256:XqONwb1S0zuj5A1CDxpOSuD2hnAArV1A3wKY7Z3sdgM"
"""The Ed25519 key of all Storage Boxes: https://docs.hetzner.com/storage/storage-box/general/#ssh-host-keys."""
_DIRECTORY, _LABEL = "drkit", "drkit-init"
_TYPE = "bx11"
"""The smallest type. It can be enlarged in place."""
_ACCESS = {"ssh_enabled": True, "reachable_externally": True}
_SNAPSHOT_PLAN = {"max_snapshots": 10, "hour": 2, "minute": 0}
_RETRY_HINT = "run the same command again: it continues with what exists"


@dataclass(frozen=True, kw_only=True)
class SubAccount:
    """A sub-account of a Storage Box."""

    user: str
    host: str
    password: str = field(repr=False)

    @property
    def url(self) -> str:
        """The parent location of the vaults."""
        return f"ssh://{self.user}@{self.host}:{PORT}/./{_DIRECTORY}"


def create_account(api: HetznerApi, name: str, cluster: str, cluster_location: str) -> SubAccount:
    """Return the cluster's sub-account on the Storage Box ``name``, creating both if they are missing.

    Raises:
        ProviderFailed: Hetzner refuses, or does not answer.
    """
    try:
        with parsing_responses():
            # One fire must not destroy both the cluster and its backups.
            box = _ensure_box(api, name, "fsn1" if cluster_location == "hel1" else "hel1")
            return _ensure_subaccount(api, box, cluster)
    except ProviderFailed as error:
        raise ProviderFailed(
            f"cannot set up Storage Box {name}: {error.message}",
            f"the token needs the permission Read & Write; {_RETRY_HINT}",
            code=error.code,
        ) from error


def _ensure_box(api: HetznerApi, name: str, location: str) -> BoundStorageBox:

    boxes, labels = api.client.storage_boxes, {_LABEL: "true"}
    if find_by_name(boxes, name) is None:
        api.reporter.note(f"ordering Storage Box {name}: {_TYPE} in {location}")
        order = partial(
            boxes.create,
            name=name,
            labels=labels,
            storage_box_type=StorageBoxType(name=_TYPE),
            location=Location(name=location),
            password=_password(),
            access_settings=StorageBoxAccessSettings(**_ACCESS),
        )
        api.wait_for_actions(api.create(boxes, name, labels, order))
    api.wait_until("the Storage Box is not active", lambda: require_resource(boxes, name).status != "initializing")
    box = require_resource(boxes, name)
    if _LABEL in labels_of(box):  # the settings of any other Storage Box are the user's
        if not (box.protection and box.protection["delete"]):
            api.run_action(partial(box.change_protection, delete=True))
        if box.snapshot_plan is None:
            api.run_action(partial(box.enable_snapshot_plan, StorageBoxSnapshotPlan(**_SNAPSHOT_PLAN)))
    return box


def _ensure_subaccount(api: HetznerApi, box: BoundStorageBox, cluster: str) -> SubAccount:

    owner, password = naming.short_id(cluster), _password()

    def existing() -> list[BoundStorageBoxSubaccount]:
        return [account for account in box.get_subaccount_all() if labels_of(account).get(_LABEL) == owner]

    if accounts := existing():
        api.reporter.note(f"resetting the password of sub-account {accounts[0].username} to install the keys")
        api.run_action(partial(accounts[0].reset_password, password))
    else:
        created = box.create_subaccount(
            home_directory=f"drkit-{owner}",
            description=f"drkit {cluster}",
            labels={_LABEL: owner},
            password=password,
            access_settings=StorageBoxSubaccountAccessSettings(**_ACCESS),
        )
        api.wait_for_actions([created.action])
        accounts = existing()
    return SubAccount(user=str(accounts[0].username), host=str(accounts[0].server), password=password)


def _password() -> str:
    # The suffix has the four kinds of characters that Hetzner requires.
    return register_secret(f"{secrets.token_urlsafe(32)}aA1-")


def install_keys(api: HetznerApi, account: SubAccount, authorized_keys: Path, known_hosts: Path) -> None:
    """Pin Hetzner's host key, and add the lines of ``authorized_keys`` to those of the sub-account.

    Hetzner's ``install-ssh-key`` is not used: it also grants unrestricted SFTP on port 22.

    Raises:
        HostKeyError: the host does not have Hetzner's published key; the password was not sent.
        VaultUnreachable: the login or the upload failed.
    """
    ssh = VaultSsh(known_hosts=known_hosts.absolute())
    try:
        with api.reporter.task(f"waiting for {account.host}"):
            api.wait_until(
                f"{account.host} does not answer on port {PORT}", lambda: bool(host_keys.scan_host_keys(account.url))
            )
    except ProviderFailed as error:
        raise VaultUnreachable(error.message, _RETRY_HINT) from error
    host_keys.accept_host_key(account.url, ssh, HOST_KEY)
    with tempfile.TemporaryDirectory() as directory, _askpass(account.password, Path(directory)) as environment:
        copy, remote = Path(directory) / "keys", ".ssh/authorized_keys"
        local = shlex.quote(str(copy))
        listing = _sftp(
            account, ssh, environment, f"-mkdir {_DIRECTORY}", "-mkdir .ssh", "chmod 700 .ssh", "ls -1 .ssh"
        )
        copy.touch(mode=0o600)
        if remote in listing.splitlines():
            _sftp(account, ssh, environment, f"get {remote} {local}")
        lines = copy.read_text().splitlines()
        lines += [line for line in authorized_keys.read_text().splitlines() if line not in lines]
        copy.write_text("\n".join([*lines, ""]))
        _sftp(account, ssh, environment, f"put {local} {remote}.new", f"rename {remote}.new {remote}")


@contextmanager
def _askpass(password: str, directory: Path) -> Iterator[dict[str, str]]:
    """Yield an environment in which OpenSSH reads the password from this process's memory."""
    with os.fdopen(os.memfd_create("password"), "wb", buffering=0) as memory:
        memory.write(password.encode())
        program = directory / "askpass"
        program.write_text(f"#!/bin/sh\nexec cat /proc/{os.getpid()}/fd/{memory.fileno()}\n")
        program.chmod(0o700)
        yield {**process.clean_environment(), "SSH_ASKPASS": str(program), "SSH_ASKPASS_REQUIRE": "force"}


def _sftp(account: SubAccount, ssh: VaultSsh, environment: dict[str, str], *commands: str) -> str:
    # BatchMode must come before -b, which would disable passwords.
    options = ["BatchMode=no", "PubkeyAuthentication=no", "NumberOfPasswordPrompts=1", "StrictHostKeyChecking=yes"]
    login = f"{account.user}@{account.host}"
    argv = [
        "sftp",
        *(f"-o{option}" for option in (*options, *host_keys.trust_options(ssh))),
        f"-P{PORT}",
        "-b-",
        "--",
        login,
    ]
    try:
        result = process.run(argv, deadline=60, env=environment, stdin="\n".join([*commands, ""]).encode())
    except (OSError, process.DeadlineExceeded) as error:
        raise VaultUnreachable(f"cannot install the keys for {login}: {error}", _RETRY_HINT) from error
    if result.status != 0:
        raise VaultUnreachable(f"cannot install the keys for {login}: {process.tail(result.stderr)}", _RETRY_HINT)
    return result.stdout.decode(errors="replace")
