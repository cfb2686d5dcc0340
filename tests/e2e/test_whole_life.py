"""A cluster's whole life, with the commands of the README and the runbooks, and without an edit of any file.

The owner types them on a terminal of a machine with systemd. Only sample names are replaced.
"""

from __future__ import annotations

import json
import re
import subprocess
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import hcloud
import pytest
from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab import running_lab
from drkit_lab.hetzner_api.container_backend import ContainerBackend, import_lab
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from drkit_lab.image_build import concurrently
from drkit_lab.storage_box_server import BACKUP_ACCOUNT
from drkit_lab.topology import ContainerRole, LabTopology, docker_name
from tests.support.http_sink import Sink, sink
from tests.support.lab.admin_machine import AdminMachine, boot_admin_machine, build_admin_image
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.lost_cluster import request_document, workload_images
from tests.support.runbooks import document
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(COLD_START_SECONDS)]

CONFIRM = ("the cluster's name", "k3s")
_SECONDS = 180
_WIKI = """
apiVersion: v1
kind: Namespace
metadata: {name: wiki}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pages, namespace: wiki}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: wiki, namespace: wiki}
spec:
  selector: {matchLabels: {app: wiki}}
  template:
    metadata: {labels: {app: wiki}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: pages, persistentVolumeClaim: {claimName: pages}}]
      containers:
        - name: wiki
          image: IMAGE
          workingDir: /pages
          volumeMounts: [{name: pages, mountPath: /pages}]
          command: [sh, -c, "ls uploads >/tmp/seen-at-start; exec sleep infinity"]
"""


def test_whole_life(world: World) -> None:
    machine = set_up_until_safe(world)

    undo_deleted_namespace(world, machine)
    undo_overwritten_file(world, machine)
    undo_deleted_rows(world, machine)
    world.write("after the accidents")
    for job in ("backup/cluster", "backup/databases", "verify-deep"):
        machine.run_job(job)
    assert "k3s: SAFE" in machine.type("drkit status")

    key = machine.read("/media/OTHER_DRIVE/*")
    machine = restore_on_blank_machine(world, machine)
    world.assert_nothing_is_lost()
    assert "k3s: SAFE" in machine.type("mv ~/*escrow* /media\ndrkit status")

    world.write("between the disasters")
    machine.type("drkit backup")
    world.lose_servers()
    machine.type(documented("runbooks/fresh-identity.md", "drkit restore --to"))
    world.assert_nothing_is_lost()
    machine.write("escrow-key", key)  # this restore had no key to open its new bundle
    machine.type("drkit keys check --identity escrow-key")
    assert "k3s: SAFE" in machine.type("mv ~/*escrow* /media\ndrkit status")


def set_up_until_safe(world: World) -> AdminMachine:
    machine = world.boot_machine()
    world.hand_out_credentials(machine)
    answers = [
        ("Name for these backups", ""),
        ("Store them in", f"{world.lab['box']['url']}k3s"),
        ("HCLOUD_TOKEN (not shown", world.api.token),
        ("NOTIFY_URL (not shown", f"json://{world.inbox.address}/message"),
        ("PING_URL (not shown", f"http://{world.inbox.address}/ping"),
        ("Back up the files of wiki/pages", ""),
        ("has the host key", "y"),
        ("append-only keys", "y"),
    ]
    commands = next(block.text for block in document("README.md").blocks if block.text.startswith("drkit init"))
    assert len(commands.splitlines()) <= 5
    machine.type("mkdir /media/DRIVE /media/OTHER_DRIVE")
    assert "k3s: SAFE" in machine.type(commands, answers)
    assert {"/message", "/ping"} <= {request.path for request in world.inbox.sent}
    machine.type("systemctl is-enabled drkit\nsystemctl is-active drkit")
    return machine


def undo_deleted_namespace(world: World, machine: AdminMachine) -> None:
    world.kubectl("delete", "namespace", "wiki", "--wait=false")
    machine.type(documented("docs/guides/undo.md", "drkit undo wiki"), [CONFIRM])
    assert "a.png" in world.in_wiki("cat /tmp/seen-at-start")
    world.assert_nothing_is_lost()


def undo_overwritten_file(world: World, machine: AdminMachine) -> None:
    world.in_wiki("echo mistake >uploads/a.png")
    assert "uploads/a.png" in machine.type("drkit find a.png")
    machine.type(documented("docs/guides/undo.md", "drkit undo wiki/pages:"), [CONFIRM])
    world.assert_nothing_is_lost()


def undo_deleted_rows(world: World, machine: AdminMachine) -> None:
    before = datetime.now(UTC).isoformat(timespec="seconds")
    psql = ("psql", "--dbname=docfast", "--command=delete from web_document")
    world.kubectl("-n", "postgres", "exec", "service/main-db-rw", "-c", "postgres", "--", *psql)
    machine.type("drkit backup databases")  # as it would happen overnight
    command = documented("docs/guides/undo.md", "drkit undo database/docfast --at")
    machine.type(command.replace("14:29 yesterday", before), [CONFIRM])
    world.assert_nothing_is_lost()


