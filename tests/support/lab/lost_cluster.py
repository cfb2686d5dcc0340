"""Helpers that back up a lab cluster, destroy it and restore it on spare machines."""

from __future__ import annotations

import http.client
import json
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab import containers, running
from drkit_lab.generated_files import LabFiles
from drkit_lab.topology import LabTopology
from drkit_lab.workload import artifacts
from drkit_lab.workload.deploy import prepare_images
from tests.support.lab.lab_commands import kubectl, run_ssh
from tests.support.site import PASSPHRASE, CommandResult, Site, finish
from tests.support.waiting import until

Lab = dict[str, Any]
NAMESPACE = "postgres"
CLUSTER = "main-db"
DATABASE = f"{NAMESPACE}/{CLUSTER}"
CUSTOM_ROLE = (
    "alter role docfast createdb; alter role docfast set statement_timeout = '77s'; grant pg_monitor to docfast"
)
BULK = "create table bulk as select g, repeat(md5(g::text), 12) as t from generate_series(1, 400000) g"
"""Enough rows to keep a load running for several seconds, so that a test can interfere."""
RESTORE_SECONDS = 900.0
DECLARED_PERIOD = 7
PATCHES = f"""
patches:
- apiVersion: apps/v1
  kind: Deployment
  metadata: {{namespace: kube-system, name: coredns}}
  spec:
    template: {{spec: {{containers: [{{name: coredns, readinessProbe: {{periodSeconds: {DECLARED_PERIOD}}}}}]}}}}
"""
"""A patch declared only at restore time. Neither the backup nor k3s's own CoreDNS has this value."""
SPARES = ("spare-1", "spare-2")


@dataclass(frozen=True)
class LostCluster:
    """A destroyed cluster of one server and one agent, and the site that holds its backup.

    Attributes:
        documents: the application's documents at backup time, by key.
    """

    lab: Lab
    site: Site
    engine: DockerClient
    topology: LabTopology
    documents: dict[str, str]

    @contextmanager
    def spares(self) -> Iterator[None]:
        """Create two machines and configure them as the target ``spare``."""
        with spare_machines(self.engine, self.topology, self.lab, self.site.path / "spare_hosts") as addresses:
            self.site.config.write_text(render_config(self.lab, addresses) + PATCHES)
            yield

    def is_patched(self) -> bool:
        """Return whether CoreDNS has the declared patch."""
        path = "jsonpath={.spec.template.spec.containers[0].readinessProbe.periodSeconds}"
        return self.kubectl("get", "deployment", "coredns", "-n", "kube-system", "-o", path).out == str(DECLARED_PERIOD)

    def power_cycle(self, name: str) -> None:
        container = running.find_member(self.engine, self.topology, name)
        assert container is not None
        running.cut_power(container)
        running.power_on(container)

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start ``drkit restore`` to the spare machines."""
        return self.site.start("restore", "--to", "spare", *arguments)

    def restore(self, *arguments: str) -> dict[str, Any]:
        """Run a restore that must succeed and return its report."""
        result = wait_for_command(self.start("--json", *arguments))
        assert result.status == 0, f"{arguments}: {result.status}\n{result.out}\n{result.err}"
        report: dict[str, Any] = result.json()
        return report

    def has_started(self, step: str) -> bool:
        """Return whether the unfinished restore has started ``step``."""
        journals = sorted((self.site.path / "state/drkit/restores/spare").glob("*.jsonl"))
        lines = journals[-1].read_text(errors="replace").splitlines() if journals else []
        finished = any('"status":"finished"' in line for line in lines)
        return not finished and any(f'"step":"{step}","status":"started"' in line for line in lines)

    def address(self, number: int = 0) -> str:
        """Return the address of a spare machine."""
        return (self.site.path / "spare_hosts").read_text().splitlines()[number].split()[0]

    def kubectl(self, *words: str) -> CommandResult:
        """Run kubectl on the first new server."""
        return self._run_on_server("k3s", "kubectl", *words)

    def _run_on_server(self, *words: str) -> CommandResult:
        hosts = str(self.site.path / "spare_hosts")
        return run_ssh(self.lab["ssh"]["key"], hosts, f"root@{self.address()}", *words)

    def items(self, kind: str, *words: str) -> list[dict[str, Any]]:
        """Return all objects of a kind in the new cluster."""
        result = self.kubectl("get", kind, "-A", "-o", "json", "--request-timeout=5s", *words)
        return list(result.json()["items"]) if result.status == 0 else []

    def fetch_document(self, key: str) -> str:
        return request_document(self.address(1), f"docfast.{self.lab['dns']['zone']}", key)

    def serves_all_documents(self) -> bool:
        return all(self.fetch_document(key) == f"{text}\n" for key, text in self.documents.items())


@contextmanager
def spare_machines(
    engine: DockerClient,
    topology: LabTopology,
    lab: Lab,
    known_hosts: Path,
    names: tuple[str, ...] = SPARES,
    *,
    workload: bool = True,
    images: Path | None = None,
) -> Iterator[list[str]]:
    """Create machines, write their host keys to ``known_hosts`` and yield their addresses.

    With ``workload``, the sample workload's images are copied to each machine.
    The archive ``images`` replaces them.
    """
    if workload and images is None:
        images = workload_images(engine, lab)
    hosts = [_create_spare(engine, topology, lab, name, images) for name in names]
    try:
        addresses = [running.container_address(host, topology) for host in hosts]
        keys = [running.wait_for_ssh(host, address) for host, address in zip(hosts, addresses, strict=True)]
        known_hosts.write_text("".join(f"{address} {key}\n" for address, key in zip(addresses, keys, strict=True)))
        yield addresses
    finally:
        for host in hosts:
            host.remove(force=True, v=True)


def _create_spare(engine: DockerClient, topology: LabTopology, lab: Lab, name: str, images: Path | None) -> Any:
    key = Path(lab["ssh"]["key"]).with_suffix(".pub").read_text()
    spec = running.ExtraNode(name, uuid.uuid4().hex[:8], (key,), images=images)
    container = running.create_node(engine, topology, spec, PlainReporter())
    running.power_on(container)
    container.reload()
    return container


def workload_images(engine: DockerClient, lab: Lab) -> Path:
    """Return an archive of the images that the lab's workload runs, be they releases or stand-ins."""
    files = LabFiles(Path(lab["config"]).parent)
    return artifacts.save_archive(sorted(prepare_images(engine, files, PlainReporter())))


