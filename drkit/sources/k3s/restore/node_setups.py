"""The configuration of each new node, derived from the backed-up files of the node that it replaces."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from ipaddress import ip_address
from typing import Any

from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.nodes import CONTROL_PLANE_LABEL
from drkit.config import secrets
from drkit.sources.k3s import referenced_files
from drkit.sources.k3s.details import ETCD_HOST, DatastoreDetails, EtcdHostDetails, ServerFilesDetails
from drkit.sources.k3s.etcd_hosts.settings import RestoredEtcd, ensure_authority
from drkit.sources.k3s.file_archive import NodeFile, read_node_files
from drkit.sources.k3s.network import tailscale
from drkit.sources.k3s.network.wireguard import CONFIG_PATH, MeshInterface, mesh_files, rewrite_mesh, tunnel_addresses
from drkit.sources.k3s.restore import install_k3s
from drkit.sources.k3s.restore.node_replacement import OldNode, RebuildSettings, find_cluster_token, find_old_node
from drkit.sources.k3s.restore.rewrite_config import NodeSetup, rewrite_node_config
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.request import RestoreMode
from drkit.steps.results import StepResult
from drkit.target.admin_api import ConfiguredApi
from drkit.target.machines import NewNode, TargetMachines, ip_family
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import SourceEntry

DATASTORE = "datastore"
_PARALLEL_READS = 4


class MachineStep(Step):
    """A step that works on one machine."""

    category = StepCategory.CLUSTER

    machine: PlannedMachine

    @property
    def subject(self) -> str:
        return self.machine.name

    def node(self, call: StepCall) -> Node:
        return call.context.shared(TargetMachines).node(self.machine.name)

    def setup(self, call: StepCall) -> NodeSetup:
        return call.context.shared(NodeSetups).for_node(self.machine.name)


class WriteNodeFiles(MachineStep):
    """Its source has the files of the old node or, as a template, those of another server."""

    action = "files"
    title = "rewritten configuration, registries, environment files and custom manifests"

    with_token: bool = False

    def describe(self) -> str:
        return f"copy token, {self.title}" if self.with_token else f"copy {self.title}"

    @classmethod
    def prefetch(cls, context: RestoreContext) -> None:
        context.shared(NodeSetups).old_nodes()

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        for warning in context.shared(NodeSetups).missing_files():
            if warning not in context.plan.warnings:
                context.reporter.warn(warning)

    def run(self, call: StepCall) -> ConfiguredApi | None:
        setup = self.setup(call)
        install_k3s.write_node_files(self.node(call), setup)
        for message in setup.notes:
            call.note(message)
        if vpn := call.context.shared(NodeSetups).lost_vpn(self.machine.name):
            call.warn(f"the old nodes talked through {vpn}, and the new ones do not: VXLAN between them is unencrypted")
        return ConfiguredApi(kubeconfig=setup.kubeconfig) if self.machine == call.context.plan.machines[0] else None


class JoinedTailnet(StepResult):
    """The addresses that Tailscale has given to each machine."""

    unmasked = ("addresses",)

    addresses: dict[str, tuple[str, ...]]


class NodeSetups:
    """Reads the old nodes' files and derives each new node's configuration from them. Thread-safe.

    The files contain secrets and are kept in memory only.
    """

    def __init__(self, context: RestoreContext) -> None:
        self._context = context
        self._machines = context.shared(TargetMachines)
        self._planned = self._machines.planned
        self._sources = context.sources
        self._fresh = context.plan.mode is RestoreMode.MANIFESTS
        self.endpoint = ""
        """The new endpoint of an external PostgreSQL; empty to keep the old one."""
        if (secret := context.target.datastore_endpoint) and not self._fresh:
            self.endpoint = secrets.fetch(secret, f"targets.{context.plan.target}.datastore_endpoint")
        self._lock = threading.RLock()
        self._old_nodes: dict[str, OldNode] = {}
        self._setups: dict[str, NodeSetup] = {}
        self._mesh: dict[str, list[MeshInterface]] | None = None
        self._rebuild: RebuildSettings | None = None

    def old_nodes(self) -> dict[str, OldNode]:
        """Return the old node that each machine replaces, by machine name.

        Raises:
            VerificationFailed: an archive does not match its checksum.
        """
        with self._lock:
            if not self._old_nodes:
                steps = self._context.plan.steps_of(WriteNodeFiles)
                topology = self._context.topology
                sources = {step.source for step in steps if step.source}
                with ThreadPoolExecutor(_PARALLEL_READS, "files") as pool:
                    archives = dict(zip(sources, pool.map(self._read_archive, sources), strict=True))
                # A machine without files must be in the tailnet to join. It gets an agent's key if there is one.
                donors = (step for step in reversed(steps) if step.source)
                if login := next(filter(None, (tailscale.find_login(archives[step.source]) for step in donors)), None):
                    archives[""] = tailscale.agent_files(login)
                self._old_nodes = {
                    step.machine.name: find_predecessor(step, topology, archives.get(step.source, {})) for step in steps
                }
            return self._old_nodes

    def token(self) -> str:
        """Return the token that decrypts the datastore's bootstrap data, or raise ``WrongKey``."""
        old_nodes = self.old_nodes()
        servers = [old_nodes[name] for name, planned in self._planned.items() if planned.role == "server"]
        return find_cluster_token(servers, DatastoreDetails.of(self._sources[DATASTORE]).bootstrap)

    def settings(self) -> k3s.K3sSettings:
        """Return the k3s settings of the node that the first server replaces."""
        return k3s.parse_settings(self.old_nodes()[self._machines.first].contents)

    def missing_files(self) -> list[str]:
        """Return a warning for each file that a node's settings refer to but that was not backed up."""
        warnings = []
        for name, old in self.old_nodes().items():
            unit = install_k3s.UNITS[self._planned[name].role]
            missing = referenced_files.find_referenced_files(old.contents, unit).missing
            warnings += [referenced_files.missing_file_warning(old.name, reference.path) for reference in missing]
        return warnings

    def for_node(self, name: str) -> NodeSetup:
        """Return a machine's configuration. The ``server`` and ``mark`` steps of all machines must be done.

        Raises:
            SourceFailed: the old node's files cannot be parsed.
        """
        with self._lock:
            if name not in self._setups:
                rebuild = self.rebuild_settings()
                self._setups[name] = rewrite_node_config(self.old_nodes()[name], self._new_node(name), rebuild)
            return self._setups[name]

    def addresses(self) -> dict[str, str]:
        """Return the new address for each one of the old nodes. The ``server`` steps of all machines must be done."""
        return RebuildSettings(self._pairs(), etcd=False, token="").addresses

    def join_addresses(self) -> dict[str, str]:
        """Return ``addresses``, in which the first server also stands in for servers that are not rebuilt."""
        first = self._machines.machine(self._machines.first)
        nodes = fields.items(self._context.topology, "nodes")
        servers = (node["name"] for node in nodes if CONTROL_PLANE_LABEL in node["labels"])
        pairs = tuple((find_old_node(self._context.topology, name, {}), first) for name in servers)
        return RebuildSettings(pairs, etcd=False, token="").addresses | self.addresses()

    def replaced_tokens(self) -> dict[str, str]:
        """Return the token of a cluster with a fresh identity, by each token of the old one."""
        if not self._fresh:
            return {}
        files = self.old_nodes()[self._machines.first].files
        directory = self.settings().server_directory
        paths = files.keys() & {f"{directory}/token", f"{directory}/agent-token"}
        old = {self.settings().token, *(files[path].content.decode(errors="replace").strip() for path in paths)}
        return dict.fromkeys(sorted(filter(k3s.token_password, old)), self.rebuild_settings().token)

    def cni_comes_from_manifests(self) -> bool:
        """Return whether the pod network is only installed with the manifests, after all nodes have joined."""
        return self._fresh and not self.for_node(self._machines.first).flannel

    def _pairs(self) -> tuple[tuple[OldNode, NewNode], ...]:
        new_nodes = {name: self._machines.machine(name) for name in self._planned}
        return pair_nodes(self._planned, self.old_nodes(), new_nodes)

    def tailscale_key(self) -> str:
        """Return the key that replaces the backed-up ones, if the target has one."""
        secret = self._context.target.tailscale.auth_key
        section = f"targets.{self._context.plan.target}"
        return secrets.fetch(secret, f"{section}.tailscale.auth_key") if secret else ""

    def mesh(self) -> dict[str, list[MeshInterface]]:
        """Return the WireGuard interfaces between the machines. Their ``server`` steps must be done."""
        with self._lock:
            if self._mesh is None:
                steps = self._context.plan.steps_of(WriteNodeFiles)
                # Two machines cannot share a key, so one that is set up from a template gets none.
                own = [step.machine.name for step in steps if step.source.partition("/")[2] == step.machine.old_node]
                files = {name: self.old_nodes()[name].files for name in own}
                for member in self._context.plan.etcd_members:
                    source = self._sources.get(f"{ETCD_HOST}/{member.old_node}")
                    if member.role == "etcd" and source and has_wireguard(source):
                        files[member.name] = self._read_archive(source.name)
                machines = {name: created.node for name, created in self._machines.created.items()}
                self._mesh = rewrite_mesh(files, machines)
            return self._mesh

    def lost_vpn(self, name: str) -> str:
        """Return the VPN in which the old node had its address, if the machine talks to the others without it."""
        old = self.old_nodes()[name]
        if len(self._planned) == 1 or self._in_vpn(name) != self._machines.machine(name):
            return ""
        if not tunnel_addresses(old.files).isdisjoint(old.internal):
            return "WireGuard"
        # The topology has no TUN devices. Providers use Tailscale's range too, but on other interfaces.
        addresses = () if old.interface else map(ip_address, filter(ip_family, old.internal))
        return "Tailscale" if any(address in tailscale.ADDRESSES for address in addresses) else ""

    def etcd(self) -> RestoredEtcd:
        """Return the external etcd of a plan that has members for one."""
        etcd = self.rebuild_settings().external_etcd
        assert etcd is not None  # noqa: S101 - see the docstring
        return etcd

    def rebuild_settings(self) -> RebuildSettings:
        """Return what all nodes share. The steps that ``for_node`` needs must be done."""
        with self._lock:
            if self._rebuild is None:
                created = self._machines.created
                self._rebuild = replace(
                    self._datastore_settings(),
                    tailscale_key=self.tailscale_key() if self._context.results_of(JoinedTailnet) else "",
                    without_vpn=self._context.policies.isolates_workloads,
                    mesh_files={created[name].node.name: mesh_files(links) for name, links in self.mesh().items()},
                )
            return self._rebuild

    def _datastore_settings(self) -> RebuildSettings:
        pairs = pair_nodes(self._planned, self.old_nodes(), {name: self._new_node(name) for name in self._planned})
        if self._fresh:
            token = install_k3s.ensure_new_token(self._machines.node(self._machines.first))
            return RebuildSettings(pairs, etcd=self._uses_embedded_etcd(), token=token, fresh=True)
        if members := self._context.plan.etcd_members:
            etcd = RestoredEtcd(self._etcd_addresses(), ensure_authority(self._machines.node(members[0].name)))
            return RebuildSettings(pairs, etcd=False, token=self.token(), external_etcd=etcd)
        kind = DatastoreDetails.of(self._sources[DATASTORE]).datastore
        return RebuildSettings(pairs, etcd=kind == "embedded-etcd", token=self.token(), endpoint=self.endpoint)

    def _new_node(self, name: str) -> NewNode:
        """Return a machine as a node. If the old node had its address in a VPN, so has this one."""
        node = self._in_vpn(name)
        first = self._machines.first
        return node if name == first else replace(node, join=self._in_vpn(first).internal[0])

    def _in_vpn(self, name: str) -> NewNode:
        node = self._machines.machine(name)
        for joined in self._context.results_of(JoinedTailnet):
            if name in joined.addresses:
                return replace(node, internal=joined.addresses[name], interface=tailscale.INTERFACE)
        link = self._find_link(name, self.old_nodes()[name].internal)
        if link and all(self.mesh().get(other) for other in self._planned):
            return replace(node, internal=link.addresses, interface=link.name)
        return node

    def _etcd_addresses(self) -> dict[str, str]:
        """Keep the addresses inside WireGuard, if all members had one, and all servers are still part of the mesh."""
        plan = self._context.plan
        inside = {}
        for member in plan.etcd_members:
            source = self._sources.get(f"{ETCD_HOST}/{member.old_node}")
            urls = EtcdHostDetails.of(source).client_urls.split(",") if source else []
            hosts = [url.partition("//")[2].rpartition(":")[0].strip("[]") for url in urls]
            if link := self._find_link(member.name, hosts):
                inside[member.name] = next(address for address in link.addresses if address in hosts)
        servers = (machine.name for machine in plan.machines if machine.role == "server")
        if len(inside) == len(plan.etcd_members) and all(map(self.mesh().get, servers)):
            return inside
        return {member.name: self._machines.created[member.name].node.internal[0] for member in plan.etcd_members}

    def _find_link(self, machine: str, addresses: Sequence[str]) -> MeshInterface | None:
        return next((link for link in self.mesh().get(machine, ()) if set(link.addresses) & set(addresses)), None)

    def _uses_embedded_etcd(self) -> bool:
        servers = sum(planned.role == "server" for planned in self._planned.values())
        original = self.settings()
        return servers > 1 or original.cluster_init or bool(original.server)

    def _read_archive(self, name: str) -> dict[str, NodeFile]:
        source = self._sources[name]
        with open_checked(self._context.vaults[source.vault], source) as reader:
            return read_node_files(reader)


def has_wireguard(source: SourceEntry) -> bool:
    """Return whether the backup of a host has a configuration of WireGuard."""
    return any(CONFIG_PATH.fullmatch(f"/{path}") for path in ServerFilesDetails.of(source).files)


def find_predecessor(step: WriteNodeFiles, topology: Mapping[str, Any], files: Mapping[str, NodeFile]) -> OldNode:
    """Return the old node that a machine replaces or, for an additional machine, its template."""
    if step.machine.old_node:
        return find_old_node(topology, step.machine.old_node, files)
    template = find_old_node(topology, step.source.partition("/")[2], files)
    return OldNode(step.machine.name, internal=template.internal, external=template.external, files=files)


def pair_nodes(
    planned: Mapping[str, PlannedMachine], old_nodes: Mapping[str, OldNode], new_nodes: Mapping[str, NewNode]
) -> tuple[tuple[OldNode, NewNode], ...]:
    """Pair each old node with its replacement."""
    # Additional machines come first, so that their template's addresses end up mapped to its real replacement.
    order = sorted(planned, key=lambda name: bool(planned[name].old_node))
    return tuple((old_nodes[name], new_nodes[name]) for name in order)
