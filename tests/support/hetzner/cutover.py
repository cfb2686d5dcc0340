"""A restore that fences the old cluster and moves its traffic, against the stand-in for Hetzner's API."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from drkit.config.loader import load_config
from drkit.restore.cutover.fencing import Fence
from drkit.target.infrastructure import Infrastructure
from drkit.target.machines import CreatedMachine, NewNode, TargetMachines, machine_step_id
from drkit.target.providers.base import ProvisionedMachine
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner import old_cluster
from tests.support.hetzner.old_cluster import RecordingReporter, create_old_cluster
from tests.support.partial_topology import as_topology
from tests.support.restore.planning import machine_plan
from tests.support.restore.step_runner import StepRunner

TOKEN = "a-token-for-tests"
CONFIG = """
cluster: {name: docfast, servers: [{name: NAME, address: 127.0.0.1}], ssh: {port: PORT}}
vaults: {databases: {url: vault, passphrase: {env: HCLOUD_TOKEN}}}
targets:
  new: {provider: hetzner, token: {env: HCLOUD_TOKEN}, load_balancer: k3s-lb, ssh: {key: id},
        server_type: cax11, image: debian-13, location: nbg1,
        dns: [docfast.dev, shop.example.org]}
"""


class Restore(StepRunner):
    """A restore that is ready for cutover."""

    @property
    def shared(self) -> Infrastructure:
        return self.context.shared(Infrastructure)

    def server(self, name: str) -> ProvisionedMachine:
        return self.context.shared(TargetMachines).created[name].server

    def set_address(self, name: str, address: str) -> None:
        step = machine_step_id(name)
        self.results[step] = self.results[step].replace(server=replace(self.server(name), address=address))

    def check_fence(self) -> None:
        Fence.preflight(self.context)


def start_restore(api: HetznerStandIn, tmp_path: Path, port: int, name: str = "k3s-mgr") -> Restore:
    """Return a restore whose servers are already created."""
    return restore_topology(api, tmp_path, create_old_cluster(api), port, name)


def restore_topology(
    api: HetznerStandIn, tmp_path: Path, document: dict[str, Any], port: int = 1, name: str = "k3s-mgr"
) -> Restore:
    """Return such a restore for a variant of the reference cluster, which exists already."""
    (tmp_path / "id.pub").write_text(f"{old_cluster.KEY}\n")
    (tmp_path / "drkit.yaml").write_text(CONFIG.replace("NAME", name).replace("PORT", str(port)))
    config = load_config(tmp_path / "drkit.yaml")

    case = Restore(
        machine_plan(config, "new", *old_cluster.NODES, switch_off=True), config=config, restore_id="restore-1"
    )
    shared = case.shared

    # Use this topology as if it came from the backup.
    case.context.topology = as_topology(document)

    shared.provider = fast_provider(api)
    shared.desired = old_cluster.requested_resources(document, restore_id="restore-1")
    shared.provider.ensure_shared_resources(shared.desired)

    for machine in old_cluster.NODES:
        server = shared.ensure_machine(machine)
        node = NewNode(server.name, "server", server.private, server.public)
        case.results[machine_step_id(machine)] = CreatedMachine(server=server, node=node)
    return case


def fast_provider(api: HetznerStandIn) -> HetznerProvider:
    """Return a provider with a short poll interval."""
    return HetznerProvider(api.token, api.endpoint, RecordingReporter(), timeout=20.0, pause=0.005)
