"""Provisioning and cutover through the Hetzner API stand-in, with the restore killed repeatedly."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient
from docker.models.containers import Container

from drkit.config.loader import load_config
from drkit.target.providers import factory, naming
from drkit_lab import containers, docker_engine, running
from drkit_lab.generated_files import SERVER_TYPE
from drkit_lab.hetzner_api.container_backend import serve_lab_api
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.topology import ContainerRole, LabTopology, docker_name
from tests.support import ROOT
from tests.support.hetzner.old_cluster import RecordingReporter
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.traffic import fetch_page, lab_inventory, resolve_name
from tests.support.restore.run_provisioning import PAGE, TARGET
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

TOKEN = "a-token-for-tests"
BOOT_SECONDS = "40"
_SECONDS = 400.0


@dataclass
class Owner:
    """A user who restores the lab's cluster to new servers."""

    directory: Path
    lab: dict[str, Any]
    topology: LabTopology
    engine: DockerClient
    api: HetznerStandIn

    @property
    def hostname(self) -> str:
        """The application's DNS name."""
        return f"shop.{self.topology.zone}"

    @property
    def config(self) -> Path:
        return self.directory / "drkit.yaml"

    def configure(self) -> None:
        address = self.topology.first(ContainerRole.SERVER).address
        lines = [
            f"cluster: {{name: lab, servers: [{{name: server-1, address: {address}}}]}}",
            "vaults: {databases: {url: vault, passphrase: {env: HCLOUD_TOKEN}}}",
            f'health: [{{url: "http://{self.hostname}/health"}}]',
            f"targets: {{{TARGET}: {{provider: hetzner, token: {{env: HCLOUD_TOKEN}}, server_type: {SERVER_TYPE},",
            f"  image: debian-13, location: nbg1, network: {self.topology.network}, load_balancer: balancer,",
            f"  dns: [{self.hostname}, shop.example.org], ssh: {{user: root, key: {self.lab['ssh']['key']}}}}}}}",
        ]
        self.config.write_text("\n".join(lines))

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start or resume the restore."""
        return subprocess.Popen(
            [sys.executable, "-m", "tests.support.restore.run_provisioning", str(self.config), *arguments],
            env={
                **os.environ,
                "HCLOUD_ENDPOINT": self.api.endpoint,
                "HCLOUD_TOKEN": TOKEN,
                "XDG_STATE_HOME": str(self.directory / "state"),
            },
            cwd=ROOT,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )

    def journal(self) -> list[str]:
        paths = sorted((self.directory / f"state/drkit/restores/{TARGET}").glob("*.jsonl"))
        return paths[-1].read_text(errors="replace").splitlines() if paths else []

    def has_reached(self, step: str, status: str = "started") -> bool:
        return any(f'"step":"{step}","status":"{status}"' in line for line in self.journal())

    def kill_when(self, condition: Callable[[], object]) -> None:
        """Start or resume the restore, and send SIGKILL once the condition holds."""
        child = self.start()
        until(lambda: condition() or child.poll() is not None, _SECONDS)
        assert child.poll() is None, child.communicate()[1]
        child.kill()
        child.communicate()

    def was_requested(self, method: str, path: str) -> bool:
        return any(request[0] == method and path in request[1] for request in self.api.requests)

    def finish(self, child: subprocess.Popen[str] | None = None) -> tuple[int, str]:
        """Run the restore to completion and return its exit status and stderr."""
        child = child or self.start()
        _, output = child.communicate(timeout=_SECONDS)
        return child.returncode, output

    def find_replacement(self, name: str) -> Container | None:
        """Return the running container that replaces the server ``name``, if any."""
        prefix = docker_name(self.topology.spec.name, f"{name}-r")
        return next(
            (container for container in self.engine.containers.list() if str(container.name).startswith(prefix)), None
        )


@pytest.fixture
def owner(lab_user: LabUser, docker_engine: DockerClient, tmp_path: Path) -> Iterator[Owner]:
    """Yield an owner whose lab is served as a Hetzner project."""
    name = f"{lab_user.prefix}-machines"
    lab: dict[str, Any] = lab_user.run("up", "--servers", "1", "--agents", "1", "--json", name=name).json()
    topology = running.require_lab(docker_engine, name)
    dns = docker_engine.containers.get(topology.first(ContainerRole.DNS).name)
    now = running.read_dns(dns)
    running.update_dns(dns, type(now)({**now.records, f"shop.{topology.zone}": ["192.0.2.7"]}))
    with serve_lab_api(docker_engine, name, TOKEN, RecordingReporter()) as api:
        user = Owner(tmp_path, lab, topology, docker_engine, api)
        user.configure()
        yield user
    lab_user.run("down", name=name)


def test_restore_killed_in_every_action_creates_each_server_once(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is created while the old cluster is alive, and destroy leaves no trace."""
    before = lab_inventory(owner.engine, owner.topology)
    status, output = owner.finish()
    assert status != 0
    assert "the old cluster is not dead" in output
    assert lab_inventory(owner.engine, owner.topology) == before

    old = [owner.engine.containers.get(node.name) for node in owner.topology.nodes]
    for container in old:
        container.kill()

    owner.kill_when(lambda: owner.has_reached("network"))
    owner.kill_when(lambda: owner.was_requested("POST", "/servers"))
    owner.kill_when(lambda: owner.was_requested("PUT", "/servers/"))
    owner.kill_when(lambda: owner.has_reached("mark agent-1"))
    assert resolve_name(owner.lab, owner.hostname) == "192.0.2.7"
    owner.kill_when(lambda: owner.has_reached("balancer"))
    owner.kill_when(lambda: owner.has_reached("dns"))

    status, output = owner.finish()
    assert status == 0, output
    assert_provisioned(owner)

    monkeypatch.setenv("HCLOUD_ENDPOINT", owner.api.endpoint)
    monkeypatch.setenv("HCLOUD_TOKEN", TOKEN)
    restore = restore_id(owner)
    factory.create_provider(load_config(owner.config), TARGET, RecordingReporter()).destroy(restore)
    owner.api.project.close()
    for container in old:
        running.power_on(container)
    assert lab_inventory(owner.engine, owner.topology) == before
    assert resolve_name(owner.lab, owner.hostname) == "192.0.2.7"


