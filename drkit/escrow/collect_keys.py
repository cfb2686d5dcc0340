"""In-memory collection of the secrets and files that go into an escrow bundle.

The bundle lets a new machine restore the backups if this one is lost. ``drkit keys export`` collects the items to
encrypt them. ``drkit keys check`` collects them again to see whether the last export is outdated, and ``drkit status``
does so with the local items alone.

A *derived* vault is the one that drkit adds for the WAL. It takes its settings from a parent vault, and has no section
in ``drkit.yaml``.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any

from drkit.cluster import host_keys, k3s
from drkit.cluster.nodes.datastore_type import inspect_k3s_server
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
TOKEN = "k3s-token"  # noqa: S105 - the name of an item

_IMPLICIT_SSH_KEY = "it is not set, so drkit uses ssh-agent or ~/.ssh; set it in drkit.yaml and export again"
_VOLATILE_KEYS = ("known_hosts", "kubeconfig")
"""The files of these settings change often, which does not make the escrow outdated."""
_DESCRIPTION_BY_KEY = {
    "passphrase": "the passphrase of a vault",
    "key": "an SSH private key",
    "key_file": "a Borg key",
    "token": "a provider API token",
    "dsn": "the address of a database, with its password",
    "age_key": "the key that opens a locked copy",
    "host_setup": "the setup of new machines",
    "known_hosts": "host keys",
    "kubeconfig": "the cluster's kubeconfig",
}

_log = logging.getLogger(__name__)


def collect_key_material(config: Config, config_text: str) -> KeyMaterial:
    """Collect everything that a new machine needs to restore the backups.

    Raises:
        ConfigurationError: a vault's passphrase cannot be read.
        DrkitError: a vault cannot be reached or opened, so the escrow might be useless.
    """
    vaults = open_vaults(config)
    collector = _Collector(config)

    for name, vault_config in config.vaults.items():
        collector.add_host_keys(str(name), vault_config)
        collector.add_repository(str(name), vault_config, vaults[str(name)])
    for reference in find_secret_references(config):
        collector.add_reference(reference)
    collector.add_signing_key()
    collector.add_k3s_token(vaults)

    return collector.build_material(config_text)


def collect_local_key_material(config: Config, config_text: str) -> KeyMaterial:
    """Collect only the items that need no vault, node or command, to compare them with those of an export.

    The Borg keys, the k3s token and the secrets from commands are skipped: they are in neither ``items`` nor
    ``missing``. So the result shows which items were added or changed since an export, but not which were removed.

    Raises:
        ConfigurationError: a local key is invalid.
    """
    collector = _Collector(config)

    for name, vault_config in config.vaults.items():
        collector.add_host_keys(str(name), vault_config)

    for reference in find_secret_references(config):
        is_borg_key = reference.config_path[-1] == "key_file"
        needs_command = isinstance(reference.value, Secret) and reference.value.command is not None
        if not (is_borg_key or needs_command):
            collector.add_reference(reference)

    if config.signing_key.command is None:
        collector.add_signing_key()

    return collector.build_material(config_text)


@dataclass(frozen=True)
class _CollectedItem:
    """An ``EscrowItem`` that has no file name yet.

    An ``essential`` item is included even in a shortened printed bundle. With ``track_changes``, a change of the
    content makes the bundle outdated.
    """

    name: str
    description: str
    content: bytes
    config_path: KeyPath = ()
    """The setting that will point to the item's file. Empty if ``drkit.yaml`` has none for it."""
    _: KW_ONLY
    essential: bool = True
    track_changes: bool = True

    def stored_in(self, file: str) -> EscrowItem:
        return EscrowItem(
            name=self.name,
            description=self.description,
            file=file,
            content=self.content,
            essential=self.essential,
            fingerprint_input=self.content if self.track_changes else b"",
        )


