"""Keep two setups on one machine from using the same ``cluster.name``, or the same key files.

A *setup* is a ``drkit.yaml`` with its vaults. Each command that uses the local records checks the name first.

Records of verifications, jobs, notifications and drills are stored under that name, so one setup would report
the other's results. The first configuration that is backed up owns the name. Configurations with a vault in common are
variants of one setup, and share the records on purpose.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from drkit.common import state
from drkit.common.errors import ConfigurationError
from drkit.common.state_files import StateFile
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.sections import ClusterConfig

_log = logging.getLogger(__name__)


class NameOwner(NamedTuple):
    """The configuration that owns a cluster name on this machine."""

    file: Path
    config: Config


def require_own_name(config: Config, file: Path, *, claim: bool = False) -> None:
    """Raise ``ConfigurationError`` if another setup owns the name. With ``claim``, become the owner of a free name."""
    name = config.cluster.name
    owner = find_name_owner(name, besides=file)
    if owner is None:
        if claim:
            _record_owner(name, file)
        return

    has_other_vaults = _vault_urls(config).isdisjoint(_vault_urls(owner.config))
    if has_other_vaults or _protect_different_clusters(config.cluster, owner.config.cluster):
        raise ConfigurationError(
            f"cluster.name: {owner.file} also uses the name {name}, so the two setups would share their records",
            f"choose another name in {file}, or remove the other file; if both have backups under this name,"
            " give each its own $XDG_STATE_HOME",
        )

    _log.info("sharing the records of cluster %s with %s: both files have a vault in common", name, owner.file)


def find_name_owner(name: str, *, besides: Path) -> NameOwner | None:
    """Return the configuration that owns ``name``, or None if the name is free or the file ``besides`` owns it.

    A name becomes free when the owner's file is removed, is invalid, or has another name.
    """
    file = _owners_file().read().get(name)
    if file is None or file == besides.resolve():
        return None

    try:
        config = load_config(file)
    except ConfigurationError:
        _log.info("treating the cluster name %s as free: its owner %s cannot be loaded", name, file)
        return None

    if config.cluster.name != name:
        return None

    return NameOwner(file, config)


def list_other_setups(file: Path) -> list[NameOwner]:
    """Return the other configurations that own a name on this machine, or are in the directory of ``file``."""
    file = file.resolve()
    candidates = {path.resolve() for path in (*file.parent.glob("*.y*ml"), *_owners_file().read().values())} - {file}

    setups = []
    for other in sorted(candidates):
        with suppress(ConfigurationError):  # any other YAML file
            setups.append(NameOwner(other, load_config(other)))

    return setups


def has_other_owner(file: Path) -> bool:
    """Return whether another configuration owns a name on this machine, even if a typo keeps it from loading."""
    return any(other.exists() for other in _owners_file().read().values() if other != file.resolve())


def find_neighbor(file: Path) -> Path | None:
    """Return another configuration that has a vault's passphrase in the directory of ``file``."""
    directory = file.resolve().parent

    for other in list_other_setups(file):
        passphrases = [vault.passphrase.file for vault in other.config.vaults.values()]
        if any(passphrase and passphrase.parent == directory for passphrase in passphrases):
            return other.file

    return None


def _record_owner(name: str, file: Path) -> None:
    with suppress(OSError):  # a full disk must not stop a backup here
        owners = _owners_file().read()
        if owners.get(name) != file.resolve():
            _owners_file().write(owners | {name: file.resolve()})


def _protect_different_clusters(first: ClusterConfig, second: ClusterConfig) -> bool:
    # If only one of them has adopted a rebuild, they are still the same setup.
    are_comparable = first.uid and second.uid and first.restored_by == second.restored_by
    return bool(are_comparable) and first.uid != second.uid


def _vault_urls(config: Config) -> set[str]:
    return {vault.url for vault in config.vaults.values()}


def _owners_file() -> StateFile[dict[str, Path]]:
    return StateFile(state.state_dir() / "setups.json", dict[str, Path], default={})
