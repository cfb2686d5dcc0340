"""In-memory collection of the secrets and files that go into an escrow bundle."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any

from drkit.cluster import host_keys, k3s
from drkit.cluster.nodes.datastore_type import inspect_server
from drkit.common.errors import ConfigurationError, DrkitError, NoRepository
from drkit.common.process import DeadlineExceeded
from drkit.common.redaction import register_secret
from drkit.config import secrets
from drkit.config.loader import edit_config
from drkit.config.model import Config
from drkit.config.references import KeyPath, SecretReference, find_secret_references, key_file_name
from drkit.config.sections import Secret, VaultConfig
from drkit.escrow.bundle import CONFIG, KEYS, MAX_ITEM_BYTES, EscrowedVault, EscrowItem, KeyMaterial, MissingItem
from drkit.interfaces.source_discovery import start_discovery
from drkit.sources.k3s.kind import ServerFiles
from drkit.vault.base import Vault
from drkit.vault.borg import BorgVault, open_vaults
from drkit.vault.points import catalog, signing
from drkit.vault.points.archive_names import sealed_point_ids, slug
from drkit.vault.points.model import SourceArchives
from drkit.vault.points.signing import load_verifier

SIGNING_KEY = "signing_key"
TOKEN = "k3s-token"  # noqa: S105 - a name
_NOT_REQUESTED = "not requested"
_IMPLICIT_SSH_KEY = "it is not set, so drkit uses ssh-agent or ~/.ssh; set it in drkit.yaml and export again"
_VOLATILE = ("known_hosts", "kubeconfig")
"""Files that change often without making the escrow outdated."""
_DESCRIPTIONS = {
    "passphrase": "the passphrase of a vault",
    "key": "an SSH private key",
    "key_file": "a Borg key",
    "token": "a provider API token",
    "dsn": "the address of a database, with its password",
    "age_key": "the key that opens a locked copy",
    "known_hosts": "host keys",
    "kubeconfig": "the cluster's kubeconfig",
}


@dataclass(frozen=True)
class _Collected:
    """An item that has no file name yet. ``config_path`` is empty if ``drkit.yaml`` does not mention it."""

    config_path: KeyPath
    name: str
    description: str
    content: bytes
    _: KW_ONLY
    essential: bool = True
    track_changes: bool = True


def collect_key_material(config: Config, config_text: str) -> KeyMaterial:
    """Collect everything that a new machine needs to restore the backups.

    Raises:
        ConfigurationError: a vault's passphrase cannot be read.
        DrkitError: a vault cannot be reached or opened, so the escrow might be useless.
    """
    vaults = open_vaults(config)
    collector = _Collector(config)
    escrowed_vaults = [
        collector.add_vault(str(name), vault, vaults[str(name)]) for name, vault in config.vaults.items()
    ]
    for reference in find_secret_references(config):
        collector.add_reference(reference)
    public_keys = collector.add_signing_key()
    collector.add_k3s_token(vaults)
    return _build_material(config, config_text, escrowed_vaults, public_keys, collector)


def collect_local_key_material(config: Config, config_text: str) -> KeyMaterial:
    """Collect only the items that need no vault, server or command. Report the others as missing.

    Raises:
        ConfigurationError: a local key is invalid.
    """
    collector = _Collector(config)
    for name, vault in config.vaults.items():
        if vault.is_remote and name not in config.derived_vaults:
            collector.add_host_keys(str(name), vault)
        collector.missing.append(MissingItem(name=f"vaults.{name}.borg-key", reason=_NOT_REQUESTED))
    for reference in find_secret_references(config):
        if reference.config_path[-1] == "key_file" or (
            isinstance(reference.value, Secret) and reference.value.command is not None
        ):
            collector.missing.append(MissingItem(name=reference.name, reason=_NOT_REQUESTED))
        else:
            collector.add_reference(reference)
    public_keys: tuple[str, ...] = ()
    if config.signing_key.command is None:
        public_keys = collector.add_signing_key()
    collector.missing += [
        MissingItem(name=item_name, reason=_NOT_REQUESTED) for item_name in (SIGNING_KEY, f"{SIGNING_KEY}.pub", TOKEN)
    ]
    return _build_material(config, config_text, [], public_keys, collector)


def _build_material(
    config: Config, text: str, vaults: list[EscrowedVault], public_keys: tuple[str, ...], collector: _Collector
) -> KeyMaterial:
    names = assign_file_names(item.name for item in collector.items)
    files = {item.config_path: names[item.name] for item in collector.items if item.config_path}
    # Set even if the signing key is missing: the public keys are looked up next to its path.
    bundled_config = rewrite_config_paths(text, config, {(SIGNING_KEY,): f"{KEYS}/{SIGNING_KEY}", **files})
    items = [
        EscrowItem(
            CONFIG,
            "the configuration, with secrets as file paths",
            CONFIG,
            bundled_config.encode(),
            fingerprint_input=canonical_config(config),
        )
    ]
    items += [
        EscrowItem(
            item.name,
            item.description,
            names[item.name],
            item.content,
            essential=item.essential,
            fingerprint_input=item.content if item.track_changes else b"",
        )
        for item in collector.items
    ]
    return KeyMaterial(config.cluster.name, tuple(vaults), public_keys, tuple(items), tuple(collector.missing))


def canonical_config(config: Config) -> bytes:
    """Return the settings without defaults, so that a new setting in an upgrade does not make a bundle outdated."""
    document = config.model_dump(mode="json", exclude_defaults=True, exclude={"kubernetes"})  # no restore needs it
    return json.dumps(document, sort_keys=True).encode()


class _Collector:
    def __init__(self, config: Config) -> None:
        self._config = config
        self.items: list[_Collected] = []
        self.missing: list[MissingItem] = []

    def add_vault(self, name: str, config: VaultConfig, vault: BorgVault) -> EscrowedVault:
        """Add a vault's Borg key and host keys."""
        if config.is_remote and name not in self._config.derived_vaults:
            self.add_host_keys(name, config)
        try:
            info = vault.info()
        except NoRepository:
            if name not in self._config.unused_vaults:
                self.missing.append(MissingItem(name=f"vaults.{name}.borg-key", reason="there is no repository yet"))
            return EscrowedVault(name=name, url=config.url)
        key = register_secret(vault.export_key())
        config_path: KeyPath = (
            () if info.uses_repokey or name in self._config.derived_vaults else ("vaults", name, "key_file")
        )
        self._add(
            f"vaults.{name}.borg-key", f"the passphrase-protected Borg key of vault {name}", key.encode(), config_path
        )
        points = sealed_point_ids(slug(self._config.cluster.name), (archive.name for archive in vault.archives()))
        return EscrowedVault(
            name=name,
            url=config.url,
            repository_id=info.repository_id,
            encryption=info.encryption,
            newest_point=max(points, default=""),
        )

    def add_host_keys(self, name: str, config: VaultConfig) -> None:
        """Add only this vault's host keys: the rest of known_hosts is irrelevant and changes often."""
        config_path = ("vaults", name, "ssh", "known_hosts")
        lines = "".join(f"{key.line}\n" for key in host_keys.known_host_keys(config.url, config.ssh))
        if lines:
            self._add(".".join(config_path), f"the host keys of the vault {name}", lines.encode(), config_path)
        elif config.ssh.known_hosts is None:
            self.missing.append(
                MissingItem(name=".".join(config_path), reason="the vault's host key is not in known_hosts")
            )
        if config.ssh.key is None:
            self.missing.append(MissingItem(name=f"vaults.{name}.ssh.key", reason=_IMPLICIT_SSH_KEY))

    def add_reference(self, reference: SecretReference) -> None:
        if reference.config_path[0] == SIGNING_KEY or any(
            item.config_path == reference.config_path for item in self.items
        ):
            return
        key = str(reference.config_path[-1])
        try:
            content = read_reference(reference)
        except ConfigurationError as error:
            self.missing.append(
                MissingItem(name=reference.name, reason=error.message.removeprefix(f"{reference.name}: "))
            )
            return
        self._add(
            reference.name,
            _DESCRIPTIONS.get(key, "a secret"),
            content,
            reference.config_path,
            essential=reference.config_path[0] in {"vaults", "copies"} or key == "token",
            track_changes=key not in _VOLATILE,
        )

    def add_signing_key(self) -> tuple[str, ...]:
        """Add the signing key and the trusted public keys, and return the public keys."""
        public = tuple(sorted(load_verifier(self._config).keys))
        signer = signing.existing_signer(self._config)
        if signer is None:
            self.missing.append(
                MissingItem(name=SIGNING_KEY, reason="not found on this machine; the first backup creates it")
            )
        else:
            private = secrets.fetch(self._config.signing_key, SIGNING_KEY)
            self._add(SIGNING_KEY, "the key that signs recovery points", f"{private}\n".encode(), (SIGNING_KEY,))
        if public:
            lines = "".join(f"{key}\n" for key in public).encode()
            self._add(f"{SIGNING_KEY}.pub", "the public keys that verify recovery points", lines)
        return public

    def add_k3s_token(self, vaults: Mapping[str, BorgVault]) -> None:
        """Add the token from the newest recovery point that has one, or else from a server."""
        cluster = self._config.cluster
        if not cluster.is_configured:
            return
        if cluster.ssh.key is None:
            self.missing.append(MissingItem(name="cluster.ssh.key", reason=_IMPLICIT_SSH_KEY))
        try:
            token = token_from_backup(self._config, vaults) or _token_from_servers(self._config)
        except (DrkitError, DeadlineExceeded) as error:
            self.missing.append(MissingItem(name=TOKEN, reason=str(error)))
            return
        if not token:
            self.missing.append(MissingItem(name=TOKEN, reason="not found in any recovery point or on any server"))
            return
        register_secret(token)
        register_secret(k3s.token_password(token))
        self._add(TOKEN, "the k3s token, required to restore the datastore", f"{token}\n".encode())

    def _add(
        self,
        name: str,
        description: str,
        content: bytes,
        config_path: KeyPath = (),
        *,
        essential: bool = True,
        track_changes: bool = True,
    ) -> None:
        self.items.append(
            _Collected(config_path, name, description, content, essential=essential, track_changes=track_changes)
        )


