"""The settings that refer to a secret or a key file. Escrow bundles and Secrets store each under the setting's name."""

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
"""The keys and list indexes that lead from the document's root to a value."""

_KEY_FILE_SETTINGS: tuple[tuple[type[BaseModel], str], ...] = (
    (SshConfig, "key"),
    (SshConfig, "known_hosts"),
    (VaultSsh, "key"),
    (VaultSsh, "prune_key"),
    (VaultSsh, "volume_key"),
    (VaultSsh, "known_hosts"),
    (VaultConfig, "key_file"),
    (ClusterConfig, "kubeconfig"),
)
"""All other paths in the configuration are specific to this machine."""
_UNSAFE_CHARACTERS = re.compile(r"[^A-Za-z0-9_-]+")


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
    # A derived vault uses the credentials of its parent.
    return [
        reference
        for reference in _walk_config(config, ())
        if reference.config_path[0] != "vaults" or reference.config_path[1] not in config.derived_vaults
    ]


def _walk_config(value: Any, path: KeyPath) -> Iterator[SecretReference]:
    if isinstance(value, Secret):
        yield SecretReference(path, value)
    elif isinstance(value, BaseModel):
        for name in type(value).model_fields:
            child = getattr(value, name)
            if isinstance(child, Path):
                if any(isinstance(value, kind) and name == field for kind, field in _KEY_FILE_SETTINGS):
                    yield SecretReference((*path, name), child)
            else:
                yield from _walk_config(child, (*path, name))
    elif isinstance(value, dict):
        for key, child in value.items():
            yield from _walk_config(child, (*path, str(key)))
    elif isinstance(value, list):
        for index, child in enumerate(value):
            yield from _walk_config(child, (*path, index))


def key_file_name(setting: str) -> str:
    """Return a dotted key in the characters that are safe in a file name, and in the key of a Secret."""
    return ".".join(_UNSAFE_CHARACTERS.sub("-", part).strip("-") or "x" for part in setting.split("."))[:150]
