"""Discovery, loading and JSON schema of scenario files.

Scenarios are either bundled with drkit or in ``chaos/`` next to drkit.yaml.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import drkit
from drkit.drill.scenario.load import SUFFIX, load
from drkit.errors import ConfigurationError, UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.drill.scenario.model import Scenario

DIRECTORY = "chaos"


@dataclass(frozen=True)
class Listed:
    """The name and path of a scenario. ``replaces`` is set if it overrides a bundled one."""

    name: str
    file: Path
    replaces: bool = False


def shipped() -> Path:
    """Return the directory of the bundled scenarios, in an installation or a source checkout."""
    package = Path(drkit.__file__).parent
    installed = package / DIRECTORY
    return installed if installed.is_dir() else package.parent / DIRECTORY


def listed(config_file: Path | None) -> tuple[Listed, ...]:
    """Return the bundled and the user's scenarios, sorted by name."""
    bundled = _files(shipped())
    local = {} if config_file is None else _files(config_file.resolve().parent / DIRECTORY)
    # In drkit's own repository, both directories are the same.
    custom = {name: file for name, file in local.items() if file != bundled.get(name)}
    return tuple(
        Listed(name, file, replaces=name in custom and name in bundled)
        for name, file in sorted({**bundled, **custom}.items())
    )


def _files(directory: Path) -> dict[str, Path]:
    paths = (path for path in directory.glob(f"*{SUFFIX}") if not path.name.startswith("."))
    return {path.name.removesuffix(SUFFIX): path for path in paths}


def named(name: str, config_file: Path | None) -> Listed:
    """Return the scenario with this name, or raise ``UsageError``."""
    available = listed(config_file)
    found = next((entry for entry in available if entry.name == name), None)
    if found is None:
        raise UsageError(f"there is no scenario {name}", f"there are {', '.join(entry.name for entry in available)}")
    return found


def loaded(wanted: Iterable[Listed]) -> tuple[tuple[Listed, Scenario], ...]:
    """Load and validate several scenarios.

    Raises:
        ConfigurationError: lists the errors of all files.
    """
    scenarios, errors = [], []
    for entry in wanted:
        try:
            scenarios.append((entry, load(entry.file)))
        except ConfigurationError as error:
            errors.append(error)
    if errors:
        raise ConfigurationError("\n".join(failure.message for failure in errors), errors[0].hint)
    return tuple(scenarios)


def suite(name: str, config_file: Path | None) -> tuple[tuple[Listed, Scenario], ...]:
    """Return the scenarios of a suite, sorted by name.

    Raises:
        UsageError: no scenario belongs to the suite.
        ConfigurationError: a scenario file is invalid.
    """
    scenarios = loaded(listed(config_file))
    members = tuple((entry, scenario) for entry, scenario in scenarios if name in scenario.suite)
    if not members:
        available = sorted({suite_name for _, scenario in scenarios for suite_name in scenario.suite})
        raise UsageError(f"there is no suite {name}", f"there are {', '.join(available)}")
    return members