def test_server_that_never_boots_is_named_and_resume_waits_again(owner: Owner) -> None:
    for node in owner.topology.nodes:
        owner.engine.containers.get(node.name).kill()
    child = owner.start(BOOT_SECONDS)
    until(lambda: owner.find_replacement("server-1") or child.poll() is not None, _SECONDS)
    dead = owner.find_replacement("server-1")
    assert dead is not None, owner.finish(child)
    dead.kill()  # the API still reports the server as running

    status, output = owner.finish(child)
    name = f"server-1-r{naming.short_id(restore_id(owner))}"
    assert status != 0
    assert f"{BOOT_SECONDS} s waiting for the machine to boot: {name} exists, but SSH login did not succeed" in output
    assert owner.has_reached("server agent-1", "done")

    running.power_on(dead)
    status, output = owner.finish()
    assert status == 0, output
    assert_provisioned(owner)


def restore_id(owner: Owner) -> str:
    return next((owner.directory / f"state/drkit/restores/{TARGET}").glob("*.jsonl")).stem


def assert_provisioned(owner: Owner) -> None:
    """Assert that each server exists once with its final host key, and that traffic and DNS have moved."""
    restore = restore_id(owner)
    servers = [
        server for server in owner.api.project.resources["servers"].values() if restore in server["labels"].values()
    ]
    suffix = f"-r{naming.short_id(restore)}"
    assert sorted(server["name"] for server in servers) == [f"agent-1{suffix}", f"server-1{suffix}"]
    assert all("drkit-bootstrap-key" not in server["labels"] for server in servers)

    states = containers.container_states(owner.engine, owner.topology.spec.name)
    assert sum(suffix in name for name in states) == 2
    agent = running.find_member(owner.engine, owner.topology, f"agent-1{suffix}")
    assert agent is not None
    status, mark = docker_engine.exec_in(agent, "cat", "/etc/drkit/restore.json")
    assert (status, restore in mark) == (0, True)

    until(lambda: fetch_page(owner.lab, "/health").strip() == PAGE, 60, 0.2)
    until(lambda: resolve_name(owner.lab, owner.hostname) == owner.lab["load_balancer"]["address"])

    report = (owner.directory / f"state/drkit/reports/{TARGET}/{restore}.txt").read_text()
    assert "192.0.2.7" in report
    assert f"set these DNS records: shop.example.org A {owner.lab['load_balancer']['address']}" in report
