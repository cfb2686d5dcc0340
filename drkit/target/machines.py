"""SSH access to the machines of a restore.

The plan identifies a machine by its configured name. The result of its ``server`` step holds its addresses, its host
keys, and its name at the provider, which is also its node name in the new cluster.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from tempfile import gettempdir

from drkit.cluster.host_keys import write_known_hosts
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common import process
from drkit.common.errors import ConfigurationError
from drkit.common.state import workspace
from drkit.config.sections import Server, SshConfig
from drkit.providers.base import SSH_PORT, ProvisionedServer
from drkit.providers.naming import original_name
from drkit.steps.base import RestoreContext
from drkit.steps.plan_contents import PlannedMachine, Role
from drkit.steps.restore_journal import RestoreHistory, read_history
from drkit.steps.restore_summaries import journal_paths, read_summaries
from drkit.steps.results import StepResult

NETWORK_STEP_ID = "network"
"""The step that creates what the servers share."""
_KEYGEN_SECONDS = 30.0
_ROOT = "root"
"""The account for which providers authorize SSH keys."""


@dataclass(frozen=True)
class NewNode:
    """A provisioned machine that becomes a node of the new cluster.

    Attributes:
        internal: the addresses that other nodes use, one per IP family.
        external: the public addresses, one per IP family. Without a private network they equal ``internal``.
        interface: the interface that has the internal addresses, for ``flannel-iface``.
        join: the address of the server to join; empty for the first server.
        provider_id: the value of the Node's ``spec.providerID``.
    """

    name: str
    role: Role
    internal: tuple[str, ...]
    external: tuple[str, ...] = ()
    interface: str = ""
    join: str = ""
    provider_id: str = ""

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses, internal ones first."""
        return tuple(dict.fromkeys((*self.internal, *self.external)))


def ip_family(address: str) -> int:
    """Return 4 or 6, or 0 if the text is not an IP address."""
    try:
        return ip_address(address).version
    except ValueError:
        return 0


def kubernetes_architecture(machine: str) -> str:
    """Return the name that Kubernetes and images use for the output of ``uname -m``."""
    return {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "armv8l": "arm"}.get(machine, machine)


class CreatedServer(StepResult):
    """The result of a machine's ``server`` step."""

    unmasked = ("server", "node", "old_addresses")

    server: ProvisionedServer
    node: NewNode
    old_addresses: tuple[str, ...] = ()
    """Those of the node that the machine replaces."""

    @staticmethod
    def all_of(history: RestoreHistory) -> dict[PlannedMachine, CreatedServer]:
        """Return the machines that a restore has provisioned, the first server first."""
        results = {machine: history.results.get(server_step_id(machine.name)) for machine in history.plan.all_machines}
        return {machine: result for machine, result in results.items() if isinstance(result, CreatedServer)}


def server_step_id(machine: str) -> str:
    """Return the id of the step after which a machine accepts SSH."""
    return f"server {machine}"


