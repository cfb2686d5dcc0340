"""Find the settings that refer to a secret or a key file, without reading any of them.

drkit collects them for the configuration that the recovery key opens, and for the Kubernetes Secrets of the Helm
chart. Both store each value under the name of its setting, such as ``vaults.cluster.passphrase``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from drkit.config.model import Config
from drkit.config.sections import ClusterConfig, Secret, SshConfig, VaultConfig, VaultSsh

KeyPath = tuple[str | int, ...]
"""The keys and list indexes that lead from the document's root to a value: ``("databases", 0, "dsn")``."""

_KEY_FILE_SETTINGS: tuple[tuple[type[BaseModel], str], ...] = (
    (SshConfig, "key"),
    (SshConfig, "known_hosts"),
    (VaultSsh, "key"),
    (VaultSsh, "prune_key"),
    (VaultSsh, "space_key"),
    (VaultSsh, "known_hosts"),
    (VaultConfig, "key_file"),
    (ClusterConfig, "kubeconfig"),
)
"""The model and field of each setting that names a key file. All other paths are specific to this machine."""
_UNSAFE_CHARACTERS = re.compile(r"[^A-Za-z0-9_-]+")
_MAX_NAME_LENGTH = 150


@dataclass(frozen=True)
class SecretReference:
    """A setting in ``drkit.yaml`` that refers to a secret or a file."""

    config_path: KeyPath
    value: Secret | Path

    @property
    def name(self) -> str:
        """The dotted key, such as ``vaults.cluster.passphrase``."""
        return ".".join(map(str, self.config_path))


def find_secret_references(config: Config) -> list[SecretReference]:
    """Return all settings that refer to a secret or a key file, including defaults."""
    # A derived vault is the one that the loader adds for WAL. It only repeats the credentials of a configured vault.
    derived_vaults: set[KeyPath] = {("vaults", name) for name in config.derived_vaults}
    return [reference for reference in _walk_config(config, ()) if reference.config_path[:2] not in derived_vaults]


def _walk_config(value: Any, path: KeyPath) -> Iterator[SecretReference]:
    """Yield the references in the value at ``path``, and in all values below it."""
    if isinstance(value, Secret):
        yield SecretReference(path, value)
    elif isinstance(value, BaseModel):
        yield from _walk_model(value, path)
    elif isinstance(value, dict):
        for key, child in value.items():
            yield from _walk_config(child, (*path, str(key)))
    elif isinstance(value, list):
        for index, child in enumerate(value):
            yield from _walk_config(child, (*path, index))


def _walk_model(model: BaseModel, path: KeyPath) -> Iterator[SecretReference]:
    for name in type(model).model_fields:
        value = getattr(model, name)
        if not isinstance(value, Path):
            yield from _walk_config(value, (*path, name))
        elif _names_key_file(model, name):
            yield SecretReference((*path, name), value)


def _names_key_file(model: BaseModel, field: str) -> bool:
    return any(isinstance(model, model_class) and field == name for model_class, name in _KEY_FILE_SETTINGS)


def key_file_name(setting: str) -> str:
    """Return a dotted key in the characters that are safe in a file name, and in the key of a Secret.

    For example, ``databases.shop/eu.dsn`` becomes ``databases.shop-eu.dsn``. Different keys can get the same
    name.
    """
    safe_parts = []
    for part in setting.split("."):
        safe_part = _UNSAFE_CHARACTERS.sub("-", part).strip("-")
        safe_parts.append(safe_part or "x")

    return ".".join(safe_parts)[:_MAX_NAME_LENGTH]
