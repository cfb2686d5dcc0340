"""In-memory collection of the secrets and files that go into an escrow bundle."""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from drkit.cluster import k3s
from drkit.config import secrets
from drkit.config.model import Config, Secret
from drkit.datastore.look import look
from drkit.errors import ConfigurationError, DrkitError, NoRepository
from drkit.keys.bundle import CONFIG, KEYS, LARGEST_FILE_BYTES, Item, Material, Missing, VaultFacts
from drkit.keys.places import file_names, places, rewritten
from drkit.masking import register
from drkit.points import catalogue, signing
from drkit.points.copies import Copies
from drkit.points.names import sealed, slug
from drkit.points.signing import verifier
from drkit.process import DeadlineExceeded
from drkit.restore.etcd.values import read_files
from drkit.restore.stream import open_checked
from drkit.sources import cluster as clusters
from drkit.vault import hostkeys
from drkit.vault.configured import vaults as configured

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from drkit.config.edit import Where
    from drkit.config.model import VaultConfig
    from drkit.keys.places import Place
    from drkit.vault.borg import BorgVault
    from drkit.vault.port import Vault

SIGNING_KEY = "signing_key"
TOKEN = "k3s-token"  # noqa: S105 - a name
_SERVER_FILES = "server-files"


@dataclass(frozen=True)
class _Found:
    """An item that has no file name yet. ``config_path`` is empty if ``drkit.yaml`` does not mention it."""

    where: Where
    name: str
    what: str
    content: bytes
    essential: bool = True
    is_judged: bool = True


def gather(config: Config, text: str) -> Material:
    """Collect everything that a new machine needs to restore the backups.

    Raises:
        ConfigurationError: a vault's passphrase cannot be read.
        DrkitError: a vault cannot be reached or opened, so the escrow might be useless.
    """
    vaults = configured(config)
    collector = _Gathering(config)
    facts = [collector.vault(str(name), vault, vaults[str(name)]) for name, vault in config.vaults.items()]
    for reference in places(config):
        collector.place(reference)
    public = collector.signing_key()
    collector.token(vaults)
    return _material(config, text, facts, public, collector)


def at_hand(config: Config, text: str) -> Material:
    """Collect only the items that need no vault, server or command. Report the others as missing.

    Raises:
        ConfigurationError: a local key is invalid.
    """
    collector = _Gathering(config)
    for name, vault in config.vaults.items():
        if vault.is_remote and name not in config.shares:
            collector.way(str(name), vault)
        collector.missing.append(Missing(f"vaults.{name}.borg-key", _NOT_ASKED))
    for reference in places(config):
        if reference.where[-1] == "key_file" or (isinstance(reference.value, Secret) and reference.value.command is not None):
            collector.missing.append(Missing(reference.name, _NOT_ASKED))
        else:
            collector.place(reference)
    public: tuple[str, ...] = ()
    if config.signing_key.command is None:
        public = collector.signing_key()
    collector.missing += [Missing(item_name, _NOT_ASKED) for item_name in (SIGNING_KEY, f"{SIGNING_KEY}.pub", TOKEN)]
    return _material(config, text, [], public, collector)


def _material(
    config: Config, text: str, facts: list[VaultFacts], public: tuple[str, ...], gathering: _Gathering
) -> Material:
    names = file_names(item.name for item in gathering.found)
    files = {item.where: names[item.name] for item in gathering.found if item.where}
    # Set even if the signing key is missing: the public keys are looked up next to its path.
    bundled_config = rewritten(text, config, {(SIGNING_KEY,): f"{KEYS}/{SIGNING_KEY}", **files})
    items = [
        Item(CONFIG, "the configuration, with secrets as file paths", CONFIG, bundled_config.encode(), judged=_said(config))
    ]
    items += [
        Item(
            item.name,
            item.what,
            names[item.name],
            item.content,
            item.essential,
            item.content if item.is_judged else b"",
        )
        for item in gathering.found
    ]
    return Material(config.cluster.name, tuple(facts), public, tuple(items), tuple(gathering.missing))


def _said(config: Config) -> bytes:
    return json.dumps(config.model_dump(mode="json"), sort_keys=True).encode()


