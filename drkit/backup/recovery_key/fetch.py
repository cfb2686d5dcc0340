"""Get the configuration and all keys with nothing but the recovery key. Nothing secret is written to disk here."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple

from drkit.backup.recovery_key.key import Address, KeyRecord, RecoveryKey
from drkit.backup.recovery_key.publish import replaced_key_error
from drkit.backup.recovery_key.sealed import CONFIG, KEYS, MAX_SEALED_BYTES, SealedConfiguration, unseal
from drkit.backup.recovery_key.store import bucket_directory, open_store
from drkit.cluster import host_keys
from drkit.common import process, state
from drkit.common.errors import DrkitError, HostKeyError, NewerFormat, NoRepository, UsageError, VerificationFailed
from drkit.common.progress import Reporter
from drkit.common.streams import memory_file
from drkit.config import loader
from drkit.config.copy_section import CopyConfig
from drkit.config.model import Config
from drkit.config.references import KeyPath
from drkit.config.sections import Secret, VaultConfig, VaultSsh
from drkit.vault.borg import repository_from_config
from drkit.vault.borg_command import Purpose
from drkit.vault.copies.bucket import LockedBucket

_OTHER_PLACE_HINT = "to use a locked copy, a snapshot or a moved vault: drkit restore runbook drkit-machine-lost"

_log = logging.getLogger(__name__)


class BucketLogin(NamedTuple):
    """An S3 access key, which the user gets from the bucket's provider."""

    access_key: str
    secret_key: str


@dataclass(frozen=True, kw_only=True)
class FetchRequest:
    """Where to look."""

    key: RecoveryKey
    address: Address | None = None
    """Replaces the addresses in the key."""
    bucket_login: Callable[[str], BucketLogin] | None = None
    """Gets a bucket's URL, and may raise ``DrkitError``. Without it, only the vaults are tried."""
    ignore_after: datetime | None = None
    """Ignore what a bucket has received later, or what was published later beside a vault."""
    vaults: tuple[VaultConfig, ...] = ()
    """The configured vaults, on a machine that has them. Their jump hosts and host keys save a scan."""


@dataclass(frozen=True)
class OpenedConfiguration:
    """A sealed configuration, the place that had it, and its decrypted files by path."""

    sealed: SealedConfiguration
    record: KeyRecord
    address: Address
    files: Mapping[str, bytes] = field(repr=False)

    @property
    def config(self) -> Config:
        """The configuration, with its paths as they are written."""
        return loader.parse_config(Path(CONFIG), self.files[CONFIG].decode(errors="replace"), resolve=lambda path: path)


def fetch_configuration(request: FetchRequest, reporter: Reporter) -> OpenedConfiguration:
    """Return the newest configuration at the key's vaults. Only if none of them has one, try its buckets.

    Raises:
        WrongKey: the key was replaced by a newer one.
        VerificationFailed: the configuration is damaged or forged.
        DrkitError: no address can be read. The error is that of the first one.
    """
    addresses = [request.address] if request.address else request.key.addresses
    found: list[OpenedConfiguration] = []
    errors: list[DrkitError] = []

    for address in addresses:
        try:
            if not address.is_bucket:
                found.append(_from_vault(request, address))
            elif not found and request.bucket_login:
                found.append(_from_bucket(request, address, request.bucket_login(address.url)))
        except DrkitError as error:
            process.check_interrupt()
            errors.append(error)
            if len(addresses) > 1:
                reporter.warn(error.message_with_hint)

    if not found:
        if request.address is None and not isinstance(errors[0], NewerFormat):
            errors[0].hint = _OTHER_PLACE_HINT
        raise errors[0]

    for opened in found:
        if opened.sealed.replaced_by:
            raise replaced_key_error(opened.record, opened.sealed)

    return max(found, key=lambda opened: opened.sealed.number)


def _decrypt(sealed: SealedConfiguration, key: RecoveryKey, address: Address) -> OpenedConfiguration:
    files = {file.path: file.decrypt(key) for file in sealed.files.values()}
    return OpenedConfiguration(sealed, key.new_record().replace(vaults=sealed.vaults), address, files)


def _not_found_error(key: RecoveryKey, address: Address) -> NoRepository:
    return NoRepository(f"{address.url} has no configuration for the recovery key {key.name}", "check the address")


