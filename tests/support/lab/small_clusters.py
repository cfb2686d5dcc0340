"""Small clusters to back up and destroy, and assertions on their restores."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from docker import DockerClient

from drkit_lab import containers, running
from drkit_lab.topology import LabTopology
from tests.support.lab.lab_commands import LabUser, kubectl, run_ssh
from tests.support.lab.lost_cluster import spare_machines, wait_for_command
from tests.support.site import PASSPHRASE, CommandResult, Site

TARGET = "again"
KNOWN_HOSTS = "spare_hosts"


@dataclass(frozen=True)
class SmallCluster:
    """A cluster with the namespace ``shop``, and its user's site."""

    lab: dict[str, Any]
    site: Site
    engine: DockerClient
    topology: LabTopology

    def configure(self, target: Mapping[str, Any], *, hosts: str = "") -> None:
        """Write a ``drkit.yaml`` with the cluster and an entry of ``targets``, whose host keys are in ``hosts``."""
        key = self.lab["ssh"]["key"]
        new_ssh = {"user": "root", "key": key} | ({"known_hosts": hosts} if hosts else {})
        old_ssh = {"user": "root", "key": key, "known_hosts": self.lab["ssh"]["known_hosts"]}
        lines = [
            f"cluster: {{name: {self.lab['name']}, kubeconfig: {self.lab['kubeconfig']}, ssh: {json.dumps(old_ssh)}}}",
            "vaults: {cluster: {url: vault, passphrase: {file: passphrase}}}",
            f"targets: {{{TARGET}: {json.dumps({**target, 'ssh': new_ssh})}}}",
        ]
        self.site.config.write_text("\n".join([*lines, ""]))

    def populate(self) -> None:
        result = kubectl(self.lab, "create", "namespace", "shop")
        assert result.status == 0, result.err

    def backup(self) -> None:
        result = wait_for_command(self.site.start("backup", "--json"))
        assert result.status == 0, f"{result.out}\n{result.err}"

    def destroy_nodes(self) -> None:
        """Destroy every node with its disks."""
        for node in self.topology.nodes:
            container = containers.find_container(self.engine, node.name)
            assert container is not None
            container.remove(force=True, v=True)

    def restore(self, *arguments: str) -> dict[str, Any]:
        """Run a restore, assert equal fingerprints and completed steps, and return its report."""
        result = wait_for_command(self.site.start("restore", "--to", TARGET, "--no-protect", "--json", *arguments))
        assert result.status == 0, f"{result.status}\n{result.out}\n{result.err}"
        report: dict[str, Any] = result.json()
        assert report["verified"] is True
        assert {step["status"] for step in report["steps"]} == {"done"}
        return report


@dataclass(frozen=True)
class RestoredCluster:
    """A restored cluster, reached through the server at ``address``."""

    original: SmallCluster
    address: str
    known_hosts: str

    def shell(self, *words: str) -> CommandResult:
        """Run a command on the server."""
        return run_ssh(self.original.lab["ssh"]["key"], self.known_hosts, f"root@{self.address}", *words)

    def items(self, kind: str, *words: str) -> list[dict[str, Any]]:
        result = self.shell("k3s", "kubectl", "get", kind, "-o", "json", "--request-timeout=5s", *words)
        return list(result.json()["items"]) if result.status == 0 else []


@contextmanager
def small_cluster(user: LabUser, engine: DockerClient, site: Site, *options: str) -> Iterator[SmallCluster]:
    """Start a temporary lab with the given ``drkit lab up`` options."""
    name = f"{user.prefix}-tunnel"
    user.run("down", name=name)

    try:
        lab = user.run("up", *options, "--json", name=name).json()
        (site.path / "passphrase").write_text(PASSPHRASE + "\n")
        yield SmallCluster(lab, site, engine, running.require_lab(engine, name))
    finally:
        user.run("down", name=name)


@contextmanager
def on_spares(
    cluster: SmallCluster, servers: tuple[str, ...], agents: tuple[str, ...] = ()
) -> Iterator[RestoredCluster]:
    """Create spare machines as the restore target."""
    hosts = cluster.site.path / KNOWN_HOSTS
    names = (*servers, *agents)

    with spare_machines(cluster.engine, cluster.topology, cluster.lab, hosts, names, workload=False) as addresses:
        entries = [{"name": name, "address": address} for name, address in zip(names, addresses, strict=True)]
        target = {"provider": "ssh", "servers": entries[: len(servers)], "agents": entries[len(servers) :]}
        cluster.configure(target, hosts=KNOWN_HOSTS)
        yield RestoredCluster(cluster, addresses[0], str(hosts))
