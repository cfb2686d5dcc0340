"""Reads a scenario's file; every complaint names file, line, column, key and what was expected."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from drkit import positioned
from drkit.drill.scenario.model import TAGS, Scenario
from drkit.errors import ConfigurationError

if TYPE_CHECKING:
    from pathlib import Path

SUFFIX = ".yaml"
_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_SORT = positioned.Sort(
    "scenario",
    "title, probes and faults",
    hint="`drkit drill list --schema` prints the schema of the file; the bundled scenarios are good examples",
    missing="`drkit drill list` shows the available scenarios",
    tags=TAGS,
)


def load(path: Path) -> Scenario:
    """Load and validate a scenario file.

    Raises:
        ConfigurationError: the file is unreadable or invalid. All errors are listed with line, column and key.
    """
    if not _NAME.fullmatch(path.name.removesuffix(SUFFIX)):
        raise ConfigurationError(
            f"{path}: expected a name of lowercase letters, digits and hyphens",
            f"rename the file, for example to worker-down{SUFFIX}; the scenario is named after it",
        )
    return positioned.load(path, _SORT, Scenario)