class _Collector:
    """Gathers the parts of a ``KeyMaterial``. An item that is not available is listed as missing, with the reason."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._vaults: list[EscrowedVault] = []
        self._public_keys: tuple[str, ...] = ()
        self._items: list[_CollectedItem] = []
        self._missing: list[MissingItem] = []

    def add_missing(self, name: str, reason: str) -> None:
        self._missing.append(MissingItem(name=name, reason=reason))

    def add_host_keys(self, name: str, config: VaultConfig) -> None:
        """Add only this vault's host keys: the rest of known_hosts is irrelevant and changes often."""
        # A derived vault uses the SSH settings of its parent.
        if not config.is_remote or name in self._config.derived_vaults:
            return

        config_path = ("vaults", name, "ssh", "known_hosts")
        item_name = ".".join(config_path)
        lines = "".join(f"{key.line}\n" for key in host_keys.known_host_keys(config.url, config.ssh))
        if lines:
            description = f"the host keys of the vault {name}"
            self._items.append(_CollectedItem(item_name, description, lines.encode(), config_path))
        elif config.ssh.known_hosts is None:
            self.add_missing(item_name, "the vault's host key is not in known_hosts")

        if config.ssh.key is None:
            self.add_missing(f"vaults.{name}.ssh.key", _IMPLICIT_SSH_KEY)

    def add_repository(self, name: str, config: VaultConfig, vault: BorgVault) -> None:
        """Add a vault's Borg key, and describe the present state of its repository."""
        item_name = f"vaults.{name}.borg-key"
        try:
            info = vault.info()
        except NoRepository:
            if name not in self._config.unused_vaults:
                self.add_missing(item_name, "there is no repository yet")
            self._vaults.append(EscrowedVault(name=name, url=config.url))
            return

        # Borg finds a repokey in the repository, and a derived vault has no settings of its own.
        config_path: KeyPath = ()
        if not info.uses_repokey and name not in self._config.derived_vaults:
            config_path = ("vaults", name, "key_file")

        borg_key = register_secret(vault.export_key())
        description = f"the passphrase-protected Borg key of vault {name}"
        self._items.append(_CollectedItem(item_name, description, borg_key.encode(), config_path))

        points = sealed_point_ids(slug(self._config.cluster.name), (archive.name for archive in vault.archives()))
        escrowed = EscrowedVault(
            name=name,
            url=config.url,
            repository_id=info.repository_id,
            encryption=info.encryption,
            newest_point=max(points, default=""),
        )
        self._vaults.append(escrowed)

    def add_reference(self, reference: SecretReference) -> None:
        """Add what a setting refers to, unless the setting has an item already or is the signing key.

        Call ``add_host_keys`` and ``add_repository`` first. Their items take the place of a vault's ``known_hosts`` and
        ``key_file``, and a change to them makes the bundle outdated.
        """
        section = reference.config_path[0]
        is_collected = any(item.config_path == reference.config_path for item in self._items)
        if section == SIGNING_KEY or is_collected:
            return

        try:
            content = read_reference(reference)
        except ConfigurationError as error:
            self.add_missing(reference.name, error.message.removeprefix(f"{reference.name}: "))
            return

        key = str(reference.config_path[-1])
        collected = _CollectedItem(
            name=reference.name,
            description=_DESCRIPTION_BY_KEY.get(key, "a secret"),
            content=content,
            config_path=reference.config_path,
            essential=section in {"vaults", "copies", "dns"} or key == "token",
            track_changes=key not in _VOLATILE_KEYS,
        )
        self._items.append(collected)

    def add_signing_key(self) -> None:
        """Add the private signing key, and all trusted public keys."""
        self._public_keys = tuple(sorted(load_verifier(self._config).keys))

        if signing.existing_signer(self._config) is None:
            self.add_missing(SIGNING_KEY, "not found on this machine; the first backup creates it")
        else:
            private_key = secrets.fetch(self._config.signing_key, SIGNING_KEY)
            content = f"{private_key}\n".encode()
            description = "the key that signs recovery points"
            self._items.append(_CollectedItem(SIGNING_KEY, description, content, config_path=(SIGNING_KEY,)))

        if self._public_keys:
            content = "".join(f"{key}\n" for key in self._public_keys).encode()
            description = "the public keys that verify recovery points"
            self._items.append(_CollectedItem(f"{SIGNING_KEY}.pub", description, content))

    def add_k3s_token(self, vaults: Mapping[str, BorgVault]) -> None:
        """Add the token from the newest recovery point that has one, or else from a k3s server."""
        cluster = self._config.cluster
        if not cluster.is_configured:
            return

        if cluster.ssh.key is None:
            self.add_missing("cluster.ssh.key", _IMPLICIT_SSH_KEY)

        try:
            token = token_from_backup(self._config, vaults)
            if not token:
                _log.info("asking the k3s servers for their token, because no recovery point has it")
                token = _token_from_k3s_servers(self._config)
        except (DrkitError, DeadlineExceeded) as error:
            self.add_missing(TOKEN, str(error))
            return

        if not token:
            self.add_missing(TOKEN, "not found in any recovery point or on any control plane node")
            return

        register_secret(token)
        register_secret(k3s.token_password(token))
        description = "the k3s token, required to restore the datastore"
        self._items.append(_CollectedItem(TOKEN, description, f"{token}\n".encode()))

    def build_material(self, config_text: str) -> KeyMaterial:
        """Give each item a file, and add a ``drkit.yaml`` whose settings point to these files."""
        file_by_name = assign_file_names(item.name for item in self._items)
        key_items = [item.stored_in(file_by_name[item.name]) for item in self._items]

        # The signing key gets a path even if it is missing, because the public keys are looked up next to it.
        file_by_setting: dict[KeyPath, str] = {(SIGNING_KEY,): f"{KEYS}/{SIGNING_KEY}"}
        for item in self._items:
            if item.config_path:
                file_by_setting[item.config_path] = file_by_name[item.name]

        config_item = EscrowItem(
            name=CONFIG,
            description="the configuration, with secrets as file paths",
            file=CONFIG,
            content=rewrite_config_paths(config_text, self._config, file_by_setting).encode(),
            fingerprint_input=canonical_config(self._config),
        )

        return KeyMaterial(
            cluster=self._config.cluster.name,
            vaults=tuple(self._vaults),
            public_keys=self._public_keys,
            items=(config_item, *key_items),
            missing=tuple(self._missing),
        )