def wait_for_command(child: subprocess.Popen[str]) -> CommandResult:
    return finish(child, RESTORE_SECONDS)


def request_document(address: str, host: str, key: str, text: str | None = None) -> str:
    """Read a document, or write it if ``text`` is given. Return the response body or the error."""
    connection = http.client.HTTPConnection(address, 80, timeout=8)
    try:
        if text is not None:
            connection.request("POST", "/documents", text, {"Host": host, "Key": key})
        else:
            connection.request("GET", f"/documents/{key}", headers={"Host": host})
        return connection.getresponse().read().decode()
    except (OSError, http.client.HTTPException) as error:
        return str(error)
    finally:
        connection.close()


def render_config(lab: Lab, spares: list[str]) -> str:
    """Return a ``drkit.yaml`` with the lab as the cluster and the spare machines as a target."""
    address = next(node["address"] for node in lab["nodes"] if node["name"] == "server-1")
    vault = "passphrase: {file: passphrase}"
    ssh = f"user: root, key: {lab['ssh']['key']}"

    lines = [
        "cluster:",
        "  name: lab",
        f"  kubeconfig: {json.dumps(lab['kubeconfig'])}",
        f"  servers: [{{name: server-1, address: {address}}}]",
        f"  ssh: {{{ssh}, known_hosts: {lab['ssh']['known_hosts']}}}",
        "vaults:",
        f"  databases: {{url: vault, {vault}}}",
        f"  cluster: {{url: other, {vault}}}",
    ]

    if spares:
        server, *agents = (f"{{name: {name}, address: {at}}}" for name, at in zip(SPARES, spares, strict=False))
        lines.append(
            f"targets: {{spare: {{provider: ssh, servers: [{server}], agents: [{', '.join(agents)}], "
            f"ssh: {{{ssh}, known_hosts: spare_hosts}}}}}}"
        )

    return "\n".join([*lines, ""])


def back_up_and_destroy(lab: Lab, site: Site, engine: DockerClient) -> LostCluster:
    """Add data to the sample workload, back up the cluster and destroy its nodes."""
    (site.path / "passphrase").write_text(PASSPHRASE + "\n")
    site.config.write_text(render_config(lab, []))

    host = f"docfast.{lab['dns']['zone']}"
    address = lab["load_balancer"]["address"]
    documents = {uuid.uuid4().hex: f"document {number}" for number in range(20)}
    for key, text in documents.items():
        until(lambda key=key, text=text: request_document(address, host, key, text).strip() == key, 60, 0.5)  # type: ignore[misc]

    psql = ("psql", "-U", "postgres", "-d", "docfast", "-c", BULK, "-c", CUSTOM_ROLE)
    result = kubectl(lab, "exec", "-n", NAMESPACE, f"{CLUSTER}-1", "-c", "postgres", "--", *psql)
    assert result.status == 0, result

    image = kubectl(lab, "get", "deployment/docfast", "-n", "docfast", "-o", "jsonpath={..image}").out.split()[0]
    cron_options = ("--image", image, "--schedule", "* * * * *", "--", "true")
    result = kubectl(lab, "create", "cronjob", "often", "-n", "docfast", *cron_options)
    assert result.status == 0, result

    backup = wait_for_command(site.start("backup", "--json"))
    assert backup.status == 0, f"{backup.out}\n{backup.err}"

    topology = running.require_lab(engine, lab["name"])
    for node in topology.nodes:
        container = containers.find_container(engine, node.name)
        assert container is not None
        container.remove(force=True, v=True)

    return LostCluster(lab, site, engine, topology, documents)
