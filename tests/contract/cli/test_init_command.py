"""``drkit init`` against an API, an sshd and a provider's API on loopback."""

from __future__ import annotations

import json
import os
import pwd
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.config.loader import load_config, update_config
from drkit_lab.storage_box_server import BorgServer
from tests.contract.node_suite import shell_host
from tests.support.audit.reference_cluster import node
from tests.support.hetzner import hetzner_stub
from tests.support.kube.api_server import MemoryApi, memory_api, resource
from tests.support.kube.kubeconfigs import kubeconfig

pytestmark = pytest.mark.slow

NODES = resource("nodes", "Node", namespaced=False)
INGRESSES = resource("ingresses", "Ingress", "networking.k8s.io")
CLUSTERS = resource("clusters", "Cluster", "postgresql.cnpg.io")
SERVER = {
    "id": 1,
    "name": "k3s-mgr",
    "server_type": {"name": "cax11"},
    "location": {"name": "nbg1"},
    "image": {"name": "debian-12"},
}


@pytest.fixture(scope="module")
def host() -> Iterator[BorgServer]:
    with shell_host() as running:
        key = running.known_hosts.read_text()
        running.known_hosts.write_text(key + key.replace("127.0.0.1", "localhost"))
        yield running


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryApi]:
    """Serve a remote cluster with a server, an agent, a PostgreSQL without primary and an Ingress."""
    monkeypatch.setattr("drkit.cluster.nodes.inventory.is_local_address", lambda _: False)
    monkeypatch.delenv("HCLOUD_TOKEN", raising=False)
    monkeypatch.delenv("KUBECONFIG", raising=False)

    with memory_api() as api:
        api.resources += [NODES, INGRESSES, CLUSTERS, resource("pods", "Pod")]
        api.add(NODES, node("k3s-mgr", "127.0.0.1", server=True), node("k3s-w1", "localhost"))
        metadata = {"namespace": "postgres", "name": "main-db"}
        api.add(CLUSTERS, {"apiVersion": "postgresql.cnpg.io/v1", "kind": "Cluster", "metadata": metadata})
        rules = [{"host": "localhost"}]
        api.add(
            INGRESSES,
            {
                "apiVersion": "networking.k8s.io/v1",
                "kind": "Ingress",
                "metadata": {"namespace": "docfast", "name": "docfast"},
                "spec": {"rules": rules},
            },
        )

        yield api


def init(directory: Path, *arguments: str) -> tuple[int, str]:
    """Run ``drkit init`` and return its exit code and output."""
    result = CliRunner().invoke(app, ["init", "--config-only", "--config", str(directory / "drkit.yaml"), *arguments])
    return result.exit_code, result.output


def ssh_options(host: BorgServer) -> list[str]:
    user = pwd.getpwuid(os.geteuid()).pw_name
    ssh_args = ["--ssh-key", str(host.key), "--ssh-known-hosts", str(host.known_hosts)]
    return ["--ssh-user", user, "--ssh-port", str(host.port), *ssh_args]


@pytest.mark.skipif(os.geteuid() != 0, reason="the SSH login requires root")
def test_cluster_is_discovered_and_written_without_secrets(
    cluster: MemoryApi, host: BorgServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", str(kubeconfig(tmp_path, cluster.url)))
    monkeypatch.setenv("HCLOUD_TOKEN", hetzner_stub.TOKEN)
    project: dict[str, list[dict[str, object]]] = {
        name: [] for name in ("networks", "firewalls", "load_balancers", "floating_ips", "primary_ips", "zones")
    }
    project |= {"servers": [SERVER], "placement_groups": [], "ssh_keys": [], "volumes": []}

    with hetzner_stub.serving(project) as provider:
        monkeypatch.setenv("HCLOUD_ENDPOINT", provider.endpoint)
        status, output = init(tmp_path, "--vault", str(tmp_path / "vault"), *ssh_options(host), "--json")

    assert status == 0, output
    document = json.loads(output)
    assert [machine["ssh_error"] for machine in document["found"]["machines"]] == ["", ""]
    assert [item["subject"] for item in document["found"]["missing"]] == []

    text = (tmp_path / "drkit.yaml").read_text()
    passphrase = (tmp_path / "cluster.passphrase").read_text().strip()
    for secret in (hetzner_stub.TOKEN, "of-the-test", passphrase):
        assert secret not in text
        assert secret not in output

    config = load_config(tmp_path / "drkit.yaml")
    assert [server.name for server in config.cluster.servers] == ["k3s-mgr"]
    assert config.targets["new-cluster"].provider == "hetzner"
    assert "server_type: cax11" in text
    assert config.drills.database == "postgres/main-db"
    assert config.health == []
    assert "localhost" in text
    assert {request.split()[0] for request in cluster.requests} == {"GET"}


@pytest.mark.skipif(os.geteuid() != 0, reason="the SSH login requires root")
def test_generated_configuration_passes_drkit_check(
    cluster: MemoryApi, host: BorgServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    cluster.resources.append(resource("secrets", "Secret"))
    cluster.objects[CLUSTERS.path].clear()
    cluster.objects[NODES.path].pop(0)  # no k3s runs here, as `drkit setup check` would see
    file = str(kubeconfig(tmp_path, cluster.url))
    vault = ["--vault", str(tmp_path / "vault")]
    status, output = init(tmp_path, "--kubeconfig", file, *vault, *ssh_options(host))
    assert status == 0, output
    update_config(tmp_path / "drkit.yaml", {("cluster", "ssh", "key"): str(host.key)})
    result = CliRunner().invoke(app, ["setup", "check", "--config", str(tmp_path / "drkit.yaml"), "--json"])
    checks = {check["subject"]: check["severity"] for check in json.loads(result.stdout)["checks"]}
    assert result.exit_code == 0, result.output
    assert checks["cluster API"] == checks["node k3s-w1"] == checks["vault databases"] == "ok"
    assert checks["shared credentials"] == "ok"


def test_discovery_failures_are_reported_and_the_file_still_loads(
    cluster: MemoryApi, host: BorgServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path / "known_hosts"
    other.touch()
    arguments = [*ssh_options(host)[:-1], str(other), "--kubeconfig", str(kubeconfig(tmp_path, cluster.url))]
    status, output = init(tmp_path, *arguments)
    assert status == 0, output
    assert "not found: SSH to k3s-mgr" in output
    assert "its host key is unknown" in output
    assert "$HCLOUD_TOKEN is not set" in output
    text = (tmp_path / "drkit.yaml").read_text()
    assert "# - Hetzner Cloud project: $HCLOUD_TOKEN is not set" in text
    assert load_config(tmp_path / "drkit.yaml").targets == {}


def test_template_is_written_without_a_cluster_and_never_overwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("HCLOUD_TOKEN", raising=False)
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    status, output = init(tmp_path)
    assert status == 0
    assert f"looked for {tmp_path / 'none'}" in output
    assert load_config(tmp_path / "drkit.yaml").cluster.kubeconfig is None
    before = (tmp_path / "drkit.yaml").read_text()
    status, output = init(tmp_path)
    assert status == 0
    assert "--kubeconfig FILE" in output
    assert (tmp_path / "drkit.yaml").read_text() == before
    assert init(tmp_path, "--vault", "ftp://somewhere")[0] == 2