def canonical_config(config: Config) -> bytes:
    """Return, as JSON, the settings whose change makes a bundle outdated.

    Defaults are left out, so that a new setting in a later drkit changes nothing. So is the section ``kubernetes``,
    which no restore needs.
    """
    document = config.model_dump(mode="json", exclude_defaults=True, exclude={"kubernetes"})
    return json.dumps(document, sort_keys=True).encode()


def read_reference(reference: SecretReference) -> bytes:
    """Return the bytes of a key file, or the value of a secret followed by a newline.

    Raises:
        ConfigurationError: the secret or the file cannot be read, or the file is too large for a bundle.
    """
    if isinstance(reference.value, Secret):
        secret = secrets.fetch(reference.value, reference.name)
        return f"{secret}\n".encode()

    file = reference.value
    try:
        with file.open("rb") as stream:
            content = stream.read(MAX_ITEM_BYTES + 1)
    except OSError as error:
        raise ConfigurationError(f"{reference.name}: {file} cannot be read: {error.strerror}") from error

    if len(content) > MAX_ITEM_BYTES:
        raise ConfigurationError(f"{reference.name}: {file} is larger than {MAX_ITEM_BYTES} bytes")
    return content


def token_from_backup(config: Config, vaults: Mapping[str, Vault]) -> str:
    """Return the k3s token from the newest point with the files of a k3s server, or an empty string.

    Raises:
        VerificationFailed: these files do not match their descriptor.
    """
    try:
        contents = catalog.read_catalog(config.cluster.name, vaults, load_verifier(config))
    except NoRepository:
        return ""

    for point in contents.points:
        sources = SourceArchives(point.usable(point.summary.complete_sources))
        token = sources.with_fallback(partial(_find_token, sources, vaults), warn=lambda _: None)
        if token:
            return token

    return ""


def _find_token(sources: SourceArchives, vaults: Mapping[str, Vault]) -> str:
    from drkit.sources.k3s.server_files import read_stored_token  # noqa: PLC0415 - only an export needs it

    for source in sources.values():
        if source.kind != ServerFiles.name:
            continue
        if token := read_stored_token(vaults[source.vault], source):
            return token

    return ""


def _token_from_k3s_servers(config: Config) -> str:
    for node in start_discovery(config).servers:
        server = inspect_k3s_server(node)
        if token := server.token or server.settings.token:
            return token

    return ""


def assign_file_names(names: Iterable[str]) -> dict[str, str]:
    """Return a unique path in the bundle for each item name, such as ``keys/vaults.cluster.passphrase``.

    Different names can become equal when unsafe characters are replaced. The later ones then end in ``-2``, ``-3``, ….
    """
    paths: dict[str, str] = {}
    for name in names:
        preferred_path = f"{KEYS}/{key_file_name(name)}"
        taken_paths = set(paths.values())

        path = preferred_path
        number = 1
        while path in taken_paths:
            number += 1
            path = f"{preferred_path}-{number}"

        paths[name] = path

    return paths


def rewrite_config_paths(text: str, config: Config, files: Mapping[KeyPath, str]) -> str:
    """Return the text of ``drkit.yaml`` with each setting in ``files`` pointing into the bundle."""
    references = find_secret_references(config)
    secret_settings = {reference.config_path for reference in references if isinstance(reference.value, Secret)}

    # A secret is written as {file: PATH}, and a key file as just its path.
    changes: dict[KeyPath, Any] = {}
    for setting, file in files.items():
        changes[setting] = {"file": file} if setting in secret_settings else file

    # A relative path of a vault would resolve differently in the bundle, so the resolved path replaces it.
    for name, vault in config.vaults.items():
        if not vault.is_remote and name not in config.derived_vaults:
            changes["vaults", str(name), "url"] = vault.url

    return edit_config(text, changes)
