"""A cluster in a Hetzner project, and the machines and the inbox of its owner, for the tests of a whole life."""

from __future__ import annotations

import json
import re
import subprocess
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from string import Template
from typing import Any
from zoneinfo import ZoneInfo

import hcloud
from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit.config.loader import edit_config
from drkit.config.references import KeyPath
from drkit_lab import running
from drkit_lab.hetzner_api.container_backend import ContainerBackend, import_lab
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from drkit_lab.image_build import concurrently
from drkit_lab.storage_box_server import BACKUP_ACCOUNT
from drkit_lab.topology import ContainerRole, LabTopology, docker_name
from tests.support.hetzner.storage_box_project import add_storage_box_project
from tests.support.http_sink import Sink, sink
from tests.support.lab.admin_machine import AdminMachine, boot_admin_machine
from tests.support.lab.lab_commands import LabUser
from tests.support.lab.lost_cluster import request_document, workload_images
from tests.support.recovery_key import PasswordManager
from tests.support.runbooks import document
from tests.support.terminal import Answers
from tests.support.waiting import until

CONFIG = ".config/drkit/drkit.yaml"

_SECONDS = 180
_QUIET_HOUR = 13
"""By default, no backup, verification, pruning or rehearsal is due between 12:00 and 18:00."""
_APPLICATION = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: $claim}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: $name}
spec:
  selector: {matchLabels: {app: $name}}
  template:
    metadata: {labels: {app: $name}}
    spec:
      terminationGracePeriodSeconds: 1
      nodeSelector: $nodes
      volumes: [{name: files, persistentVolumeClaim: {claimName: $claim}}]
      containers:
        - name: $name
          image: "$image"
          workingDir: /$claim
          volumeMounts: [{name: files, mountPath: /$claim}]
          command: [sh, -c, "ls uploads >/tmp/seen-at-start; exec sleep infinity"]
"""


def restore_on_blank_machine(world: World, old: AdminMachine, options: str = "") -> AdminMachine:
    """Lose the servers and the owner's machine, and return the machine that has restored the cluster."""
    old.lose()
    world.lose_servers()

    machine = world.boot_machine()
    command = documented("runbooks/every-node-lost.md", "drkit restore --to")
    screen = machine.type(f"{command} {options}", [world.password_manager.paste])
    assert re.search(r"back: .*docfast\..* at \d", screen)
    assert re.search(r"back: .*volumes/wiki/pages", screen)
    assert re.search(r"back: .*database/postgres/main-db/", screen)

    return machine


def documented(page: str, start: str) -> str:
    """Return the first command on a page that starts with these words."""
    return str(re.findall(rf"(?m)(?:^|`)({re.escape(start)}[^`\n]*)", document(page).text)[0])


def edit(machine: AdminMachine, changes: Mapping[KeyPath, Any]) -> None:
    machine.write(CONFIG, edit_config(machine.read(f"~/{CONFIG}").decode(), changes).encode())