class _Gathering:

    def __init__(self, config: Config) -> None:
        self._config = config
        self.found: list[_Found] = []
        self.missing: list[Missing] = []

    def vault(self, name: str, config: VaultConfig, vault: BorgVault) -> VaultFacts:
        """Add a vault's Borg key and host keys."""
        if config.is_remote and name not in self._config.shares:
            self.way(name, config)
        try:
            info = vault.opened()
        except NoRepository:
            self.missing.append(Missing(f"vaults.{name}.borg-key", "there is no repository yet"))
            return VaultFacts(name, config.url)
        key = register(vault.export_key())
        config_path: Where = () if info.holds_its_key or name in self._config.shares else ("vaults", name, "key_file")
        self._add(
            f"vaults.{name}.borg-key", f"the passphrase-protected Borg key of vault {name}", key.encode(), config_path
        )
        points = sealed(slug(self._config.cluster.name), (archive.name for archive in vault.archives()))
        return VaultFacts(name, config.url, info.repository_id, info.encryption, max(points, default=""))

    def way(self, name: str, config: VaultConfig) -> None:
        """Add only this vault's host keys: the rest of known_hosts is irrelevant and changes often."""
        config_path = ("vaults", name, "ssh", "known_hosts")
        lines = "".join(f"{key.line}\n" for key in hostkeys.pinned(config.url, config.ssh))
        if lines:
            self._add(".".join(config_path), f"the host keys of the vault {name}", lines.encode(), config_path)
        elif config.ssh.known_hosts is None:
            self.missing.append(Missing(".".join(config_path), "the vault's host key is not in known_hosts"))
        if config.ssh.key is None:
            self.missing.append(Missing(f"vaults.{name}.ssh.key", _CHOSEN))

    def place(self, place: Place) -> None:
        if place.where[0] == SIGNING_KEY or any(item.where == place.where for item in self.found):
            return
        key = str(place.where[-1])
        if isinstance(place.value, Secret):
            read = partial(_secret, place.value, place.name)
        else:
            read = partial(_file, place.value, place.name)
        try:
            content = read()
        except ConfigurationError as error:
            self.missing.append(Missing(place.name, error.message))
            return
        self._add(
            place.name,
            _WHAT.get(key, "a secret"),
            content,
            place.where,
            essential=place.where[0] == "vaults" or key == "token",
            is_judged=key not in _CHANGING,
        )

    def signing_key(self) -> tuple[str, ...]:
        """Add the signing key and the trusted public keys, and return the public keys."""
        public = tuple(sorted(verifier(self._config).keys))
        signer = signing.existing_signer(self._config)
        if signer is None:
            self.missing.append(
                Missing(SIGNING_KEY, "not found on this machine; the first backup creates it")
            )
        else:
            private = secrets.fetch(self._config.signing_key, SIGNING_KEY)
            self._add(SIGNING_KEY, "the key that signs recovery points", f"{private}\n".encode(), (SIGNING_KEY,))
        if public:
            lines = "".join(f"{key}\n" for key in public).encode()
            self._add(f"{SIGNING_KEY}.pub", "the public keys that verify recovery points", lines)
        return public

    def token(self, vaults: Mapping[str, BorgVault]) -> None:
        """Add the token from the newest recovery point that has one, or else from a server."""
        cluster = self._config.cluster
        if cluster.kubeconfig is None and not cluster.servers:
            return
        if cluster.ssh.key is None:
            self.missing.append(Missing("cluster.ssh.key", _CHOSEN))
        try:
            token = sealed_token(self._config, vaults) or _living_token(self._config)
        except (DrkitError, DeadlineExceeded) as error:
            self.missing.append(Missing(TOKEN, str(error)))
            return
        if not token:
            self.missing.append(Missing(TOKEN, "not found in any recovery point or on any server"))
            return
        register(token)
        register(k3s.token_password(token))
        self._add(TOKEN, "the k3s token, required to restore the datastore", f"{token}\n".encode())

    def _add(
        self,
        name: str,
        what: str,
        content: bytes,
        where: Where = (),
        *,
        essential: bool = True,
        is_judged: bool = True,
    ) -> None:
        self.found.append(_Found(where, name, what, content, essential, is_judged))


_NOT_ASKED = "not requested"
_CHOSEN = "OpenSSH chooses the key; set it in drkit.yaml to include it"
_CHANGING = ("known_hosts", "kubeconfig")
"""Files that change often without making the escrow outdated."""
_WHAT = {
    "passphrase": "the passphrase of a vault",
    "key": "an SSH private key",
    "key_file": "a Borg key",
    "token": "a provider API token",
    "dsn": "the address of a database, with its password",
    "known_hosts": "host keys",
    "kubeconfig": "the cluster's kubeconfig",
}


def _secret(secret: Secret, name: str) -> bytes:
    return f"{secrets.fetch(secret, name)}\n".encode()


def _file(file: Path, name: str) -> bytes:
    try:
        with file.open("rb") as stream:
            content = stream.read(LARGEST_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigurationError(f"{name}: {file} cannot be read: {error.strerror}") from error
    if len(content) > LARGEST_FILE_BYTES:
        raise ConfigurationError(f"{name}: {file} is larger than {LARGEST_FILE_BYTES} bytes")
    return content


def sealed_token(config: Config, vaults: Mapping[str, Vault]) -> str:
    """Return the k3s token from the newest point with server files, or an empty string.

    Raises:
        VerificationFailed: the server files do not match their descriptor.
    """
    try:
        contents = catalogue.read(config.cluster.name, vaults, verifier(config))
    except NoRepository:
        return ""
    for point in contents.points:
        copies = Copies(point.usable(point.summary.whole_sources))
        if token := copies.with_fallback(partial(_token_in, copies, vaults), lambda _: None):
            return token
    return ""


def _token_in(copies: Copies, vaults: Mapping[str, Vault]) -> str:
    for source in copies.values():
        if source.kind != _SERVER_FILES:
            continue
        with open_checked(vaults[source.vault], source) as reader:
            files = {path: file.content for path, file in read_files(reader).items()}
        settings = k3s.settings(files)
        token = files.get(f"{settings.server_directory}/token", b"").decode(errors="replace").strip() or settings.token
        if token:
            return token
    return ""


def _living_token(config: Config) -> str:
    api = clusters.connect(config.cluster)
    for machine in clusters.machines_of(config.cluster, api):
        if machine.is_server:
            server = look(clusters.host(config.cluster, machine))
            if server.token or server.settings.token:
                return server.token or server.settings.token
    return ""
