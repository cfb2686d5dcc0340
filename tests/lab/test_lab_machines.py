"""Provisioning and cutover through the Hetzner API stand-in, with the restore killed repeatedly."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from drkit.config.load import load
from drkit.lab import containers, inside, machines, traffic
from drkit.lab.hcloud.seed import serving_lab
from drkit.lab.topology import Role, full_name
from drkit.providers import find, naming
from tests.lab.labs import COLD_SECONDS
from tests.lab.machines_once import PAGE, TARGET
from tests.lab.traffic import everything, page, resolved
from tests.lab.waiting import until
from tests.old_cluster import Heard

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from docker import DockerClient
    from docker.models.containers import Container

    from drkit.lab.hcloud.serve import StandIn
    from drkit.lab.topology import Topology
    from tests.lab.labs import LabUser

pytestmark = [pytest.mark.lab, pytest.mark.disaster, pytest.mark.timeout(COLD_SECONDS)]

TOKEN = "a-token-for-tests"
BOOT_SECONDS = "40"
_SECONDS = 400.0


@dataclass
class Owner:
    """A user who restores the lab's cluster to new servers."""

    directory: Path
    lab: dict[str, Any]
    topology: Topology
    engine: DockerClient
    api: StandIn

    @property
    def site(self) -> str:
        """The application's DNS name."""
        return f"shop.{self.topology.zone}"

    @property
    def config(self) -> Path:
        return self.directory / "drkit.yaml"

    def configure(self) -> None:
        address = self.topology.the(Role.SERVER).address
        lines = [
            f"cluster: {{name: lab, servers: [{{name: server-1, address: {address}}}]}}",
            "vaults: {databases: {url: vault, passphrase: {env: HCLOUD_TOKEN}}}",
            f'health: [{{url: "http://{self.site}/health"}}]',
            f"clusters: {{{TARGET}: {{provider: hetzner, token: {{env: HCLOUD_TOKEN}}, server_type: cax11,",
            f"  image: debian-13, location: nbg1, network: {self.topology.network}, load_balancer: balancer,",
            f"  dns: [{self.site}, shop.example.org], ssh: {{user: root, key: {self.lab['ssh']['key']}}}}}}}",
        ]
        self.config.write_text("\n".join(lines))

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start or resume the restore."""
        return subprocess.Popen(
            [sys.executable, "-m", "tests.lab.machines_once", str(self.config), *arguments],
            env={
                **os.environ,
                "HCLOUD_ENDPOINT": self.api.endpoint,
                "HCLOUD_TOKEN": TOKEN,
                "XDG_STATE_HOME": str(self.directory / "state"),
            },
            cwd=Path(__file__).parents[2],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )

    def journal(self) -> list[str]:
        paths = sorted((self.directory / f"state/drkit/restores/{TARGET}").glob("*.jsonl"))
        return paths[-1].read_text(errors="replace").splitlines() if paths else []

    def has(self, step: str, status: str = "started") -> bool:
        return any(f'"step": "{step}", "status": "{status}"' in line for line in self.journal())

    def kill_when(self, condition: Callable[[], object]) -> None:
        """Start or resume the restore, and send SIGKILL once the condition holds."""
        child = self.start()
        until(lambda: condition() or child.poll() is not None, _SECONDS)
        assert child.poll() is None, child.communicate()[1]
        child.kill()
        child.communicate()

    def asked(self, method: str, path: str) -> bool:
        return any(request[0] == method and path in request[1] for request in self.api.asked)

    def ended(self, child: subprocess.Popen[str] | None = None) -> tuple[int, str]:
        """Run the restore to completion and return its exit status and stderr."""
        child = child or self.start()
        _, output = child.communicate(timeout=_SECONDS)
        return child.returncode, output

    def made(self, name: str) -> Container | None:
        """Return the running container that replaces the server ``name``, if any."""
        prefix = full_name(self.topology.spec.name, f"{name}-r")
        return next((container for container in self.engine.containers.list() if str(container.name).startswith(prefix)), None)


@pytest.fixture
def owner(lab_user: LabUser, docker_engine: DockerClient, tmp_path: Path) -> Iterator[Owner]:
    """Yield an owner whose lab is served as a Hetzner project."""
    name = f"{lab_user.prefix}-machines"
    lab: dict[str, Any] = lab_user.run("up", "--servers", "1", "--agents", "1", "--json", name=name).json()
    topology = machines.lab_of(docker_engine, name)
    dns = docker_engine.containers.get(topology.the(Role.DNS).name)
    now = traffic.answers(dns)
    traffic.answer(dns, type(now)({**now.records, f"shop.{topology.zone}": ["192.0.2.7"]}))
    with serving_lab(docker_engine, name, TOKEN, Heard()) as api:
        user = Owner(tmp_path, lab, topology, docker_engine, api)
        user.configure()
        yield user
    lab_user.run("down", name=name)


def test_killed_in_every_action_it_ends_the_same(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is created while the old cluster is alive, and destroy leaves no trace."""
    before = everything(owner.engine, owner.topology)
    status, output = owner.ended()
    assert status != 0
    assert "the old cluster is not dead" in output
    assert everything(owner.engine, owner.topology) == before
    old = [owner.engine.containers.get(node.name) for node in owner.topology.nodes]
    for container in old:
        container.kill()
    owner.kill_when(lambda: owner.has("network"))
    owner.kill_when(lambda: owner.asked("POST", "/servers"))
    owner.kill_when(lambda: owner.asked("PUT", "/servers/"))
    owner.kill_when(lambda: owner.has("mark agent-1"))
    assert resolved(owner.lab, owner.site) == "192.0.2.7"
    owner.kill_when(lambda: owner.has("balancer"))
    owner.kill_when(lambda: owner.has("dns"))
    status, output = owner.ended()
    assert status == 0, output
    see_that_it_is_whole(owner)
    monkeypatch.setenv("HCLOUD_ENDPOINT", owner.api.endpoint)
    monkeypatch.setenv("HCLOUD_TOKEN", TOKEN)
    restore = restore_of(owner)
    find.provider(load(owner.config), TARGET, Heard()).destroy(restore)
    owner.api.project.close()
    for container in old:
        machines.power_on(container)
    assert everything(owner.engine, owner.topology) == before
    assert resolved(owner.lab, owner.site) == "192.0.2.7"