def _quiet_time_zone() -> ZoneInfo:
    # The names of these zones have the opposite sign of their offset.
    return ZoneInfo(f"Etc/GMT{datetime.now(UTC).hour - _QUIET_HOUR:+d}")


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
    password_manager: PasswordManager = field(default_factory=PasswordManager)
    time_zone: ZoneInfo = field(default_factory=_quiet_time_zone)

    def move_to_a_quiet_hour(self, machine: AdminMachine) -> None:
        """Set the schedule's time zone, so that a story is the same at every time of day."""
        edit(machine, {("schedule", "time_zone"): self.time_zone.key})

    def boot_machine(self) -> AdminMachine:
        endpoints = dict.fromkeys(("HCLOUD_ENDPOINT", "HETZNER_ENDPOINT"), self.api.endpoint)
        return boot_admin_machine(self.engine, self.topology, self.admin_image, endpoints)

    def hand_out_credentials(self, machine: AdminMachine) -> None:
        """Provide what the README asks for. The SSH key also stands in for the Storage Box's password."""
        ssh = self.lab["ssh"]
        files = {".kube/config": self.lab["kubeconfig"], ".ssh/id_ed25519": ssh["key"]}
        for name, source in (files | {".ssh/known_hosts": ssh["known_hosts"]}).items():
            machine.write(name, Path(source).read_bytes())
        box = self.topology.first(ContainerRole.BOX).name
        keys = f"{BACKUP_ACCOUNT.home}/.ssh/authorized_keys"
        subprocess.check_output(
            ["docker", "exec", "-i", box, "tee", keys], input=Path(f"{ssh['key']}.pub").read_bytes()
        )

    def init_answers(self, *, for_chart: bool = False) -> Answers:
        """Return the questions of ``drkit init`` with their answers."""
        read_token = [("HCLOUD_READ_TOKEN (not shown", self.api.read_only_token)] if for_chart else []
        return [
            ("Name for these backups", ""),
            ("Store them in", f"{self.lab['box']['url']}k3s"),
            ("HCLOUD_TOKEN (not shown", self.api.token),
            *read_token,
            ("NOTIFY_URL (not shown", f"json://{self.inbox.address}/message"),
            ("PING_URL (not shown", f"http://{self.inbox.address}/ping"),
            ("Archive the WAL of postgres/main-db", "n"),
            ("has the host key", "y"),
            ("restricted keys", "y"),
            ("STORAGE_BOX_TOKEN (not shown", add_storage_box_project(self.api, BACKUP_ACCOUNT.user).token),
            ("Rehearse monthly", "y"),
            self.password_manager.store_and_paste,
        ]

    def lose_servers(self) -> None:
        for deletion in [server.delete() for server in self.servers()]:
            deletion.wait_until_finished()

    def hetzner(self) -> hcloud.Client:
        return hcloud.Client(self.api.token, self.api.endpoint, poll_interval=1)

    def servers(self) -> list[hcloud.servers.BoundServer]:
        return self.hetzner().servers.get_all()

    def kubectl(self, *words: str, stdin: str = "") -> str:
        running_names = [str(server.name) for server in self.servers() if server.status == "running"]
        name = next(name for name in running_names if name.startswith("server-"))
        argv = ["docker", "exec", "-i", docker_name(self.lab["name"], name), "k3s", "kubectl", *words]
        return subprocess.check_output(argv, input=stdin, text=True)

    def deploy_application(self, name: str, claim: str, nodes: Mapping[str, str], namespace: str = "wiki") -> None:
        """Create a Deployment with a volume, on the nodes with these labels."""
        image = self.kubectl("-n", "docfast", "get", "deployment/docfast", "-o", "jsonpath={..image}").split()[0]
        objects = Template(_APPLICATION).substitute(name=name, claim=claim, image=image, nodes=json.dumps(nodes))
        self.kubectl("-n", namespace, "create", "-f", "-", stdin=objects)

    def in_wiki(self, script: str) -> str:
        self.kubectl("-n", "wiki", "rollout", "status", "deployment/wiki", f"--timeout={_SECONDS}s")
        return self.kubectl("-n", "wiki", "exec", "deployment/wiki", "--", "sh", "-ec", script)

    def write(self, text: str, name: str = "") -> None:
        """Store a text as a file of the wiki, and as a row through the site."""
        name = name or uuid.uuid4().hex
        self.in_wiki(f"mkdir -p uploads; echo {text} >uploads/{name}")
        until(lambda: self._request(name, text) and self._request(name) == text, _SECONDS, 1)
        self.stored[name] = text

    def database_status(self, name: str) -> str:
        cluster = "clusters.postgresql.cnpg.io/main-db"
        return self.kubectl("-n", "postgres", "get", cluster, "-o", f"jsonpath={{.status.{name}}}")

    def assert_nothing_is_lost(self) -> None:
        files = dict(line.split(":") for line in self.in_wiki("cd uploads; grep -H . *").splitlines())
        assert files == self.stored
        until(lambda: {name: self._request(name) for name in self.stored} == self.stored, _SECONDS, 1)

    def _request(self, name: str, text: str | None = None) -> str:
        return request_document(
            self.lab["load_balancer"]["address"], f"docfast.{self.topology.zone}", name, text
        ).strip()


@contextmanager
def open_world(
    user: LabUser, engine: DockerClient, admin_image: Callable[[], str], *, agents: int, servers: int = 1
) -> Iterator[World]:
    """Start a lab with the sample workload and a wiki, while the image of the owner's machines is built."""
    name = f"{user.prefix}-life"
    nodes = (f"--servers={servers}", f"--agents={agents}")
    status, image = concurrently(lambda: user.run("up", *nodes, "--workload", "--json", name=name).out, admin_image)

    lab = json.loads(status)
    topology = running.require_lab(engine, name)
    backend = ContainerBackend(engine, topology, PlainReporter(), workload_images(engine, lab))
    gateway = str(topology.subnet[1])

    try:
        with serve_api(backend, uuid.uuid4().hex, gateway) as api, sink(gateway) as inbox:
            import_lab(api.project, engine, topology, {})
            world = World(engine, lab, topology, api, inbox, image)
            world.kubectl("create", "namespace", "wiki")
            world.deploy_application("wiki", "pages", {})
            world.write("a picture", "a.png")
            yield world
    finally:
        user.run("down", name=name)