def _invalid_address_error() -> UsageError:
    return UsageError("--address: expected the url of a vault or of a locked copy", _OTHER_PLACE_HINT)


def _from_vault(request: FetchRequest, address: Address) -> OpenedConfiguration:
    key = request.key
    record = key.new_record()
    try:
        vault = VaultConfig(url=address.url, passphrase=Secret(env="UNUSED"))
    except ValueError:
        raise _invalid_address_error() from None  # the cause quotes the address, which may have a password

    vault = next((configured for configured in request.vaults if configured.url == vault.url), vault)
    with _trusting(vault, address.detail) as ssh:
        repository = replace(repository_from_config(vault), ssh=ssh, purpose=Purpose.RESTORE)
        with open_store("of the recovery key", repository, record) as store:
            for read_version in store.readers():
                try:
                    sealed = unseal(read_version(), record, address.url)
                except VerificationFailed:
                    if request.ignore_after is None:  # the user must know that an earlier version is used
                        raise
                    continue

                is_too_new = request.ignore_after and sealed.published and sealed.published > request.ignore_after
                if not is_too_new:
                    return _decrypt(sealed, key, address)

    raise _not_found_error(key, address)


@contextmanager
def _trusting(vault: VaultConfig, fingerprint: str) -> Iterator[VaultSsh]:
    """Yield SSH settings that accept only the host key with this fingerprint."""
    if not vault.is_remote:
        yield VaultSsh()
        return

    if not fingerprint:
        raise HostKeyError(f"the host key of {vault.url} is unknown", "append #SHA256:… as its provider shows it")

    with state.workspace(Path(gettempdir())) as directory:
        file = directory / "known_hosts"
        ssh = VaultSsh(known_hosts=file, jump=vault.ssh.jump)

        # A host behind a jump host cannot be scanned.
        known = [key for key in host_keys.known_host_keys(vault.url, vault.ssh) if key.fingerprint == fingerprint]
        if known:
            file.write_text(f"{known[0].line}\n", encoding="utf-8")
        else:
            host_keys.trust_host_key(vault.url, ssh, fingerprint)

        yield ssh


def _from_bucket(request: FetchRequest, address: Address, login: BucketLogin) -> OpenedConfiguration:
    key = request.key
    with memory_file(login.access_key.encode()) as access_key, memory_file(login.secret_key.encode()) as secret_key:
        try:
            settings = CopyConfig(
                url=address.url,
                region=address.detail or None,
                access_key=Secret(file=access_key),
                secret_key=Secret(file=secret_key),
                ignore_after=request.ignore_after,
            )
        except ValueError:
            raise _invalid_address_error() from None

        versions = list(_read_versions(LockedBucket("of the recovery key", settings), key.new_record()))

    if not versions:
        raise _not_found_error(key, address)

    # The order of arrival means nothing: an intruder can upload an old version again.
    opened = _decrypt(max(versions, key=lambda sealed: sealed.number), key, address)
    return _with_bucket_access(opened, settings, login)


def _read_versions(bucket: LockedBucket, record: KeyRecord) -> Iterator[SealedConfiguration]:
    for version in bucket.versions(f"{record.setup}/{bucket_directory(record)}"):
        if version.size > MAX_SEALED_BYTES:
            continue

        try:
            yield unseal(bucket.get(version).decode(errors="replace").strip(), record, version.key)
        except VerificationFailed as error:
            _log.info("ignoring a version: %s", error.message)


def _with_bucket_access(opened: OpenedConfiguration, used: CopyConfig, login: BucketLogin) -> OpenedConfiguration:
    """Let the restore read the bucket as it was read here. The sealed access key may have been revoked since."""
    files = dict(opened.files)
    changes: dict[KeyPath, object] = {}

    for name, copy in opened.config.copies.items():
        if copy.url != used.url:
            continue

        for setting, secret in login._asdict().items():
            path = f"{KEYS}/copies.{name}.{setting}"
            files[path] = f"{secret}\n".encode()
            changes["copies", name, setting] = {"file": path}
        if used.ignore_after:
            changes["copies", name, "ignore_after"] = used.ignore_after.isoformat()

    files[CONFIG] = loader.edit_config(files[CONFIG].decode(), changes).encode()
    return replace(opened, files=files)
