"""Helpers that back up a lab cluster, destroy it and restore it on spare machines."""

from __future__ import annotations

import http.client
import json
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab import running
from drkit_lab.generated_files import LabFiles
from drkit_lab.topology import LabTopology
from drkit_lab.workload import artifacts
from drkit_lab.workload.deploy import prepare_images
from tests.support.site import CommandResult, finish

Lab = dict[str, Any]
NAMESPACE = "postgres"
CLUSTER = "main-db"
DATABASE = f"{NAMESPACE}/{CLUSTER}"
RESTORE_SECONDS = 900.0
SPARES = ("spare-1", "spare-2")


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
