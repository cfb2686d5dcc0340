"""Where ``drkit.yaml`` names secrets and files, found in its values and changed in its text. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from drkit.config.edit import edited
from drkit.config.model import Cluster, Secret, Ssh, VaultConfig, VaultSsh
from drkit.keys.bundle import KEYS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.config.edit import Where
    from drkit.config.model import Config

_FILES: tuple[tuple[type[BaseModel], str], ...] = (
    (Ssh, "key"),
    (Ssh, "known_hosts"),
    (VaultSsh, "key"),
    (VaultSsh, "prune_key"),
    (VaultSsh, "known_hosts"),
    (VaultConfig, "key_file"),
    (Cluster, "kubeconfig"),
)
"""All other paths in the configuration are specific to this machine."""
_NO_NAME = re.compile(r"[^A-Za-z0-9_-]+")


@dataclass(frozen=True)
class Place:
    """A setting in ``drkit.yaml`` that refers to a secret or a file."""

    where: Where
    value: Secret | Path

    @property
    def name(self) -> str:
        """The dotted key, such as ``vaults.cluster.passphrase``."""
        return dotted(self.where)


def dotted(where: Where) -> str:
    """Join a configuration path with dots."""
    return ".".join(map(str, where))


def places(config: Config) -> list[Place]:
    """Return all settings that refer to a secret or a bundled file, including defaults."""
    # A share of a vault uses the credentials of that vault.
    return [reference for reference in _below(config, ()) if reference.where[0] != "vaults" or reference.where[1] not in config.shares]


def _below(value: Any, where: Where) -> Iterator[Place]:
    if isinstance(value, Secret):
        yield Place(where, value)
    elif isinstance(value, BaseModel):
        for name in type(value).model_fields:
            child = getattr(value, name)
            if isinstance(child, Path):
                if any(isinstance(value, kind) and name == field for kind, field in _FILES):
                    yield Place((*where, name), child)
            else:
                yield from _below(child, (*where, name))
    elif isinstance(value, dict):
        for key, child in value.items():
            yield from _below(child, (*where, str(key)))
    elif isinstance(value, list):
        for index, child in enumerate(value):
            yield from _below(child, (*where, index))


def file_names(names: Iterable[str]) -> dict[str, str]:
    """Return a unique path in the bundle for each item name."""
    paths: dict[str, str] = {}
    for name in names:
        safe_name = ".".join(_NO_NAME.sub("-", part).strip("-") or "x" for part in name.split("."))[:150]
        taken, number = set(paths.values()), 1
        path = f"{KEYS}/{safe_name}"
        while path in taken:
            number += 1
            path = f"{KEYS}/{safe_name}-{number}"
        paths[name] = path
    return paths


def rewritten(text: str, config: Config, files: Mapping[Where, str]) -> str:
    """Return the text of ``drkit.yaml`` with each setting in ``files`` pointing into the bundle."""
    secret_paths = {reference.where for reference in places(config) if isinstance(reference.value, Secret)}
    changes: dict[Where, Any] = {path: {"file": file} if path in secret_paths else file for path, file in files.items()}
    # A relative vault path would resolve differently in the bundle.
    changes |= {
        ("vaults", str(name), "url"): vault.url
        for name, vault in config.vaults.items()
        if not vault.is_remote and name not in config.shares
    }
    return edited(text, changes)
