"""A pytest plugin that selects stages, continues an interrupted run, and turns skips into failures.

Each test is in exactly one stage, which its closest marker names: ``slow``, ``hours``, ``release``, or else ``quick``.

PYTEST_DONT_REWRITE: ``conftest.py`` imports this module before it registers it.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Generator, Iterable
from pathlib import Path
from typing import Any, NoReturn

import pytest

STAGES = ("quick", "slow", "hours", "release")
_LATER_STAGE = re.compile(r"^pytestmark = .*mark\.(slow|hours|release)\b", re.MULTILINE)
_NOT_APPLICABLE = "not applicable: "


def stage_of(item: pytest.Item) -> str:
    for node in item.iter_parents():
        stages = [marker.name for marker in node.own_markers if marker.name in STAGES]
        if stages:
            return max(stages, key=STAGES.index)  # a variant's marker stands beside that of its function

    return "quick"


def lane_of(item: pytest.Item) -> str:
    is_serial = item.get_closest_marker("docker") or item.get_closest_marker("alone")

    return "serial" if is_serial else "parallel"


def variants(values: Iterable[Any], *, main: Collection[Any], others: str = "hours") -> list[Any]:
    """Return the values of a test's parameter. Those in ``main`` keep the test's stage, and the rest get ``others``."""
    values = list(values)
    assert all(value in values for value in main)

    return [value if value in main else pytest.param(value, marks=getattr(pytest.mark, others)) for value in values]


def not_applicable(reason: str) -> NoReturn:
    """Skip a test whose subject does not exist in the version under test. ``--no-skips`` allows only this."""
    pytest.skip(_NOT_APPLICABLE + reason)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stage", choices=STAGES, action="append", help="run only the tests of this stage; repeatable")
    parser.addoption("--no-docker", action="store_true", help="skip the tests that need a Docker engine")
    parser.addoption("--no-skips", action="store_true", help="fail the tests that would be skipped")
    parser.addoption("--passed", type=Path, metavar="FILE", help="record passed tests, and omit those already recorded")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.passed:
        config.pluginmanager.register(PassedTests(config.option.passed))
    if config.option.no_skips:
        config.pluginmanager.register(NoSkips())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file of a later stage for the quick tests. No marker can bring one of its tests back."""
    is_test_file = collection_path.match("test_*.py")
    if config.option.stage == ["quick"] and is_test_file and _LATER_STAGE.search(collection_path.read_text("utf-8")):
        return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.stage:
        _select(config, items, [item for item in items if stage_of(item) in config.option.stage])


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.config.option.no_docker and item.get_closest_marker("docker"):
        pytest.skip("Docker cannot run on this machine")


def _select(config: pytest.Config, items: list[pytest.Item], selected: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=list(set(items) - set(selected)))
    items[:] = selected


class NoSkips:
    """Fails skipped tests and skipped files."""

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        self._fail_if_skipped(report)
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        report = yield
        self._fail_if_skipped(report)
        return report

    def _fail_if_skipped(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.skipped and _NOT_APPLICABLE not in report.longreprtext:
            report.outcome = "failed"
            report.longrepr = f"a skipped test has not run: {report.longreprtext}"


class PassedTests:
    """A file with one line for each test that has passed, including its teardown: its id, stage, lane and seconds."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self._path = path
        self._earlier = {line.partition("\t")[0] for line in path.read_text(encoding="utf-8").splitlines()}
        self._not_passed: set[str] = set()
        self._seconds: defaultdict[str, float] = defaultdict(float)

    def pytest_report_header(self) -> str:
        return f"{len(self._earlier)} tests have already passed: {self._path}"

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        remaining = {item for item in items if item.nodeid not in self._earlier}
        from_the_start = {item.path for item in remaining if item.get_closest_marker("ordered")}
        _select(config, items, [item for item in items if item in remaining or item.path in from_the_start])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        self._seconds[report.nodeid] += report.duration
        if not report.passed:
            self._not_passed.add(report.nodeid)
        if report.when == "teardown" and report.nodeid not in self._not_passed:
            with self._path.open("a", encoding="utf-8") as file:
                file.write(f"{report.nodeid}\t{stage_of(item)}\t{lane_of(item)}\t{self._seconds[report.nodeid]:.3f}\n")
        return report

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._earlier and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
