"""Output of ``drkit drill list``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zipfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import drkit
from drkit.availability.drill import history
from drkit.cli.main import app
from drkit.common.state import write_durably
from drkit.common.values import to_document
from tests.support.drill import example

CUSTOM_SCENARIO = "title: Mine\nprobes: [{kind: http}]\nfaults: [{fault: drain, on: {node: worker}}]\n"


pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("isolated_home")]


def _run_list(*args: str, status: int = 0) -> str:
    result = CliRunner().invoke(app, ["drill", "list", *args])
    assert result.exit_code == status, result.output
    return result.output if status else result.stdout


def _scenarios_by_name(*args: str) -> dict[str, dict[str, Any]]:
    return {entry["name"]: entry for entry in json.loads(_run_list("--json", *args))["scenarios"]}


def test_shipped_scenarios_are_listed_without_configuration() -> None:
    scenarios = _scenarios_by_name()
    entry = scenarios["worker-with-primary-down"]
    assert entry["title"] == "The worker with the PostgreSQL primary loses power"
    assert Path(entry["file"]).is_file()
    assert {entry["last_verdict"] for entry in scenarios.values()} == {None}
    assert list(scenarios) == sorted(scenarios)


def test_last_verdict_is_shown() -> None:
    run = history.run_name("worker-down", datetime(2026, 11, 22, 2, 45, tzinfo=UTC))
    document = to_document(example.exceeded().replace(scenario="worker-down"))
    write_durably(history.drills_dir() / f"{run}.verdict.json", json.dumps(document))
    assert _scenarios_by_name()["worker-down"]["last_verdict"] == "exceeded"
    (line,) = (line for line in _run_list().splitlines() if line.startswith("worker-down "))
    assert line.split()[1:3] == ["exceeded", "2026-11-22"]


def test_narrow_terminal_keeps_the_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    lines = _run_list().splitlines()
    assert lines[0].split() == ["NAME", "LAST", "VERDICT", "TITLE"]
    assert max(map(len, lines)) <= 80


def test_custom_scenarios_override_shipped_ones(tmp_path: Path) -> None:
    (tmp_path / "site/chaos").mkdir(parents=True)
    config = tmp_path / "site/drkit.yaml"
    config.write_text("cluster: {name: unfinished}\n", encoding="utf-8")
    for name in ("mine", "worker-down"):
        (tmp_path / "site/chaos" / f"{name}.yaml").write_text(CUSTOM_SCENARIO, encoding="utf-8")
    scenarios = _scenarios_by_name("--config", str(config))
    assert scenarios["mine"]["file"] == str(tmp_path / "site/chaos/mine.yaml")
    assert [name for name, entry in scenarios.items() if entry["replaces_shipped"]] == ["worker-down"]
    replaced = f"worker-down: {tmp_path}/site/chaos/worker-down.yaml overrides the built-in scenario"
    assert replaced in _run_list("--config", str(config)).splitlines()


def test_invalid_scenario_exits_with_4_and_its_position(tmp_path: Path) -> None:
    (tmp_path / "chaos").mkdir()
    (tmp_path / "chaos/mine.yaml").write_text(CUSTOM_SCENARIO + "titel: x\n", encoding="utf-8")
    (tmp_path / "drkit.yaml").write_text("{}\n", encoding="utf-8")
    assert "chaos/mine.yaml:4:1: titel: unknown key" in _run_list(status=4)
    assert json.loads(CliRunner().invoke(app, ["drill", "list", "--json"]).stdout)["error"]["code"] == 4


def test_explicit_configuration_must_exist() -> None:
    assert "no such file" in _run_list("--config", "none.yaml", status=4)


def test_wheel_includes_scenarios(tmp_path: Path) -> None:
    root = Path(drkit.__file__).parents[1]
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(tmp_path / "dist")]
    subprocess.run(build, cwd=root, check=True, capture_output=True, timeout=120)
    (wheel,) = (tmp_path / "dist").glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path / "site")

    listing = (
        "from drkit.common.bundled_files import bundled_path\n"
        "from drkit.availability.drill.scenario_files import find_scenarios, load_scenarios\n"
        "print(bundled_path('chaos'), *(file.name for file, _ in load_scenarios(find_scenarios(None))))"
    )
    environment = {**os.environ, "PYTHONPATH": str(tmp_path / "site")}
    result = subprocess.run(
        [sys.executable, "-c", listing],
        cwd=tmp_path,
        env=environment,
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    )

    directory, *names = result.stdout.split()
    assert directory == str(tmp_path / "site/drkit/chaos")
    assert names == list(_scenarios_by_name())
    assert (tmp_path / "site/drkit/chaos/scenario.schema.json").is_file()