def restore_on_blank_machine(world: World, old: AdminMachine) -> AdminMachine:
    bundle, key = old.read("/media/DRIVE/*"), old.read("/media/OTHER_DRIVE/*")
    old.lose()
    world.lose_servers()
    machine = world.boot_machine()
    machine.write("escrow.age", bundle)
    command = documented("runbooks/every-server-lost.md", "drkit restore --escrow")
    machine.type(command, [("private key", key.decode().strip())])
    machine.type("systemctl is-active drkit")
    return machine


def documented(page: str, start: str) -> str:
    """Return the first command on a page that starts with these words."""
    return str(re.findall(rf"(?m)(?:^|`)({re.escape(start)}[^`\n]*)", document(page).text)[0])


@dataclass
class World:
    """The cluster, its Hetzner project, the owner's inbox, and what the applications' users have stored."""

    engine: DockerClient
    lab: dict[str, Any]
    topology: LabTopology
    api: HetznerStandIn
    inbox: Sink
    admin_image: str
    stored: dict[str, str] = field(default_factory=dict)

    def boot_machine(self) -> AdminMachine:
        endpoints = dict.fromkeys(("HCLOUD_ENDPOINT", "HETZNER_ENDPOINT"), self.api.endpoint)
        return boot_admin_machine(self.engine, self.topology, self.admin_image, endpoints)

    def hand_out_credentials(self, machine: AdminMachine) -> None:
        """Provide what the README asks for. The SSH key also stands in for the Storage Box's password."""
        ssh = self.lab["ssh"]
        files = {".kube/config": self.lab["kubeconfig"], ".ssh/id_ed25519": ssh["key"]}
        for name, source in (files | {".ssh/known_hosts": ssh["known_hosts"]}).items():
            machine.write(name, Path(source).read_bytes())
        box, keys = self.topology.first(ContainerRole.BOX).name, f"{BACKUP_ACCOUNT.home}/.ssh/authorized_keys"
        subprocess.check_output(
            ["docker", "exec", "-i", box, "tee", keys], input=Path(f"{ssh['key']}.pub").read_bytes()
        )

    def lose_servers(self) -> None:
        for deletion in [server.delete() for server in self._servers()]:
            deletion.wait_until_finished()

    def _servers(self) -> list[hcloud.servers.BoundServer]:
        return hcloud.Client(self.api.token, self.api.endpoint, poll_interval=0.2).servers.get_all()

    def kubectl(self, *words: str, stdin: str = "") -> str:
        name = next(str(server.name) for server in self._servers() if str(server.name).startswith("server-1"))
        argv = ["docker", "exec", "-i", docker_name(self.lab["name"], name), "k3s", "kubectl", *words]
        return subprocess.check_output(argv, input=stdin, text=True)

    def deploy_wiki(self) -> None:
        image = self.kubectl("-n", "docfast", "get", "deployment/docfast", "-o", "jsonpath={..image}").split()[0]
        self.kubectl("create", "-f", "-", stdin=_WIKI.replace("IMAGE", json.dumps(image)))

    def in_wiki(self, script: str) -> str:
        self.kubectl("-n", "wiki", "rollout", "status", "deployment/wiki", f"--timeout={_SECONDS}s")
        return self.kubectl("-n", "wiki", "exec", "deployment/wiki", "--", "sh", "-ec", script)

    def write(self, text: str, name: str = "") -> None:
        """Store a text as a file of the wiki, and as a row through the site."""
        name = name or uuid.uuid4().hex
        self.in_wiki(f"mkdir -p uploads; echo {text} >uploads/{name}")
        until(lambda: self._request(name, text) and self._request(name) == text, _SECONDS, 1)
        self.stored[name] = text

    def assert_nothing_is_lost(self) -> None:
        files = dict(line.split(":") for line in self.in_wiki("cd uploads; grep -H . *").splitlines())
        assert files == self.stored
        until(lambda: {name: self._request(name) for name in self.stored} == self.stored, _SECONDS, 1)

    def _request(self, name: str, text: str | None = None) -> str:
        return request_document(
            self.lab["load_balancer"]["address"], f"docfast.{self.topology.zone}", name, text
        ).strip()


@pytest.fixture
def world(lab_user: LabUser, docker_engine: DockerClient) -> Iterator[World]:
    name, engine = f"{lab_user.prefix}-life", docker_engine
    status, image = concurrently(
        lambda: lab_user.run("up", "--agents", "1", "--workload", "--json", name=name).out,
        lambda: build_admin_image(engine),
    )
    lab, topology = json.loads(status), running_lab.require_lab(engine, name)
    backend = ContainerBackend(engine, topology, PlainReporter(), workload_images(engine, lab))
    gateway = str(topology.subnet[1])
    try:
        with serve_api(backend, uuid.uuid4().hex, gateway) as api, sink(gateway) as inbox:
            import_lab(api.project, engine, topology, {})
            world = World(engine, lab, topology, api, inbox, image)
            world.deploy_wiki()
            world.write("a picture", "a.png")
            yield world
    finally:
        lab_user.run("down", name=name)
        engine.images.remove(image)  # each change to drkit makes another one
