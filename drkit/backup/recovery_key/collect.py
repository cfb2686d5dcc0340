"""Read this machine's settings, secrets and key files into memory, without contacting a vault."""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from drkit.backup.recovery_key.sealed import CONFIG, KEYS
from drkit.cluster import host_keys
from drkit.cluster.nodes.owner_keys import is_personal
from drkit.common.errors import ConfigurationError
from drkit.config import loader, secrets
from drkit.config.model import Config
from drkit.config.references import KeyPath, SecretReference, find_secret_references, key_file_name
from drkit.config.sections import Secret
from drkit.vault.points import signing
from drkit.vault.site import Site

SIGNING_KEY = "signing_key"
MAX_ITEM_BYTES = 1024 * 1024

_NOT_NEEDED_TO_RESTORE = (".prune_key", ".space_key", ".age_key", SIGNING_KEY)
"""Keys for maintenance may be on another machine. The last two are missing only before their first use."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class LocalFile:
    """A secret or a key file. Its ``content`` is None if this process has not read it."""

    content: bytes | None = field(repr=False)
    origin: str
    setting: KeyPath = ()
    """The setting that has to point to it on a new machine, if there is one."""


@dataclass(frozen=True)
class LocalConfiguration:
    """What this machine would publish."""

    config: Config
    text: str
    files: Mapping[str, LocalFile]
    """By the name of their setting."""
    settings: Mapping[str, str]
    """The digests of ``drkit.yaml``, of its ``targets``, and of each address, such as ``vaults.cluster.url``.

    They ignore comments and where the secrets are, so they are the same in a pod.
    """
    public_keys: tuple[str, ...]

    @property
    def paths(self) -> dict[str, str]:
        """The path of each file on a new machine."""
        return assign_file_names(self.files)

    def portable_text(self, included: Iterable[str]) -> str:
        """Return ``drkit.yaml`` for a new machine that has the ``included`` files."""
        paths = self.paths

        # The signing key gets a path even if it is missing, because the public keys are looked up next to it.
        names = [name for name in (*included, SIGNING_KEY) if self.files[name].setting]
        return rewrite_config_paths(self.text, self.config, {self.files[name].setting: paths[name] for name in names})

    def missing_besides(self, included: Iterable[str]) -> tuple[str, ...]:
        """Return the files that a restore may need, and that are not ``included``."""
        left_out = self.files.keys() - set(included)
        return tuple(sorted(name for name in left_out if not name.endswith(_NOT_NEEDED_TO_RESTORE)))


def collect_configuration(site: Site, *, run_commands: bool) -> LocalConfiguration:
    """Return what this process can read.

    Args:
        run_commands: whether to also read the secrets that a command prints. Passphrases are known in any case.

    Raises:
        ConfigurationError: ``drkit.yaml`` or the signing key is invalid.
    """
    # A backup can take hours, during which the file may be edited.
    text = loader.read_config_text(site.file)
    config = loader.load_config(site.file)

    files = {}
    for reference in find_secret_references(config):
        if _is_owners_login(reference):
            files[reference.name] = LocalFile(None, origin="")
            continue

        content = _read_if_possible(reference, site, run_commands=run_commands)
        files[reference.name] = LocalFile(content, _describe_origin(reference), reference.config_path)

    for name in config.vaults.keys() - config.derived_vaults.keys():
        files |= _vault_files(config, name)
    if config.cluster.is_configured and config.cluster.ssh.key is None:
        files["cluster.ssh.key"] = LocalFile(None, origin="")

    # A key that only trusted_keys names must lose its trust when the user removes it there.
    public_keys = signing.load_verifier(config).keys
    if own_keys := sorted(public_keys - set(config.trusted_keys)):
        files[f"{SIGNING_KEY}.pub"] = LocalFile("".join(f"{key}\n" for key in own_keys).encode(), origin="")

    settings = _digest_settings(config, loader.validate_config(site.file, text))
    return LocalConfiguration(config, text, dict(sorted(files.items())), settings, tuple(sorted(public_keys)))


def _is_owners_login(reference: SecretReference) -> bool:
    """Return whether drkit logs in to nodes with the owner's own key, which it must not store."""
    is_for_nodes = reference.name.startswith(("cluster.", "targets.")) and reference.name.endswith(".ssh.key")
    return is_for_nodes and isinstance(reference.value, Path) and is_personal(reference.value)


