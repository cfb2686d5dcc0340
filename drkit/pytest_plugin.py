"""The fixtures ``drill`` and ``scratch_database``; see ``docs/guides/pytest.md``.

pytest loads this module in every run wherever drkit is installed. So only the fixtures import the rest of drkit.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import pytest

if TYPE_CHECKING:
    from drkit.api import DrillResult, ScratchDatabase

_PRODUCTION_OPTION = "--drkit-production"
_DRILLS = "drills"
_BACKUPS = "backups"


class DrillFixture(Protocol):
    """The type of the fixture ``drill``."""

    def __call__(self, scenario: str, *, cluster: str | None = None, force: Sequence[str] = ()) -> DrillResult: ...


class ScratchDatabaseFixture(Protocol):
    """The type of the fixture ``scratch_database``."""

    def __call__(self, name: str, *, point: str | None = None) -> ScratchDatabase: ...


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add drkit's options to pytest."""
    group = parser.getgroup("drkit")
    group.addoption("--drkit-config", metavar="FILE", help="the drkit.yaml to use; default: as drkit finds it")
    group.addoption(
        _PRODUCTION_OPTION,
        action="append",
        choices=[_DRILLS, _BACKUPS],
        default=[],
        help="let tests inject faults into a real cluster (drills), or read its data (backups); may be repeated",
    )


@pytest.fixture(scope="session")
def drkit_config(pytestconfig: pytest.Config) -> Path | None:
    """Return the path of drkit.yaml, or None to search for it. Override this fixture to test another cluster."""
    file: str | None = pytestconfig.getoption("--drkit-config")
    return None if file is None else pytestconfig.invocation_params.dir / file


@pytest.fixture
def drill(drkit_config: Path | None, pytestconfig: pytest.Config) -> DrillFixture:
    """Return a function that runs a scenario, reverts its faults, and returns the figures that it measured."""
    from drkit import api

    def run(scenario: str, *, cluster: str | None = None, force: Sequence[str] = ()) -> DrillResult:
        file = _require_permission(drkit_config, pytestconfig, _DRILLS)
        return api.drill(scenario, cluster=cluster, force=force, config=file)

    return run


@pytest.fixture
def scratch_database(drkit_config: Path | None, pytestconfig: pytest.Config) -> Iterator[ScratchDatabaseFixture]:
    """Yield a function that loads a database's newest dump into a server for this test alone."""
    from drkit import api

    with ExitStack() as servers:

        def load(name: str, *, point: str | None = None) -> ScratchDatabase:
            file = _require_permission(drkit_config, pytestconfig, _BACKUPS)
            return servers.enter_context(api.scratch_database(name, point=point, config=file))

        yield load


def _require_permission(config_file: Path | None, pytestconfig: pytest.Config, permission: str) -> Path:
    """Return the configuration's file, or fail the test if that is of a real cluster and the user has not allowed it.

    A skipped test would look like a success. The drill itself checks that a disposable cluster's nodes are its own.
    """
    from drkit.common.config_location import find_config
    from drkit.common.errors import DrkitError
    from drkit.config.loader import load_config
    from drkit.target.providers.plugins import is_disposable

    try:
        file = find_config(config_file)
        config = load_config(file)
    except DrkitError as error:
        message = f"{error.message}\nhint: name a valid drkit.yaml with --drkit-config=FILE"
        raise pytest.fail.Exception(message, pytrace=False) from None

    is_allowed = permission in pytestconfig.getoption(_PRODUCTION_OPTION)
    if not (is_allowed or is_disposable(config.drills.provider)):
        pytest.fail(
            f"{file} is for the real cluster {config.cluster.name}; nothing was touched\n"
            f"hint: to allow this test, run pytest with {_PRODUCTION_OPTION}={permission}",
            pytrace=False,
        )

    return file
