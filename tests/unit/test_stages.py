"""The pytest options behind ``make test``, ``.ci/run`` and ``make test-all``."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.slow


def run_pytest(directory: Path, source: str, *options: str) -> tuple[int, list[str]]:
    """Return the exit code and the names of the tests that passed."""
    (directory / "test_sample.py").write_text(f"import os, pytest\nfrom tests.support import stages\n{source}")
    argv = [sys.executable, "-B", "-m", "pytest", "-rp", "-p", "tests.support.stages", "-p", "xdist", *options]
    env = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(argv, cwd=directory, env=env, capture_output=True, text=True, check=False)
    return result.returncode, re.findall(r"PASSED \S+::test_(\w+)", result.stdout)


@pytest.mark.parametrize(("stage", "expected"), [("quick", "plain"), ("slow", "own"), ("hours", "inherited")])
def test_closest_marker_names_the_stage(tmp_path: Path, stage: str, expected: str) -> None:
    source = """
def test_plain(): ...
@pytest.mark.hours
class TestLong:
    def test_inherited(self): ...
    @pytest.mark.slow
    def test_own(self): ...
"""
    assert run_pytest(tmp_path, source, f"--stage={stage}") == (0, [expected])


def test_variant_can_run_later_than_its_function(tmp_path: Path) -> None:
    source = """
@pytest.mark.slow
@pytest.mark.parametrize("mode", stages.variants(["etcd", "manifests"], main=["etcd"]))
def test_story(mode): assert mode == "manifests"
"""
    assert run_pytest(tmp_path, source, "--stage=hours") == (0, ["story"])


@pytest.mark.parametrize(
    ("source", "status"),
    [
        ("def test_a(): pytest.skip('no browser')", 1),
        ("@pytest.mark.skipif(True, reason='no root')\ndef test_a(): ...", 1),
        ("pytest.importorskip('missing')", 2),
        ("def test_a(): stages.not_applicable('removed in version 18')", 0),
    ],
)
def test_skips_fail(tmp_path: Path, source: str, status: int) -> None:
    assert run_pytest(tmp_path, source, "--no-skips") == (status, [])


@pytest.mark.parametrize(("options", "status"), [((), 0), (("--no-skips",), 1)])
def test_missing_docker_fails_only_where_skips_do(tmp_path: Path, options: tuple[str, ...], status: int) -> None:
    source = """
@pytest.fixture
def engine(): raise ConnectionError
@pytest.mark.docker
def test_lab(engine): ...
def test_plain(): ...
"""
    assert run_pytest(tmp_path, source, "--no-docker", *options) == (status, ["plain"])


@pytest.mark.parametrize("workers", ["-n0", "-n1"])
def test_killed_run_continues_with_what_has_not_passed(tmp_path: Path, workers: str) -> None:
    source = """
@pytest.fixture
def cleanup():
    yield
    assert FIXED
def test_passed(): ...
def test_failed(): assert FIXED
def test_skipped(): FIXED or pytest.skip()
def test_teardown(cleanup): ...
def test_killed(): FIXED or os.kill(os.getpid(), 9)
"""
    options = ("--passed=passed", workers, "--max-worker-restart=0")

    assert run_pytest(tmp_path, f"FIXED = False{source}", *options)[0] != 0
    assert run_pytest(tmp_path, f"FIXED = True{source}", *options) == (0, ["failed", "skipped", "teardown", "killed"])
    assert run_pytest(tmp_path, f"FIXED = True{source}", *options) == (0, [])


def test_ordered_file_continues_from_its_start(tmp_path: Path) -> None:
    (tmp_path / "passed").write_text("test_sample.py::test_first\n")
    source = "pytestmark = pytest.mark.ordered\ndef test_first(): ...\ndef test_second(): ..."
    assert run_pytest(tmp_path, source, "--passed=passed") == (0, ["first", "second"])
