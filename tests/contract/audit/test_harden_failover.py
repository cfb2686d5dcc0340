"""``drkit drill harden --failover`` and drills on the lab's own manifests, with a real API server and scheduler."""

from __future__ import annotations

import json
import re
import shutil
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from drkit.availability.audit.failover import rollout
from drkit.availability.audit.failover.drills import SCENARIOS, STALL
from drkit.availability.drill.baseline import AcceptedOutages, DrillBaseline, baseline_file
from drkit.availability.drill.cluster_health import HEALTH_VIEWS, find_problems
from drkit.cli.main import app
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.views.cluster import ClusterView
from drkit.common.clock import SystemClock
from drkit.config.loader import update_config
from drkit.config.sections import SshConfig
from drkit.target.providers.hetzner.power import HetznerPower
from drkit_lab.hetzner_api.http_server import serve_api
from drkit_lab.workload.artifacts import replication_values
from tests.support import ROOT
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import RecordingReporter, create_old_cluster
from tests.support.hetzner.restore_steps import TOKEN
from tests.support.lab.hollow_cluster import AGENTS, NAMES, SERVER, HollowCluster, hollow_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

LAB = ROOT / "lab/drkit_lab"
VALUES = {
    **replication_values(instances=2),
    "REPLICAS": "2",
    "NODES": "10.0.0.0/16",
    "CLUSTER_DNS": "None",
    "HOST": "localhost",
}
CLUSTERS = "/apis/postgresql.cnpg.io/v1/namespaces/postgres/clusters"
HEALTHY = {"status": {"phase": "Cluster in healthy state", "readyInstances": 2}}
HARDEN = ("drill", "harden", "--failover", "15s", "--no-drills", "--confirm", "shop")
UNDO = ("drill", "harden", "--revert", "--confirm", "shop")
CONFIG = """\
cluster: {name: shop, kubeconfig: %s}
vaults: {cluster: {url: vault, passphrase: {env: HCLOUD_TOKEN}}}
health:
- url: http://localhost/
drills: {provider: hetzner, token: {env: HCLOUD_TOKEN}}
patches:
# The user's own.
- apiVersion: apps/v1
  kind: Deployment
  metadata: {namespace: docfast, name: docfast}
  spec: {revisionHistoryLimit: 3}
  take_over: true
"""


@pytest.fixture(autouse=True)
def no_cooldown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.availability.drill.run_suite.COOLDOWN_SECONDS", 0)
    monkeypatch.setattr("drkit.availability.audit.failover.drills.COOLDOWN_SECONDS", 0)


@dataclass
class Owner:
    """The user of the cluster."""

    cluster: HollowCluster
    power: HetznerPower
    config: Path

    def run(self, *arguments: str, expect: int = 0) -> str:
        result = CliRunner().invoke(app, [*arguments, "--config", str(self.config)], catch_exceptions=False)
        assert result.exit_code == expect, result.output
        return result.stdout if "--json" in arguments else result.output

    def state(self) -> dict[str, Any]:
        """Return everything that hardening may change."""
        objects = json.loads(self.cluster.plane.kubectl("get", "deploy,pdb,clusters,poolers", "-A", "-o", "json"))
        return {
            **{f"{item['kind']} {item['metadata']['name']}": item["spec"] for item in objects["items"]},
            **{name: self.cluster.settings(name) for name in NAMES},
            "checks": {(check.interval, check.retries) for check in self.power.health_checks(NAMES)},
            "config": self.config.read_text(),
        }

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            view = ClusterView().read(self.cluster.api, HEALTH_VIEWS)
            is_rolled_out = len(view.pods) == sum(workload.replicas for workload in view.workloads)
            return is_rolled_out and not find_problems(view, SystemClock().now())

        until(is_healthy, 120, every=0.3)


def deploy(cluster: HollowCluster) -> None:
    def apply(*names: str) -> None:
        text = "\n---\n".join((LAB / f"{name}.yaml").read_text() for name in names)
        text = re.sub(r"@([A-Z_]+)@", lambda match: VALUES.get(match[1], "docfast"), text)
        cluster.plane.kubectl("apply", "--server-side", "--validate=false", "-f", "-", stdin=text)

    apply("cnpg/crds", "workload/manifests/30-definitions")
    cluster.plane.kubectl("wait", "--for=condition=Established", "crd", "--all")
    until(lambda: "not-ready" not in json.dumps(cluster.plane.objects("/api/v1/nodes")), 60, every=0.3)
    apply(
        "cnpg/operator",
        "k3s/standin/packaged/coredns",
        "workload/manifests/10-postgres",
        "workload/manifests/40-docfast",
    )
    cluster.api.patch(f"{CLUSTERS}/main-db/status", HEALTHY)
    cluster.api.create("/apis/coordination.k8s.io/v1/namespaces/postgres/leases", {"metadata": {"name": "main-db"}})
    dns = json.loads((LAB / "workload/manifests/coredns-patch.json").read_text())
    cluster.api.patch("/apis/apps/v1/namespaces/kube-system/deployments/coredns", dns)


