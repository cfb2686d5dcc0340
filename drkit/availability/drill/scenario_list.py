"""``drkit drill list``: the available scenarios and their last verdicts."""

from __future__ import annotations

from pathlib import Path

from drkit.availability.drill import history
from drkit.availability.drill.scenario_files import ScenarioFile, find_scenarios, load_scenarios
from drkit.availability.drill.scenario_model import Scenario
from drkit.availability.drill.verdict import Verdict
from drkit.common.config_location import find_config
from drkit.common.errors import ConfigurationError
from drkit.common.values import PreciseTimestamp, Value


class LastDrill(Value):
    """The newest run of a scenario on this machine."""

    run: str
    started: PreciseTimestamp
    cluster: str


class ListedScenario(Value):
    """A scenario, and its last run on any cluster.

    Attributes:
        last_verdict: that run's outcome, such as ``passed``; None if this machine has no verdict of the scenario.
        suite: the suites that include the scenario.
        replaces_shipped: whether the user's file overrides a bundled scenario of the same name.
    """

    name: str
    title: str
    file: Path
    last_verdict: str | None
    last_run: LastDrill | None
    suite: tuple[str, ...]
    disposable_only: bool
    replaces_shipped: bool


class ScenarioList(Value):
    """The bundled scenarios and the user's own, sorted by name."""

    scenarios: tuple[ListedScenario, ...]


def list_scenarios(config_file: Path | None) -> ScenarioList:
    """Return the scenarios. Without a configuration, these are the bundled ones.

    Raises:
        ConfigurationError: ``config_file`` is given but missing, or a scenario file is invalid.
    """
    files = find_scenarios(_find_optional_config(config_file))
    scenarios = load_scenarios(files)
    verdicts = history.newest_verdicts()

    listed = (_describe(entry, scenario, verdicts.get(entry.name)) for entry, scenario in scenarios)
    return ScenarioList(scenarios=tuple(listed))


def _describe(entry: ScenarioFile, scenario: Scenario, last: Verdict | None) -> ListedScenario:
    return ListedScenario(
        name=entry.name,
        title=scenario.title,
        file=entry.file,
        last_verdict=last.outcome if last else None,
        last_run=LastDrill(run=last.run, started=last.started, cluster=last.cluster) if last else None,
        suite=scenario.suite,
        disposable_only=scenario.disposable_only,
        replaces_shipped=entry.replaces,
    )


def _find_optional_config(explicit: Path | None) -> Path | None:
    if explicit is not None and not explicit.is_file():
        raise ConfigurationError(f"{explicit}: no such file", "correct or omit --config")

    try:
        return find_config(explicit)
    except ConfigurationError:
        return None
