"""Discovery, loading and JSON schema of scenario files.

Scenarios are either bundled with drkit or in ``chaos/`` next to drkit.yaml.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any

import drkit
from drkit.common import yaml_validation
from drkit.common.errors import ConfigurationError, UsageError
from drkit.drill.scenario_model import TAGS, Scenario

DIRECTORY = "chaos"

SUFFIX = ".yaml"
_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_FILE_TYPE = yaml_validation.DocumentType(
    "scenario",
    "title, probes and faults",
    hint="chaos/scenario.schema.json in drkit's source lists all keys; the bundled scenarios are good examples",
    not_found_hint="`drkit drill list` shows the available scenarios",
    tags=TAGS,
)

SCHEMA_FILE = "scenario.schema.json"
_DRAFT = "https://json-schema.org/draft/2020-12/schema"


@dataclass(frozen=True)
class ScenarioFile:
    """The name and path of a scenario. ``replaces`` is set if it overrides a bundled one."""

    name: str
    file: Path
    _: KW_ONLY
    replaces: bool = False


def bundled_dir() -> Path:
    """Return the directory of the bundled scenarios, in an installation or a source checkout."""
    package = Path(drkit.__file__).parent
    installed = package / DIRECTORY
    return installed if installed.is_dir() else package.parent / DIRECTORY


def find_scenarios(config_file: Path | None) -> tuple[ScenarioFile, ...]:
    """Return the bundled and the user's scenarios, sorted by name."""
    bundled = _files_by_name(bundled_dir())
    local = {} if config_file is None else _files_by_name(config_file.resolve().parent / DIRECTORY)
    # In drkit's own repository, both directories are the same.
    custom = {name: file for name, file in local.items() if file != bundled.get(name)}
    return tuple(
        ScenarioFile(name, file, replaces=name in custom and name in bundled)
        for name, file in sorted({**bundled, **custom}.items())
    )


def _files_by_name(directory: Path) -> dict[str, Path]:
    paths = (path for path in directory.glob(f"*{SUFFIX}") if not path.name.startswith("."))
    return {path.name.removesuffix(SUFFIX): path for path in paths}


def find_scenario(name: str, config_file: Path | None) -> ScenarioFile:
    """Return the scenario with this name, or raise ``UsageError``."""
    available = find_scenarios(config_file)
    found = next((entry for entry in available if entry.name == name), None)
    if found is None:
        raise UsageError(f"there is no scenario {name}", f"there are {', '.join(entry.name for entry in available)}")
    return found


def load_scenarios(entries: Iterable[ScenarioFile]) -> tuple[tuple[ScenarioFile, Scenario], ...]:
    """Load and validate several scenarios.

    Raises:
        ConfigurationError: lists the errors of all files.
    """
    scenarios = []
    errors = []
    for entry in entries:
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


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema (draft 2020-12) of a scenario file, for editors."""
    return {"$schema": _DRAFT, **Scenario.model_json_schema()}


def schema_text() -> str:
    """Return the schema formatted as in ``SCHEMA_FILE``."""
    return json.dumps(json_schema(), indent=2, ensure_ascii=False) + "\n"