@pytest.fixture
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Owner]:
    with serve_api(MemoryBackend(), TOKEN) as hetzner:
        create_old_cluster(hetzner)
        power = HetznerPower(hetzner.token, hetzner.endpoint, RecordingReporter())
        with hollow_cluster(tmp_path, {name: min(power.addresses(name)) for name in NAMES}) as cluster:
            deploy(cluster)

            monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
            monkeypatch.setenv("HCLOUD_TOKEN", hetzner.token)
            monkeypatch.setenv("HCLOUD_ENDPOINT", hetzner.endpoint)
            monkeypatch.setattr(
                "drkit.availability.drill.target_cluster.connect_machine", lambda _, node: cluster.nodes[node.name]
            )
            monkeypatch.setattr("drkit.availability.drill.target_cluster.is_port_open", lambda *_: False)
            monkeypatch.setattr(rollout, "STABLE_SECONDS", 0.4)

            user = Owner(cluster, power, tmp_path / "drkit.yaml")
            user.config.write_text(CONFIG % cluster.plane.running.kubeconfig)
            user.run("drill", "harden")
            user.wait_until_healthy()
            yield user


def test_changes_are_planned_applied_kept_and_undone(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = owner.cluster
    before = owner.state()
    plan = owner.run("drill", "harden", "--failover", "15s", "--plan", expect=23)
    assert plan.count("shortens: ") == plan.count("price: ") > 10
    assert "drkit drill allow" in owner.run("drill", "harden", "--failover", "15s", expect=16)
    assert "not confirmed" in owner.run(*HARDEN[:-2], expect=2)
    assert owner.state() == before

    accepted = (AcceptedOutages(drill="worker-down", probe="page", redundancy="", goal=15, seconds=(58,)),)
    baseline_file("shop").write(DrillBaseline(outages=accepted))
    output = owner.run(*HARDEN, "--verbose")
    assert baseline_file("shop").read().outages == ()
    assert list(dict.fromkeys(re.findall(r"changing k3s on ([\w-]+)", output))) == [*AGENTS, SERVER]
    after = owner.state()
    assert all("nodeLeaseDurationSeconds: 4" in after[name] for name in NAMES)
    assert [name for name in NAMES if "node-monitor-grace-period=5s" in after[name]] == [SERVER]
    assert "\nfailover:\n  profile: fastest\n" in after["config"]
    assert after["checks"] == {(3, 2)}
    assert after["Cluster main-db"]["primaryLease"]["leaseDurationSeconds"] == 3
    assert after["Cluster main-db"]["affinity"]["tolerations"][0]["tolerationSeconds"] == 0
    assert after["Pooler main-db-pooler"]["pgbouncer"]["parameters"]["tcp_user_timeout"] == "3000"
    assert after["Deployment docfast"]["revisionHistoryLimit"] == 3
    assert (cluster.pod_nodes("cnpg-system"), cluster.pod_nodes("docfast")) == ([SERVER], AGENTS)
    assert set(cluster.pod_nodes("kube-system")) == set(AGENTS)
    assert "nothing to change" in owner.run("drill", "harden", "--failover", "15s", "--plan")

    # One agent has two of CoreDNS's three pods, and both must be allowed to leave it.
    budget = cluster.api.get("/apis/policy/v1/namespaces/kube-system/poddisruptionbudgets/coredns-failover")
    assert budget["spec"]["maxUnavailable"] == "50%"

    # A node is reinstalled while another is lost, and a deployment drops a setting.
    shutil.rmtree(cluster.nodes[AGENTS[0]].path("/var/lib"))
    cluster.nodes[AGENTS[0]].path("/run/settings").unlink()
    cluster.api.patch(f"{CLUSTERS}/main-db", {"spec": {"primaryLease": None}})
    assert owner.run("drill", "harden", "--plan", expect=23).count("to be applied") == 2
    with monkeypatch.context() as patch:
        nodes = {**cluster.nodes, AGENTS[1]: SshNode(AGENTS[1], "127.0.0.1", SshConfig(port=1))}
        patch.setattr("drkit.availability.drill.target_cluster.connect_machine", lambda _, node: nodes[node.name])
        assert f"{AGENTS[1]} keeps its settings" in owner.run("drill", "harden")
    assert owner.state() == after

    output = owner.run(*UNDO, "--verbose")
    assert baseline_file("shop").read().outages == accepted
    assert list(dict.fromkeys(re.findall(r"reverting k3s on ([\w-]+)", output))) == [SERVER, *AGENTS]
    assert owner.state() == before
    assert cluster.pod_nodes("cnpg-system") == AGENTS
    owner.run("drill", "harden", "--plan")


@pytest.fixture
def page(owner: Owner) -> Iterator[None]:
    """Override the scenarios. A deleted pod takes the page down for ten requests, unless the server is hardened."""
    recent: list[set[str]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            pods = owner.cluster.plane.objects("/api/v1/namespaces/docfast/pods")
            recent[:] = [*recent[-10:], {pod["metadata"]["name"] for pod in pods}]
            self.send_response_only(200 if recent[0] <= recent[-1] or owner.cluster.settings(SERVER) else 503)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        scenario = {
            "title": "A pod is deleted",
            "suite": ["nightly"],
            "steady": {"for": 0.5},
            "needed": 3,
            "probes": [{"kind": "http", "window": 1, "session": False}],
            "faults": [{"fault": "delete-pod", "on": {"pod": "any", "labels": {"app": "docfast"}}, "duration": 2}],
        }
        owner.config.with_name("chaos").mkdir()
        for name in (*SCENARIOS, STALL):
            (owner.config.with_name("chaos") / f"{name}.yaml").write_text(json.dumps(scenario))
        health = [{"url": f"http://localhost:{server.server_port}/"}]
        allowed = [*SCENARIOS, STALL]
        update_config(
            owner.config, {("health",): health, ("drills", "allow"): allowed, ("drills", "address"): "127.0.0.1"}
        )
        yield
        server.shutdown()
