"""``drkit drill revert`` reverts leftover faults and reports those that it cannot revert."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from drkit.availability.drill import inject_faults
from drkit.availability.drill.faults.base import FaultContext
from drkit.availability.drill.resolved_scenario import Injection
from drkit.availability.drill.revert import lock_drills
from drkit.cli.main import app
from drkit.cluster.kube import transport
from drkit.common.errors import ClusterBusy
from drkit.target.providers.hetzner.power import HetznerPower
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from tests.support.drill.faults import CLUSTER, RUN, TARGET_NODE, is_off, leftover_notes
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import RecordingReporter, create_old_cluster
from tests.support.hetzner.restore_steps import TOKEN
from tests.support.kube.api_server import NAMESPACES, MemoryApi, memory_api, resource
from tests.support.kube.kubeconfigs import kubeconfig

NODES = resource("nodes", "Node", namespaced=False)


@pytest.fixture
def kube() -> Iterator[MemoryApi]:
    """Serve a cluster without nodes, so that no SSH access is needed."""
    with memory_api() as running:
        running.resources = [*running.resources, NODES]
        running.put(NAMESPACES, {"metadata": {"name": "kube-system"}})
        yield running


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch) -> Iterator[HetznerStandIn]:
    """Serve a Hetzner project in which a drill left a server powered off, without a watchdog."""
    with serve_api(MemoryBackend(), TOKEN) as running:
        create_old_cluster(running, by_label=False)
        monkeypatch.setenv("HCLOUD_ENDPOINT", running.endpoint)
        power = HetznerPower(running.token, running.endpoint, RecordingReporter(), timeout=20.0, pause=0.005)
        fault = inject_faults.create_fault(
            Injection(fault="power-off", target=TARGET_NODE, after=0.0, duration=1.0),
            FaultContext(RUN, CLUSTER, {}, power=power, allow_unwatched=True),
        )
        fault.arm(60.0)
        fault.inject()
        assert is_off(running)
        yield running


@pytest.fixture
def config(tmp_path: Path, kube: MemoryApi) -> Path:
    (tmp_path / "token").write_text(TOKEN)
    (tmp_path / "token").chmod(0o600)
    path = tmp_path / "drkit.yaml"
    path.write_text(
        f"cluster: {{name: {CLUSTER}, kubeconfig: {kubeconfig(tmp_path, kube.url)}}}\n"
        f"drills: {{provider: hetzner, token: {{file: {tmp_path / 'token'}}}}}\n"
        f"vaults: {{cluster: {{url: {tmp_path / 'vault'}, passphrase: {{file: {tmp_path / 'token'}}}}}}}\n"
    )
    return path


def run_undo(config: Path, *args: str) -> tuple[int, str]:
    """Run ``drkit drill revert`` and return its exit code and stdout."""
    result = CliRunner().invoke(app, ["drill", "revert", "--config", str(config), *args])
    assert result.exit_code in {0, 3}, result.output
    return result.exit_code, result.stdout


def test_leftover_fault_is_reverted_and_reported_once(api: HetznerStandIn, config: Path) -> None:
    status, stdout = run_undo(config, "--json")
    document = json.loads(stdout)
    assert (status, document["failed"], len(document["reverted"])) == (0, [], 1)
    assert TARGET_NODE in document["reverted"][0]
    assert not is_off(api)
    assert leftover_notes() == ""
    assert run_undo(config) == (0, "nothing to revert\n")


def test_faults_of_running_drill_are_not_reverted(
    api: HetznerStandIn, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even while the Kubernetes API is unreachable."""
    monkeypatch.setattr(transport, "_FIRST_RETRY_SECONDS", 0.001)
    kubeconfig(config.parent, "http://127.0.0.1:1")
    with lock_drills(CLUSTER, "drill control-plane-down"):
        for args in (("revert",), ("run", "worker-down")):
            result = CliRunner().invoke(app, ["drill", *args, "--config", str(config), "--json"])
            assert result.exit_code == ClusterBusy.exit_code, result.output
            assert "drill control-plane-down" in json.loads(result.stdout)["error"]["message"]
    assert is_off(api)


def test_failed_revert_exits_with_3_and_can_be_retried(api: HetznerStandIn, config: Path) -> None:
    (config.parent / "token").write_text("another")
    status, stdout = run_undo(config, "--json")
    document = json.loads(stdout)
    assert (status, document["reverted"], len(document["failed"])) == (3, [], 1)
    assert is_off(api)
    assert "NOT reverted: " in run_undo(config)[1]
    (config.parent / "token").write_text(TOKEN)
    assert run_undo(config)[0] == 0
    assert not is_off(api)
