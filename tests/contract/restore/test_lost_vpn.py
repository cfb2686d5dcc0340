"""A restore warns if the old nodes talked through a VPN, and the new ones do not."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.cluster import k3s
from drkit.restore.rebuild.node_setups import WriteNodeFiles
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.steps.plan_contents import PlannedMachine
from drkit.target.machines import CreatedMachine, NewNode, TargetMachines, machine_step_id
from drkit.target.providers.base import ProvisionedMachine
from tests.support.k3s.directory_node import DirectoryNode
from tests.support.partial_topology import as_topology
from tests.support.restore.step_runner import MACHINE, StepRunner, make_plan
from tests.support.vault.memory_vault import MemoryVault, store_source

AGENT = PlannedMachine(name="added", role="agent")
WIREGUARD = "[Interface]\nPostUp = wg set %i private-key /etc/wireguard/key\nAddress = 10.8.0.1/24\n"


@pytest.mark.parametrize(
    ("address", "vpn"), [("10.8.0.1", "WireGuard"), ("100.101.1.2", "Tailscale"), ("10.0.0.2", "")]
)
def test_vpn_that_is_not_restored_causes_a_warning(tmp_path: Path, address: str, vpn: str) -> None:
    vault = MemoryVault("cluster")
    old = DirectoryNode(tmp_path / "s1", {k3s.CONFIG: f"node-ip: {address}\n", "/etc/wireguard/wg0.conf": WIREGUARD})
    files = store_source(vault, ServerFilesSource(old))
    steps = (WriteNodeFiles(machine=MACHINE, source=files.name), WriteNodeFiles(machine=AGENT))
    runner = StepRunner(make_plan(*steps, mode="manifests"), [files], {"cluster": vault})
    runner.context.topology = as_topology(
        {"nodes": [{"name": "s1", "addresses": [{"type": "InternalIP", "address": address}]}]}
    )

    new = DirectoryNode(tmp_path / "new", {"/etc/drkit/restore.json": "{}"})
    runner.add_machine(MACHINE, NewNode("s1", "server", ("203.0.113.1",), interface="eth0"), new)
    runner.context.plan = runner.context.plan.replace(machines=(MACHINE, AGENT))
    runner.context.shared(TargetMachines).planned[AGENT.name] = AGENT
    runner.results[machine_step_id(AGENT.name)] = CreatedMachine(
        server=ProvisionedMachine("added", "added", ""), node=NewNode("added", "agent", ("203.0.113.2",))
    )

    runner.run(steps[0])
    assert [vpn in text for text in runner.texts("warning")] == [True] * bool(vpn)