def _read_if_possible(reference: SecretReference, site: Site, *, run_commands: bool) -> bytes | None:
    if isinstance(reference.value, Secret) and reference.value.command is not None:
        for name, vault in site.config.vaults.items():
            if vault.passphrase == reference.value:
                return f"{site.vaults[name].passphrase}\n".encode()
        if not run_commands:
            return None

    try:
        return read_reference(reference)
    except ConfigurationError as error:
        _log.info("not collecting a secret: %s", error.message)
        return None


def _describe_origin(reference: SecretReference) -> str:
    value = reference.value
    return _digest([value.file, value.env, value.command] if isinstance(value, Secret) else value)


def _vault_files(config: Config, name: str) -> dict[str, LocalFile]:
    """Return the files of a vault that no setting names, or of which only a part is needed."""
    vault = config.vaults[name]
    files = {}

    # During a rotation either passphrase may be the right one. A snapshot of the vault needs an earlier one.
    for suffix in (secrets.NEXT_SUFFIX, secrets.PREVIOUS_SUFFIX):
        if other := secrets.fetch_beside(vault.passphrase, suffix):
            files[f"vaults.{name}.passphrase{suffix}"] = LocalFile(f"{other}\n".encode(), origin="")

    if vault.is_remote:
        setting = ("vaults", name, "ssh", "known_hosts")
        lines = "".join(f"{key.line}\n" for key in host_keys.known_host_keys(vault.url, vault.ssh))
        if lines or vault.ssh.known_hosts is None:
            files[".".join(setting)] = LocalFile(lines.encode() or None, origin=_digest(vault.url), setting=setting)
        if vault.ssh.key is None:
            files[f"vaults.{name}.ssh.key"] = LocalFile(None, origin="")

    return files


def _digest_settings(config: Config, as_written: Config) -> dict[str, str]:
    # Defaults are left out, so that a new setting in a later drkit changes nothing.
    document = as_written.model_dump(mode="json", exclude_defaults=True, exclude={"kubernetes"})
    for reference in find_secret_references(as_written):
        _remove_setting(document, reference.config_path)

    digests = {CONFIG: _digest(document), "cluster.name": _digest(config.cluster.name)}

    # A rebuild brings back the chart's old values, whose targets the adoption may have changed since.
    values_predate_restore = as_written.cluster.restored_by != config.cluster.restored_by
    if not values_predate_restore:
        digests["targets"] = _digest(document.get("targets"))

    for name, vault in config.vaults.items():
        digests[f"vaults.{name}.url"] = _digest([vault.url, vault.remote_path, vault.ssh.jump])
    for name, copy in config.copies.items():
        digests[f"copies.{name}.url"] = _digest([copy.url, copy.region])

    return digests


def _remove_setting(document: Any, setting: KeyPath) -> None:
    *parents, last = setting
    for key in parents:
        document = document[key] if isinstance(key, int) else document.get(key, {})

    if isinstance(document, dict):
        document.pop(last, None)
    else:
        document[last] = None


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=str).encode()).hexdigest()


def read_reference(reference: SecretReference) -> bytes:
    """Return the bytes of a key file, or the value of a secret followed by a newline.

    Raises:
        ConfigurationError: the secret or the file cannot be read, or the file is too large.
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


def assign_file_names(names: Iterable[str]) -> dict[str, str]:
    """Return a unique path for the name of each setting, such as ``keys/vaults.cluster.passphrase``.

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
    """Return the text of ``drkit.yaml`` with each setting in ``files`` pointing to its file."""
    references = find_secret_references(config)
    secret_settings = {reference.config_path for reference in references if isinstance(reference.value, Secret)}

    # A secret is written as {file: PATH}, and a key file as just its path.
    changes: dict[KeyPath, Any] = {}
    for setting, file in files.items():
        changes[setting] = {"file": file} if setting in secret_settings else file

    # A relative path of a vault would resolve differently on a new machine, so the resolved path replaces it.
    for name, vault in config.vaults.items():
        if not vault.is_remote and name not in config.derived_vaults:
            changes["vaults", str(name), "url"] = vault.url

    return loader.edit_config(text, changes)