class TargetMachines:
    """The machines of a restore. Thread-safe. Most methods need the machine's ``server`` step to be done."""

    def __init__(self, context: RestoreContext) -> None:
        self._context = context
        self._creates_servers = context.target.creates_servers
        self.planned = {machine.name: machine for machine in context.plan.machines}
        """The machines that become nodes."""
        self.ssh = target_ssh_settings(
            context.target.ssh, context.config.cluster.ssh, creates_servers=self._creates_servers
        )
        self._nodes: dict[str, Node] = {}
        self._lock = threading.Lock()
        self._cleanup = context.stack.enter_context(ExitStack())
        self._directory = self._cleanup.enter_context(workspace(Path(gettempdir())))

    @property
    def first(self) -> str:
        """The name of the first server, which the others join."""
        return next(iter(self.planned))

    @property
    def created(self) -> dict[str, CreatedServer]:
        """The machines that are provisioned so far, by name. Hosts for etcd are included."""
        names = (*self.planned, *(member.name for member in self._context.plan.etcd_members))
        results = {name: self._context.results.get(server_step_id(name)) for name in names}
        return {name: result for name, result in results.items() if isinstance(result, CreatedServer)}

    def rebuilt_earlier(self) -> dict[str, ProvisionedServer]:
        """Return the servers that the target's last rebuild created, by node name, the first server first.

        Only its journal has their addresses and host keys. Addresses in the configuration take precedence.
        """
        plan = self._context.plan
        configured = self._context.target.servers
        has_addresses = any(isinstance(server, Server) and server.address for server in configured)
        if has_addresses or not self._creates_servers or plan.policies.isolates_workloads:
            return {}
        restores = (item for item in read_summaries(journal_paths(plan.target)) if item.plan.cluster == plan.cluster)
        last = next((item for item in restores if item.plan.machines and not item.destroyed), None)
        if last is None or last.expires or not last.succeeded:
            return {}
        return {result.node.name: result.server for result in CreatedServer.all_of(read_history(last.path)).values()}

    def node(self, name: str) -> Node:
        """Return a lazy connection to a machine."""
        return self.connect(name, self.created[name].server)

    def machine(self, name: str) -> NewNode:
        """Return a machine's settings as a node."""
        join = "" if name == self.first else self.created[self.first].node.internal[0]
        return replace(self.created[name].node, join=join)

    def node_names(self) -> dict[str, str]:
        """Return each machine's name in the new cluster."""
        return {name: self.created[name].node.name for name in self.planned}

    def successors(self) -> dict[str, str]:
        """Return the name of the new node that replaces each old one."""
        return {old: node for name, node in self.node_names().items() if (old := self.planned[name].old_node)}

    def addresses(self) -> frozenset[str]:
        """Return all addresses of the machines provisioned so far."""
        servers = [result.server for result in self.created.values()]
        return frozenset(address for server in servers for address in (server.address, *server.public, *server.private))

    def connect(self, name: str, server: ProvisionedServer) -> Node:
        """Return a lazy connection that trusts ``server.host_keys`` or, without any, the user's known_hosts."""
        with self._lock:
            ssh = self._pin_host_keys(name, server)
            if name not in self._nodes:
                # A newly created server is never the local machine, whatever its address.
                node = (
                    SshNode(server.name, server.address, ssh)
                    if self._creates_servers
                    else connect_node(name, server.address, ssh)
                )
                if isinstance(node, SshNode):
                    self._cleanup.callback(node.close)
                self._nodes[name] = node
            return self._nodes[name]

    def _pin_host_keys(self, name: str, server: ProvisionedServer) -> SshConfig:
        """Write the server's host keys to a temporary known_hosts file and return SSH settings that use it."""
        if not server.host_keys:
            return self.ssh
        path = self._directory / f"{name}.known_hosts"
        others = [self.ssh.known_hosts] if self.ssh.jump else []
        write_known_hosts(path, {server.address: server.host_keys}, self.ssh.port or SSH_PORT, others=others)
        return self.ssh.model_copy(update={"known_hosts": path})


def target_ssh_settings(target: SshConfig, cluster: SshConfig, *, creates_servers: bool) -> SshConfig:
    """Return the target's SSH settings, falling back to those of the backed-up cluster.

    Servers that drkit creates inherit only the key, known_hosts and jump host, and their user defaults to root.
    """
    if any(value is not None for _, value in target):
        settings = target
    elif creates_servers:
        settings = SshConfig(key=cluster.key, known_hosts=cluster.known_hosts, jump=cluster.jump)
    else:
        settings = cluster
    return settings.model_copy(update={"user": _ROOT}) if creates_servers and settings.user is None else settings


def authorized_key(section: str, ssh: SshConfig) -> str:
    """Return the public key to authorize on new servers.

    Args:
        section: the target's configuration key, ``targets.NAME``, for messages.

    Raises:
        ConfigurationError: no key is configured, or the public key cannot be read.
    """
    if ssh.key is None:
        raise ConfigurationError(
            f"{section}.ssh.key: expected the key to log in to new servers with",
            f"add it: targets: {{{section.partition('.')[2]}: {{ssh: {{key: ~/.ssh/id_ed25519}}}}}}",
        )
    return read_public_key(ssh.key, f"{section}.ssh.key")


def read_public_key(key: Path, section: str) -> str:
    """Read the ``.pub`` file of a private key, or derive the public key if there is no passphrase.

    Raises:
        ConfigurationError: neither is possible.
    """
    public_file = key.with_name(f"{key.name}.pub")
    if public_file.is_file():
        return public_file.read_text(errors="replace").strip()
    argv = ["ssh-keygen", "-y", "-P", "", "-f", str(key)]
    result = process.run(argv, deadline=_KEYGEN_SECONDS, env=process.clean_environment())
    if result.status != 0:
        raise ConfigurationError(
            f"{section}: {key}: cannot read the public key: {process.tail(result.stderr)}",
            f"save the public key next to the private key as {public_file.name}",
        )
    return result.stdout.decode(errors="replace").strip()


def assign_old_nodes(names: Sequence[str], old: Sequence[str]) -> list[tuple[str, str]]:
    """Assign each new machine the old node that has or once had its name, else the next unassigned one, else none."""
    by_name = {original_name(node): node for node in old if node not in names} | {node: node for node in old}
    matched = {name: by_name[name] for name in names if name in by_name}
    unassigned = iter(node for node in old if node not in matched.values())
    return [(name, matched.get(name) or next(unassigned, "")) for name in names]
