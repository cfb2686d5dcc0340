"""Reads ``drkit.yaml``; every complaint names file, line, column, key and what was expected."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from drkit import positioned
from drkit.config.model import UNION_TAGS, Config
from drkit.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Callable

_SORT = positioned.Sort(
    "configuration",
    "cluster, vaults and databases",
    hint="the README shows the shape of the file, and drkit init writes one with every key explained",
    missing="name the file with --config",
    tags=UNION_TAGS,
)


def find(explicit: Path | None) -> Path:
    """The configuration file: the one that was asked for, else ./drkit.yaml, the user's, /etc/drkit's.

    Raises:
        ConfigurationError: there is none.
    """
    if explicit is not None:
        return explicit
    base = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    places = [Path("drkit.yaml"), base / "drkit/drkit.yaml", Path("/etc/drkit/drkit.yaml")]
    for place in places:
        if place.is_file():
            if place == places[0]:
                _require_trusted_owner(place)
            return place
    raise ConfigurationError(
        f"no configuration: looked for {', '.join(map(str, places))}",
        "drkit init writes a drkit.yaml; or name one with --config",
    )


def _require_trusted_owner(path: Path) -> None:
    """Refuse another user's file in the working directory, as git does: ``{command: …}`` runs programs."""
    trusted = {"0", str(os.geteuid()), os.environ.get("SUDO_UID")}
    for owner in (path.lstat().st_uid, path.stat().st_uid):
        if str(owner) not in trusted:
            raise ConfigurationError(
                f"refusing to load {path.absolute()}: it belongs to another user (uid {owner})",
                f"if you trust the file, name it: --config {path}",
            )


def load(path: Path) -> Config:
    """Read and check the file; relative paths in it are anchored in its directory.

    Raises:
        ConfigurationError: it cannot be read, is no YAML, or is not of the expected shape.
    """
    directory = path.resolve().parent
    return parse(path, read_text(path), lambda named: directory / named.expanduser())


def parse(path: Path, text: str, anchor: Callable[[Path], Path]) -> Config:
    """Check the text of a configuration.

    Args:
        path: what complaints call it.
        text: it.
        anchor: makes a path in it one that can be opened.

    Raises:
        ConfigurationError: as for ``load``.
    """
    said = positioned.checked(path, text, _SORT, Config)
    found = _anchor(said, anchor)
    # Where nothing is said of pods there are none, and no repositories of theirs.
    return _with_shares(found) if "cronjobs" in said.model_fields_set else found


def read_text(path: Path) -> str:
    """The file as it is written.

    Raises:
        ConfigurationError: it cannot be read, or is no text of a bearable size.
    """
    return positioned.read_text(path, _SORT)


def _anchor(config: Config, anchor: Callable[[Path], Path]) -> Config:
    """``config`` with every path made one that can be opened."""

    def walk(value: Any) -> Any:
        if isinstance(value, Path):
            return anchor(value)
        if isinstance(value, list):
            return [walk(item) for item in value]
        if isinstance(value, dict):
            return {key: walk(item) for key, item in value.items()}
        if hasattr(value, "model_fields_set"):
            return value.model_copy(update={name: walk(getattr(value, name)) for name in type(value).model_fields})
        return value

    anchored: Config = walk(config)
    vaults = {
        name: vault if vault.is_remote else vault.model_copy(update={"url": str(anchor(Path(vault.url)))})
        for name, vault in anchored.vaults.items()
    }
    return anchored.model_copy(update={"vaults": vaults})


def _with_shares(config: Config) -> Config:
    """``config`` with the repositories that pods have for themselves: they are read like any other vault."""
    from drkit.cronjobs.jobs import repositories  # noqa: PLC0415 - few configurations have pods

    return config.with_shares(repositories(config))