def test_a_machine_that_never_boots_is_named(owner: Owner) -> None:
    for node in owner.topology.nodes:
        owner.engine.containers.get(node.name).kill()
    child = owner.start(BOOT_SECONDS)
    until(lambda: owner.made("server-1") or child.poll() is not None, _SECONDS)
    dead = owner.made("server-1")
    assert dead is not None, owner.ended(child)
    dead.kill()  # the API still reports the server as running
    status, output = owner.ended(child)
    name = f"server-1-r{naming.short(restore_of(owner))}"
    assert status != 0
    assert f"{name} exists, but SSH login did not succeed within {BOOT_SECONDS} s" in output
    assert owner.has("server agent-1", "done")
    machines.power_on(dead)
    status, output = owner.ended()
    assert status == 0, output
    see_that_it_is_whole(owner)


def restore_of(owner: Owner) -> str:
    return next((owner.directory / f"state/drkit/restores/{TARGET}").glob("*.jsonl")).stem


def see_that_it_is_whole(owner: Owner) -> None:
    """Assert that each server exists once with its final host key, and that traffic and DNS have moved."""
    restore = restore_of(owner)
    servers = [server for server in owner.api.project.things["servers"].values() if restore in server["labels"].values()]
    suffix = f"-r{naming.short(restore)}"
    assert sorted(server["name"] for server in servers) == [f"agent-1{suffix}", f"server-1{suffix}"]
    assert all("drkit-first-key" not in server["labels"] for server in servers)
    states = containers.states(owner.engine, owner.topology.spec.name)
    assert sum(suffix in name for name in states) == 2
    agent = machines.find(owner.engine, owner.topology, f"agent-1{suffix}")
    assert agent is not None
    status, mark = inside.run_in(agent, "cat", "/etc/drkit/restore.json")
    assert (status, restore in mark) == (0, True)
    until(lambda: page(owner.lab, "/health").strip() == PAGE, 60, 0.2)
    until(lambda: resolved(owner.lab, owner.site) == owner.lab["load_balancer"]["address"])
    report = (owner.directory / f"state/drkit/reports/{TARGET}/{restore}.txt").read_text()
    assert "192.0.2.7" in report
    assert f"update this DNS record manually: shop.example.org A {owner.lab['load_balancer']['address']}" in report
