"""Discovery, loading and JSON schema of scenario files.

A scenario is a YAML file with the faults and probes of one drill. It also names the *suites* that it belongs to, such
as ``nightly``. Scenarios are either bundled with drkit or in ``chaos/`` next to drkit.yaml.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Final

from drkit.availability.drill.scenario_model import TAGS, Scenario
from drkit.common import yaml_validation
from drkit.common.bundled_files import bundled_path
from drkit.common.errors import ConfigurationError, UsageError

_log = logging.getLogger(__name__)

DIRECTORY: Final = "chaos"
SUFFIX = ".yaml"
_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
"""Such as ``worker-down``: up to 63 characters, with hyphens only in the middle."""

_FILE_TYPE = yaml_validation.DocumentType(
    "scenario",
    "title, probes and faults",
    hint="chaos/scenario.schema.json in drkit's source lists all keys; the bundled scenarios are good examples",
    not_found_hint="`drkit drill list` shows the available scenarios",
    tags=TAGS,
)


@dataclass(frozen=True)
class ScenarioFile:
    """The name and path of a scenario. ``replaces`` is set if it overrides a bundled one."""

    name: str
    file: Path
    _: KW_ONLY
    replaces: bool = False


def find_scenarios(config_file: Path | None) -> tuple[ScenarioFile, ...]:
    """Return the files of all scenarios, sorted by name, without reading them.

    Args:
        config_file: the user's scenarios are next to it, and override bundled ones. None for only the bundled ones.
    """
    bundled = _files_by_name(bundled_path(DIRECTORY))
    scenarios = {name: ScenarioFile(name, file) for name, file in bundled.items()}

    if config_file is not None:
        user_directory = config_file.resolve().parent / DIRECTORY
        for name, file in _files_by_name(user_directory).items():
            # In drkit's own repository, both directories are the same.
            replaces = name in bundled and file != bundled[name]
            scenarios[name] = ScenarioFile(name, file, replaces=replaces)

    return tuple(scenarios[name] for name in sorted(scenarios))


def _files_by_name(directory: Path) -> dict[str, Path]:
    paths = (path for path in directory.glob(f"*{SUFFIX}") if not path.name.startswith("."))
    return {path.name.removesuffix(SUFFIX): path for path in paths}


def find_scenario(name: str, config_file: Path | None) -> ScenarioFile:
    """Return the scenario with this name, or raise ``UsageError``."""
    available = find_scenarios(config_file)
    for entry in available:
        if entry.name == name:
            return entry

    raise UsageError(f"there is no scenario {name}", f"there are {', '.join(entry.name for entry in available)}")


def load_scenarios(entries: Iterable[ScenarioFile]) -> tuple[tuple[ScenarioFile, Scenario], ...]:
    """Load and validate several files, and return each with its scenario, in the given order.

    Raises:
        ConfigurationError: a file is unreadable or invalid. The message lists the errors of all files.
    """
    scenarios: list[tuple[ScenarioFile, Scenario]] = []
    errors: list[ConfigurationError] = []

    for entry in entries:
        if entry.replaces:
            _log.info("using %s instead of the bundled scenario of that name", entry.file)

        try:
            scenarios.append((entry, load_scenario(entry.file)))
        except ConfigurationError as error:
            errors.append(error)

    if errors:
        raise ConfigurationError("\n".join(failure.message for failure in errors), errors[0].hint)

    return tuple(scenarios)


def load_suite(name: str, config_file: Path | None) -> tuple[tuple[ScenarioFile, Scenario], ...]:
    """Return the scenarios of a suite, sorted by name.

    Raises:
        UsageError: no scenario belongs to the suite.
        ConfigurationError: a scenario file is invalid.
    """
    scenarios = load_scenarios(find_scenarios(config_file))
    members = tuple((entry, scenario) for entry, scenario in scenarios if name in scenario.suite)
    if not members:
        available = sorted({suite_name for _, scenario in scenarios for suite_name in scenario.suite})
        raise UsageError(f"there is no suite {name}", f"there are {', '.join(available)}")

    return members


def load_scenario(path: Path) -> Scenario:
    """Load and validate a scenario file.

    Raises:
        ConfigurationError: the file is unreadable or invalid. All errors are listed with line, column and key.
    """
    if not _NAME.fullmatch(path.name.removesuffix(SUFFIX)):
        raise ConfigurationError(
            f"{path}: expected a name of lowercase letters, digits and hyphens",
            f"rename the file, for example to worker-down{SUFFIX}; the scenario is named after it",
        )

    return yaml_validation.load(path, _FILE_TYPE, Scenario)