def read_reference(reference: SecretReference) -> bytes:
    """Return the content of a secret or a key file, or raise ``ConfigurationError``."""
    if isinstance(reference.value, Secret):
        return f"{secrets.fetch(reference.value, reference.name)}\n".encode()
    file = reference.value
    name = reference.name
    try:
        with file.open("rb") as stream:
            content = stream.read(MAX_ITEM_BYTES + 1)
    except OSError as error:
        raise ConfigurationError(f"{name}: {file} cannot be read: {error.strerror}") from error
    if len(content) > MAX_ITEM_BYTES:
        raise ConfigurationError(f"{name}: {file} is larger than {MAX_ITEM_BYTES} bytes")
    return content


def token_from_backup(config: Config, vaults: Mapping[str, Vault]) -> str:
    """Return the k3s token from the newest point with server files, or an empty string.

    Raises:
        VerificationFailed: the server files do not match their descriptor.
    """
    try:
        contents = catalog.read_catalog(config.cluster.name, vaults, load_verifier(config))
    except NoRepository:
        return ""
    for point in contents.points:
        copies = SourceArchives(point.usable(point.summary.complete_sources))
        if token := copies.with_fallback(partial(_find_token, copies, vaults), lambda _: None):
            return token
    return ""


def _find_token(copies: SourceArchives, vaults: Mapping[str, Vault]) -> str:
    from drkit.sources.k3s.server_files import read_stored_token  # noqa: PLC0415 - only an export needs it

    for source in copies.values():
        if source.kind != ServerFiles.name:
            continue
        if token := read_stored_token(vaults[source.vault], source):
            return token

    return ""


