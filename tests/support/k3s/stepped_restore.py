"""Back up a test cluster with drkit's sources, and restore it step by step."""

from __future__ import annotations

import json
import pickle
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, cast

from drkit.cluster.kube.api import KubeClient
from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.base import Node as Host
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common.values import to_document
from drkit.config.sections import K3sInstallation, SshConfig
from drkit.restore.rebuild import cluster_api, install_k3s
from drkit.restore.rebuild.datastore import (
    DatastoreArchive,
    restore_etcd,
    restore_sqlite,
    start_all_components,
    start_api_only,
)
from drkit.restore.rebuild.node_replacement import SKIP_FILE_CONTENT, RebuildSettings, find_cluster_token, find_old_node
from drkit.restore.rebuild.rewrite_config import NodeSetup, rewrite_node_config
from drkit.restore.rebuild.stale_objects import CleanupRequest
from drkit.sources.interfaces.source import Source
from drkit.sources.k3s.cluster_topology import TopologySource
from drkit.sources.k3s.datastore.source import DatastoreSource
from drkit.sources.k3s.file_archive import read_node_files
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.target.admin_api import read_admin_access
from drkit.target.gate.admission_policy import remove_gate, store_gate, wait_until_enforced
from drkit.target.gate.model import Gate, GateStage
from drkit.target.gate.passes import PodVerdicts
from drkit.target.machines import NewNode
from drkit.target.ready_nodes import wait_for_nodes
from drkit.vault.points.descriptor import SourceEntry
from tests.support.k3s.nodes import Node
from tests.support.streams import read
from tests.support.vault.memory_vault import MemoryVault, store_source

INSTALLER = Path(__file__).with_name("install.sh")
_READY_SECONDS = 240.0
_HOST_KEY = "/var/lib/lab/ssh_host_ed25519_key"


@dataclass(frozen=True)
class Login:
    """A directory with the SSH key and known_hosts file for the test machines."""

    directory: Path

    @property
    def ssh(self) -> SshConfig:
        return SshConfig(user="root", key=self.directory / "key", known_hosts=self.directory / "known_hosts")

    def prepare(self, node: Node) -> None:
        """Authorize the key on a node, and pin the node's host key."""
        key = self.directory / "key"
        if not key.exists():
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)], check=True)
        node.write("/root/.ssh/authorized_keys", key.with_suffix(".pub").read_text())
        node.sh(f"mkdir -p /var/lib/lab; test -e {_HOST_KEY} || ssh-keygen -q -t ed25519 -N '' -f {_HOST_KEY}")
        node.ok("systemctl", "restart", "ssh")
        with (self.directory / "known_hosts").open("a") as file:
            file.write(f"{node.address} {node.sh(f'cat {_HOST_KEY}.pub')}\n")

    @contextmanager
    def host(self, name: str, address: str) -> Iterator[SshNode]:
        """Connect to a machine over SSH."""
        node = SshNode(name, address, self.ssh)
        try:
            yield node
        finally:
            node.close()


def back_up(directory: Path, login: Login, servers: Sequence[Node], agents: Sequence[Node]) -> MemoryVault:
    """Return a vault with every source that a restore needs. Other processes read its copy in ``directory``."""
    vault = MemoryVault("cluster")
    entries: dict[str, Any] = {}
    hosts = [SshNode(node.name, node.address, login.ssh) for node in (*servers, *agents)]

    try:
        access = read_admin_access(hosts[0], "/etc/rancher/k3s/k3s.yaml", f"https://{servers[0].address}:6443")
        sources: list[Source] = [
            *(ServerFilesSource(cast("Host", host)) for host in hosts),
            TopologySource(cast("KubeClient", connect(access)), hosts, None),
            DatastoreSource(hosts[: len(servers)], "suite", ()),
        ]
        for source in sources:
            entries[source.name] = to_document(store_source(vault, source, archive=source.name.replace("/", "-")))
    finally:
        for host in hosts:
            host.close()

    (directory / "descriptor.json").write_text(json.dumps(entries))
    (directory / "vault.pickle").write_bytes(pickle.dumps(vault))
    return vault


