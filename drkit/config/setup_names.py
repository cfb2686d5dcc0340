"""Keep two setups on one machine from using the same ``cluster.name``.

Records of verifications, jobs, notifications, drills and escrow are stored under that name, so one setup would report
the other's results. The first configuration that is backed up owns the name. Configurations with a vault in common are
copies of one setup, and share the records on purpose.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from drkit.common import state
from drkit.common.errors import ConfigurationError
from drkit.common.state_files import StateFile
from drkit.config.loader import load_config
from drkit.config.model import Config


def find_name_owner(name: str, *, besides: Path) -> tuple[Path, Config] | None:
    """Return the other configuration that owns ``name``, unless it was removed or has another name now."""
    owner = _owners_file().read().get(name)
    if owner is None or owner == besides.resolve():
        return None
    try:
        config = load_config(owner)
    except ConfigurationError:
        return None
    return (owner, config) if config.cluster.name == name else None


def require_own_name(config: Config, file: Path, *, claim: bool = False) -> None:
    """Raise ``ConfigurationError`` if another setup owns the name. With ``claim``, become the owner of a free name."""
    name = config.cluster.name
    if owner := find_name_owner(name, besides=file):
        if _vault_urls(config).isdisjoint(_vault_urls(owner[1])):
            raise ConfigurationError(
                f"cluster.name: {owner[0]} also uses the name {name}, so the two setups would share their records",
                f"choose another name in {file}, or remove the other file; if both have backups under this name,"
                " give each its own $XDG_STATE_HOME",
            )
    elif claim:
        with suppress(OSError):  # a full disk must not stop a backup here
            owners = _owners_file().read()
            if owners.get(name) != file.resolve():
                _owners_file().write(owners | {name: file.resolve()})


def _vault_urls(config: Config) -> set[str]:
    return {vault.url for vault in config.vaults.values()}


def _owners_file() -> StateFile[dict[str, Path]]:
    return StateFile(state.state_dir() / "setups.json", dict[str, Path], default={})
