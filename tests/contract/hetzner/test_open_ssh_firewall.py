"""A firewall with which a restore has left SSH open is reported, closed, and never inherited."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from drkit.backup import close_ssh_firewalls
from drkit.backup.close_ssh_firewalls import close_open_firewalls, find_open_firewalls
from drkit.cluster.nodes.inventory import LocalNode
from drkit.cluster.views.nodes import NodeView
from drkit.common.findings import Severity
from drkit.common.process import Completed
from drkit.config.model import Config
from drkit.service.status.leftovers import check_open_firewalls
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.k3s.cluster_topology import TopologySource, project_reader
from drkit.steps.target_lock import lock_target
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit.target.providers.hetzner.ssh_firewall import firewall_name
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.old_cluster import (
    RESTORE,
    RecordingReporter,
    create_old_cluster,
    requested_resources,
    topology,
)

ADMIN = "203.0.113.7"
STRANGER = "203.0.113.99"
LEAK = firewall_name(RESTORE)


class RepairedNode(LocalNode):
    """A new Hetzner server behind the open firewall, which drkit reaches from ``client``."""

    address = ""
    client = ADMIN

    def run(self, argv: Any, *, stdin: bytes = b"", deadline: float) -> Completed:
        connection = f"SSH_CONNECTION={self.client} 50000 {self.address} 22"
        return super().run(["env", connection, *argv], stdin=stdin, deadline=deadline)


@pytest.fixture
def node(
    api: HetznerStandIn, provider: HetznerProvider, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> RepairedNode:
    create_old_cluster(api)
    firewalls(api)["k3s-fw"]["rules"][0]["source_ips"] = [f"{ADMIN}/32"]
    desired = requested_resources(topology(api), agents=[])
    provider.ensure_shared_resources(desired)

    node = RepairedNode("k3s-mgr")
    node.address = provider.ensure_machine(desired, node.name).address
    machine = NodeView(name=node.name).as_server(node.name, node.address)

    def discover(config: Config) -> DiscoveryCall:
        return DiscoveryCall(config, nodes=(node,), machines=(machine,))

    monkeypatch.setattr(close_ssh_firewalls, "start_discovery", discover)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    monkeypatch.setenv("READ", api.read_only_token)
    monkeypatch.setenv("WRITE", api.token)
    return node


def configure(target_variable: str = "WRITE") -> Config:
    cluster = {"name": "k3s", "kubeconfig": "unused", "token": {"env": "READ"}}
    vaults = {"cluster": {"url": "vault", "passphrase": {"env": "UNSET"}}}
    targets = {"new": {"provider": "hetzner", "token": {"env": target_variable}}}
    return Config.model_validate({"cluster": cluster, "vaults": vaults, "targets": targets})


def firewalls(api: HetznerStandIn) -> dict[str, Any]:
    return {firewall["name"]: firewall for firewall in api.project.resources["firewalls"].values()}


@pytest.mark.usefixtures("node")
def test_risk_names_the_backup_which_deletes_the_firewall(api: HetznerStandIn, reporter: RecordingReporter) -> None:
    (finding,) = check_open_firewalls(configure())
    assert finding.severity is Severity.ERROR
    assert finding.hint.startswith("drkit backup")

    close_open_firewalls(configure(), reporter)
    assert list(firewalls(api)) == ["k3s-fw"]


def test_backups_keep_their_access(api: HetznerStandIn, node: RepairedNode, reporter: RecordingReporter) -> None:
    node.client = STRANGER
    close_open_firewalls(configure(), reporter)

    assert [rule["source_ips"] for rule in firewalls(api)[LEAK]["rules"]] == [[f"{STRANGER}/32"]]
    assert not check_open_firewalls(configure())


def test_firewall_stays_if_drkits_address_is_unknown(node: RepairedNode, reporter: RecordingReporter) -> None:
    node.client = ""
    close_open_firewalls(configure(), reporter)

    assert "no node answers" in reporter.notes[-1]
    assert find_open_firewalls(configure())


@pytest.mark.usefixtures("node")
def test_read_only_tokens_leave_a_risk_with_a_command(reporter: RecordingReporter) -> None:
    close_open_firewalls(configure("READ"), reporter)

    (finding,) = check_open_firewalls(configure("READ"))
    assert finding.hint.startswith(f"hcloud firewall remove-from-resource {LEAK} --type server --server k3s-mgr ")
    assert finding.hint in reporter.notes[-1]


@pytest.mark.usefixtures("node")
def test_running_restore_keeps_its_firewall(tmp_path: Path) -> None:
    journal = tmp_path / f"drkit/restores/new/{RESTORE}.jsonl"
    journal.parent.mkdir(parents=True)
    journal.touch()

    with lock_target("k3s", "new"):
        assert not find_open_firewalls(configure())
    with lock_target("k3s", "another"):
        assert find_open_firewalls(configure())


@pytest.mark.usefixtures("node")
def test_firewall_of_another_cluster_is_left_alone(api: HetznerStandIn) -> None:
    shop = next(server for server in api.project.resources["servers"].values() if server["name"] == "shop")
    firewalls(api)[LEAK]["applied_to"] = [{"type": "server", "server": {"id": shop["id"]}}]

    assert not find_open_firewalls(configure())


def test_firewall_is_neither_recorded_nor_inherited(api: HetznerStandIn, node: RepairedNode) -> None:
    source = TopologySource(None, (), project_reader(configure().cluster), etcd_addresses=[node.address])
    assert [firewall["name"] for firewall in source.collect()["hetzner"]["firewalls"]] == ["k3s-fw"]

    older_backup = topology(api)
    assert LEAK in {firewall["name"] for firewall in older_backup["hetzner"]["firewalls"]}

    desired = requested_resources(older_backup, restore_id="restore-2")
    assert {server.firewalls for server in desired.servers} == {("k3s-fw", firewall_name("restore-2"))}
    assert LEAK not in {firewall.name for firewall in desired.firewalls}
