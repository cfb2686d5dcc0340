"""The rendered tree on disk, and what an earlier one tells."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit import bounded_yaml
from drkit.config.model import CnpgDatabase, DsnDatabase, source_names
from drkit.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from drkit.config.model import Database
    from drkit.cronjobs.tree import Tree


def write(tree: Tree, to: Path) -> None:
    """Write the tree and remove obsolete pod configurations from its overlay.

    Raises:
        ConfigurationError: a file cannot be written.
    """
    try:
        for overlay in {path.split("/")[1] for path in tree.files if path.startswith("overlays/")}:
            for old in (to / "overlays" / overlay).glob("*/*.yaml"):
                if str(old.relative_to(to)) not in tree.files and old.name.startswith("drkit"):
                    old.unlink()
        for path, text in tree.files.items():
            file = to / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigurationError(f"--to: {error.filename} cannot be written: {error.strerror}") from error


def left_behind(tree: Tree, to: Path, overlay: str) -> list[str]:
    """Return the directories of jobs that are no longer rendered. The user must delete their objects."""
    current = {str((to / path).parent) for path in tree.files}
    existing = (str(entry.parent) for entry in (to / "overlays" / overlay).glob("*/kustomization.yaml"))
    return sorted(entry for entry in existing if entry not in current)


def before(to: Path | None, overlay: str) -> dict[str, int]:
    """Return the share of each database in an existing tree."""
    shares: dict[str, int] = {}
    directory = None if to is None else to / "overlays" / overlay
    for file in sorted(directory.glob("*databases-*/drkit-*.yaml")) if directory is not None else ():
        number = file.stem.partition("-")[2]
        if not number.isdecimal():
            continue
        for database in _databases(file):
            shares |= dict.fromkeys(source_names(database), int(number))
    return shares


def sizes(points: Path | None) -> dict[str, int]:
    """Return each source's size in bytes from the newest point that has it.

    Raises:
        ConfigurationError: the file is not the output of ``drkit points list --json``.
    """
    if points is None:
        return {}
    by_source: dict[str, int] = {}
    try:
        for point in json.loads(points.read_text(encoding="utf-8"))["points"]:
            for source in point["sources"]:
                by_source.setdefault(str(source["name"]), int(source["size"]))
    except OSError as error:
        raise ConfigurationError(f"--points: {points} cannot be read: {error.strerror}") from error
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigurationError(f"--points: {points}: expected the output of drkit points list --json") from error
    return by_source


def _databases(file: Path) -> list[Database]:
    try:
        document: Any = bounded_yaml.load(file.read_text(encoding="utf-8"), YAML(typ="safe", pure=True))
        entries: list[Mapping[str, Any]] = document.get("databases") or []
        if document.get("sealing") == "together":
            return []  # the sealing pod lists all databases but backs up none
        return [
            CnpgDatabase.model_validate(entry) if "cnpg" in entry else DsnDatabase.model_validate(entry) for entry in entries
        ]
    except (OSError, YAMLError, ValueError, AttributeError, TypeError):
        return []  # edited by hand: reassign its databases