@dataclass(frozen=True)
class SteppedRestore:
    """A restore of a backup onto new machines.

    Attributes:
        restore: the restore ID.
        backup: the directory that ``back_up`` wrote.
        login: the directory of ``Login``.
        machines: name, role, address and join address of each new machine, by old node name.
        binary: the k3s binary to upload to machines without one.
        fresh_token: the token of the new cluster in mode manifests; empty in mode etcd.
    """

    restore: str
    backup: str
    login: str
    machines: dict[str, dict[str, str]]
    binary: str = ""
    fresh_token: str = ""

    @cached_property
    def _vault(self) -> MemoryVault:
        vault: MemoryVault = pickle.loads(Path(self.backup, "vault.pickle").read_bytes())  # noqa: S301 - from back_up
        return vault

    @cached_property
    def _entries(self) -> dict[str, SourceEntry]:
        document = json.loads(Path(self.backup, "descriptor.json").read_text())
        return {name: SourceEntry(**entry) for name, entry in document.items()}

    @cached_property
    def archive(self) -> DatastoreArchive:
        """The datastore archive."""
        return DatastoreArchive(self._vault, self._entries["datastore"])

    @cached_property
    def replacements(self) -> dict[str, NewNode]:
        """The new machines by old node name."""
        return {
            old: NewNode(spec["name"], spec["role"], (spec["address"],), join=spec["join"])  # type: ignore[arg-type]
            for old, spec in self.machines.items()
        }

    @cached_property
    def rebuild(self) -> RebuildSettings:
        """The values that all machines share."""
        topology = json.loads(read(self._vault, self._entries["topology"].archive))
        old_nodes = {}
        for name in self.machines:
            with self._vault.open(self._entries[f"server-files/{name}"].archive) as reader:
                old_nodes[name] = find_old_node(topology, name, read_node_files(reader))

        servers = [old_nodes[name] for name, replacement in self.replacements.items() if replacement.role == "server"]
        details = self.archive.source.details
        token = self.fresh_token or find_cluster_token(servers, details["bootstrap"])

        pairs = tuple((old_nodes[name], replacement) for name, replacement in self.replacements.items())
        return RebuildSettings(
            pairs,
            etcd=details["datastore"] == "embedded-etcd",
            token=token,
            endpoint="",
            fresh=bool(self.fresh_token),
        )

    @cached_property
    def files(self) -> dict[str, NodeSetup]:
        """The rewritten files by machine name."""
        return {
            replacement.name: rewrite_node_config(old, replacement, self.rebuild)
            for old, replacement in self.rebuild.pairs
        }

    @property
    def installation(self) -> K3sInstallation:
        return K3sInstallation(installer=INSTALLER, binary=Path(self.binary) if self.binary else None)

    @property
    def first(self) -> NewNode:
        """The first server."""
        return next(replacement for replacement in self.replacements.values() if not replacement.join)

    @property
    def others(self) -> list[NewNode]:
        """The joining machines, servers first."""
        joining = [replacement for replacement in self.replacements.values() if replacement.join]
        return sorted(joining, key=lambda replacement: replacement.role != "server")

    @property
    def steps(self) -> list[str]:
        """The step names in execution order."""
        names = [replacement.name for replacement in self.replacements.values()]
        per_machine = [f"{step} {name}" for step in ("mark", "k3s", "files") for name in names]
        last = [f"join {replacement.name}" for replacement in self.others]
        datastore = [] if self.fresh_token else ["datastore", "first-start", "remove-stale-objects", "hold-pods"]
        return [*per_machine, *datastore, "start", *last, "ready", "release-pods"]

    def run(self, step: str) -> None:
        verb, _, name = step.partition(" ")
        replacement = next(
            (replacement for replacement in self.replacements.values() if replacement.name == name), self.first
        )
        with Login(Path(self.login)).host(replacement.name, replacement.internal[0]) as host:
            _STEPS[verb](self, replacement, host)

    def access(self, host: Host) -> Any:
        """Connect to the API of the restored cluster."""
        server_files = self.files[self.first.name]
        return connect(read_admin_access(host, server_files.kubeconfig, f"https://{self.first.internal[0]}:6443"))

    def load(self, host: Host) -> None:
        """Restore the datastore."""
        settings = self.files[self.first.name].settings
        match self.archive.source.details["datastore"]:
            case "sqlite":
                restore_sqlite(host, settings, self.archive, self.restore)
            case _:
                restore_etcd(host, settings, self.archive, self.restore, token=self.rebuild.token)
        install_k3s.write_user_credentials(host, self.files[self.first.name])

    def ready(self, host: Host) -> None:
        """Wait for all nodes, and set the labels that can only be set through the API."""
        api = self.access(host)
        wait_for_nodes(api, [replacement.name for replacement in self.replacements.values()], _READY_SECONDS)
        for name, node_files in self.files.items():
            cluster_api.set_labels(api, name, node_files.labels)

    def close_gate(self, host: Host) -> None:
        api = self.access(host)
        gate = PodVerdicts(Gate(stage=GateStage.REBUILDING), ClusterPods(api)).updated_gate()

        store_gate(api, gate)
        wait_until_enforced(api, gate)

    def release(self, host: Host) -> None:
        """Open the gate, and enable the manifests."""
        remove_gate(self.access(host))
        install_k3s.remove_skip_files(host, self.files[self.first.name].settings, SKIP_FILE_CONTENT)

    @property
    def cleanup_request(self) -> CleanupRequest:
        assert self.archive.source.ended
        return CleanupRequest(self.restore, self.archive.source.ended)

    @property
    def version(self) -> str:
        """The k3s version of the old cluster."""
        return str(self.archive.source.details["k3s"])


_STEPS: dict[str, Callable[[SteppedRestore, NewNode, Host], object]] = {
    "mark": lambda work, _, host: install_k3s.write_marker(host, work.restore),
    "k3s": lambda work, replacement, host: install_k3s.ensure_k3s(
        host, replacement.role, work.version, work.installation
    ),
    "files": lambda work, replacement, host: install_k3s.write_node_files(host, work.files[replacement.name]),
    "datastore": lambda work, _, host: work.load(host),
    "first-start": lambda work, replacement, host: start_api_only(host, work.files[replacement.name].settings),
    "remove-stale-objects": lambda work, _, host: cluster_api.remove_stale_objects(
        work.access(host), work.cleanup_request
    ),
    "hold-pods": lambda work, _, host: work.close_gate(host),
    "start": lambda work, replacement, host: start_all_components(host, work.files[replacement.name].settings),
    "join": lambda _, replacement, host: install_k3s.enable_k3s(host, replacement.role),
    "ready": lambda work, _, host: work.ready(host),
    "release-pods": lambda work, _, host: work.release(host),
}
