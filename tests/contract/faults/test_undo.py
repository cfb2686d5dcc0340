"""``drkit drill undo`` reverts leftover faults and reports those that it cannot revert."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.drill.faults import find
from drkit.drill.faults.means import Means
from drkit.drill.runs import alone
from drkit.drill.values import Injection
from drkit.errors import ClusterBusy
from drkit.lab.hcloud.memory import MemoryMachines
from drkit.lab.hcloud.serve import serving
from drkit.providers.hcloud.power import HetznerPower
from tests.contract.api_server import NAMESPACES, MemoryApi, memory_api, resource
from tests.contract.faults.conftest import RUN
from tests.contract.faults.test_by_provider import CLUSTER, HIT, is_off, remaining
from tests.contract.hetzner.steps import TOKEN
from tests.contract.kubeconfigs import kubeconfig
from tests.old_cluster import Heard, build

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.lab.hcloud.serve import StandIn

NODES = resource("nodes", "Node", namespaced=False)


@pytest.fixture
def kube() -> Iterator[MemoryApi]:
    """Serve a cluster without nodes, so that no SSH access is needed."""
    with memory_api() as running:
        running.resources = [*running.resources, NODES]
        running.put(NAMESPACES, {"metadata": {"name": "kube-system"}})
        yield running


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandIn]:
    """Serve a Hetzner project in which a drill left a server powered off, without a watchdog."""
    with serving(MemoryMachines(), TOKEN) as running:
        build(running, by_label=False)
        monkeypatch.setenv("HCLOUD_ENDPOINT", running.endpoint)
        power = HetznerPower(running.token, running.endpoint, Heard(), patience=20.0, pause=0.005)
        fault = find.make(Injection("power-off", HIT, 0.0, 1.0), Means(RUN, CLUSTER, {}, power=power, unwatched=True))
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


def undone(config: Path, *words: str) -> tuple[int, str]:
    """Run ``drkit drill undo`` and return its exit code and stdout."""
    done = CliRunner().invoke(app, ["drill", "undo", "--config", str(config), *words])
    assert done.exit_code in {0, 3}, done.output
    return done.exit_code, done.stdout


def test_what_a_drill_left_is_undone_and_told(api: StandIn, config: Path) -> None:
    status, stdout = undone(config, "--json")
    document = json.loads(stdout)
    assert (status, document["failed"], len(document["undone"])) == (0, [], 1)
    assert HIT in document["undone"][0]
    assert not is_off(api)
    assert remaining() == ""
    assert undone(config) == (0, "nothing to revert\n")


def test_the_faults_of_a_drill_that_lives_are_its_own(api: StandIn, config: Path) -> None:
    """This holds even while the Kubernetes API is unreachable."""
    kubeconfig(config.parent, "http://127.0.0.1:1")
    with alone(CLUSTER, "drill control-plane-down"):
        for args in (("undo",), ("run", "worker-down")):
            done = CliRunner().invoke(app, ["drill", *args, "--config", str(config), "--json"])
            assert done.exit_code == ClusterBusy.exit_code, done.output
            assert "drill control-plane-down" in json.loads(done.stdout)["error"]["message"]
    assert is_off(api)


def test_what_cannot_be_undone_is_an_error(api: StandIn, config: Path) -> None:
    (config.parent / "token").write_text("another")
    status, stdout = undone(config, "--json")
    document = json.loads(stdout)
    assert (status, document["undone"], len(document["failed"])) == (3, [], 1)
    assert is_off(api)
    assert "NOT reverted: " in undone(config)[1]
    (config.parent / "token").write_text(TOKEN)
    assert undone(config)[0] == 0
    assert not is_off(api)