def _token_from_servers(config: Config) -> str:
    for server in map(inspect_server, start_discovery(config).servers):
        if token := server.token or server.settings.token:
            return token
    return ""


def assign_file_names(names: Iterable[str]) -> dict[str, str]:
    """Return a unique path in the bundle for each item name."""
    paths: dict[str, str] = {}
    for name in names:
        safe_name = key_file_name(name)
        taken = set(paths.values())
        number = 1
        path = f"{KEYS}/{safe_name}"
        while path in taken:
            number += 1
            path = f"{KEYS}/{safe_name}-{number}"
        paths[name] = path
    return paths


def rewrite_config_paths(text: str, config: Config, files: Mapping[KeyPath, str]) -> str:
    """Return the text of ``drkit.yaml`` with each setting in ``files`` pointing into the bundle."""
    secret_paths = {
        reference.config_path for reference in find_secret_references(config) if isinstance(reference.value, Secret)
    }
    changes: dict[KeyPath, Any] = {
        path: {"file": file} if path in secret_paths else file for path, file in files.items()
    }
    # A relative vault path would resolve differently in the bundle.
    changes |= {
        ("vaults", str(name), "url"): vault.url
        for name, vault in config.vaults.items()
        if not vault.is_remote and name not in config.derived_vaults
    }
    return edit_config(text, changes)
