"""``drkit drill run --suite`` on a cluster where no scenario can run."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from drkit.availability.drill.scenario_files import load_suite
from drkit.cli.main import app
from tests.support.kube.api_server import NAMESPACES, MemoryApi, memory_api, resource
from tests.support.kube.kubeconfigs import kubeconfig

NODES = resource("nodes", "Node", namespaced=False)
LEASES = resource("leases", "Lease", "coordination.k8s.io")
INVALID = 22


@pytest.fixture
def kube() -> Iterator[MemoryApi]:
    """Serve a cluster without nodes."""
    with memory_api() as running:
        running.resources = [*running.resources, NODES, LEASES]
        running.put(NAMESPACES, {"metadata": {"name": "kube-system"}})
        yield running


@pytest.fixture
def config(tmp_path: Path, kube: MemoryApi, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write a configuration. The cooldown would time out the test if drkit waited for it."""
    monkeypatch.setattr("drkit.availability.drill.run_suite.COOLDOWN_SECONDS", 3600)
    path = tmp_path / "drkit.yaml"
    path.write_text(
        f"cluster: {{name: of-the-test, kubeconfig: {kubeconfig(tmp_path, kube.url)}}}\n"
        f"vaults: {{cluster: {{url: {tmp_path / 'vault'}, passphrase: {{file: {tmp_path / 'passphrase'}}}}}}}\n"
    )
    return path


def test_suite_without_runnable_scenario_is_skipped_and_releases_lease(config: Path, kube: MemoryApi) -> None:
    result = CliRunner().invoke(app, ["drill", "run", "--suite", "nightly", "--config", str(config), "--json"])
    assert result.exit_code == 0, result.output
    total = json.loads(result.stdout)
    assert (total["suite"], total["outcome"], total["verdicts"]) == ("nightly", "skipped", [])
    assert [entry["scenario"] for entry in total["not_run"]] == [entry.name for entry, _ in load_suite("nightly", None)]
    assert all(entry["reason"] and "\n" not in entry["reason"] for entry in total["not_run"])
    assert not any(entry["reason"].startswith(entry["scenario"]) for entry in total["not_run"])
    (report,) = total["reports"]
    assert json.loads(Path(report).read_text(encoding="utf-8"))["not_run"] == total["not_run"]
    (lease,) = kube.objects[LEASES.path]
    assert not lease["spec"].get("holderIdentity")
    assert lease["metadata"]["annotations"] == {"drkit/operation": "drill nightly"}, (
        "the whole suite should use one Lease"
    )


def test_suite_plan_continues_after_unrunnable_scenario(config: Path) -> None:
    result = CliRunner().invoke(
        app, ["drill", "run", "--suite", "nightly", "--plan", "--config", str(config), "--json"]
    )
    assert result.exit_code == 16, result.output
    document = json.loads(result.stdout)
    assert document["plans"] == []
    assert [entry["scenario"] for entry in document["not_run"]] == [
        entry.name for entry, _ in load_suite("nightly", None)
    ]


def test_single_unrunnable_scenario_is_an_error(config: Path) -> None:
    result = CliRunner().invoke(app, ["drill", "run", "worker-down", "--config", str(config), "--json"])
    assert result.exit_code not in {0, 20, 21, INVALID}
    assert json.loads(result.stdout)["error"]["message"]
