"""SSH access to the machines of a restore.

A machine has the same name in the plan and in Kubernetes: that of the node that it replaces, unless the target lists
other names. The result of its ``server`` step holds its addresses, its host keys, and its name at the provider.

Every machine has such a step, which provisions it, even if it becomes an agent. A *lazy* connection logs in only when
it is first used.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from tempfile import gettempdir

from drkit.cluster.host_keys import write_known_hosts
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_node, machine_login
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import ConfigurationError
from drkit.common.state import workspace
from drkit.common.values import from_document
from drkit.config.sections import ClusterConfig, Server, SshConfig, Target
from drkit.steps.base import RestoreContext
from drkit.steps.plan_contents import PlannedMachine, Role
from drkit.steps.refill import Refill
from drkit.steps.repair import ExaminedNode
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.restore_summaries import journal_paths, read_summaries
from drkit.steps.results import StepResult
from drkit.target.providers.base import SSH_PORT, ProvisionedMachine

NETWORK_STEP_ID = "network"
"""The step that creates what the machines share."""
_KEYGEN_SECONDS = 30.0
_ROOT = "root"
"""The account for which providers authorize SSH keys."""
_KUBERNETES_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "armv8l": "arm"}


@dataclass(frozen=True)
class NewNode:
    """A provisioned machine that becomes a node of the new cluster.

    Attributes:
        internal: the addresses that other nodes use, one per IP family.
        external: the public addresses, one per IP family. Without a private network they equal ``internal``.
        interface: the interface that has the internal addresses, for ``flannel-iface``.
        join: the address of the k3s server to join; empty for the first k3s server.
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


class CreatedMachine(StepResult):
    """The result of a machine's ``server`` step."""

    unmasked = ("server", "node", "old_addresses")

    server: ProvisionedMachine
    node: NewNode
    old_addresses: tuple[str, ...] = ()
    """The addresses of the node that the machine replaces."""

    @staticmethod
    def all_of(history: RestoreHistory) -> dict[PlannedMachine, CreatedMachine]:
        """Return the machines that a restore has provisioned or refilled, starting with the first k3s server."""
        if refill := history.plan.survey.refill:
            return _machines_of(refill)

        results = {machine: history.results.get(machine_step_id(machine.name)) for machine in history.plan.all_machines}
        return {machine: result for machine, result in results.items() if isinstance(result, CreatedMachine)}


def _machines_of(refill: Refill) -> dict[PlannedMachine, CreatedMachine]:
    old_nodes = {new: old for old, new in refill.successors.items()}

    machines = {}
    for node in refill.nodes:
        role: Role = "server" if node.is_server else "agent"
        planned = PlannedMachine(name=node.name, role=role, old_node=old_nodes.get(node.name, ""))

        # A node could report the address of another one, and must not get its key trusted there.
        foreign = {address for other in refill.nodes if other != node for address in (other.address, *other.ips)}
        own_ips = tuple(ip for ip in node.ips if ip not in foreign)

        server = ProvisionedMachine(node.name, node.name, node.address, host_keys=node.host_keys)
        machines[planned] = CreatedMachine(server=server, node=NewNode(node.name, role, own_ips))

    return machines


def machine_step_id(machine: str) -> str:
    """Return the id of the step after which a machine accepts SSH."""
    return f"server {machine}"


class TargetMachines:
    """The machines of a restore, by their names in the plan. Thread-safe.

    Most methods raise ``KeyError`` until the machine's ``server`` step is done. Connections last until the attempt
    ends.
    """

    def __init__(self, context: RestoreContext) -> None:
        self._context = context
        self._creates_machines = context.target.creates_machines

        self.planned = {machine.name: machine for machine in context.plan.machines}
        """The machines that become nodes; empty in a restore into a running cluster."""
        self.ssh = target_ssh_settings(context.target, context.config.cluster.ssh)

        self._nodes: dict[str, Node] = {}
        self._lock = threading.Lock()
        self._cleanup = context.stack.enter_context(ExitStack())
        self._known_hosts_directory = self._cleanup.enter_context(workspace(Path(gettempdir())))

    @property
    def first(self) -> str:
        """The name of the first k3s server, which the others join."""
        return next(iter(self.planned))

    @property
    def surviving_server(self) -> ExaminedNode | None:
        """The k3s server that all machines of a repair join, in the place of ``first``."""
        repair = self._context.survey.repair

        return repair.server if repair else None

    def existing_node(self, node: ExaminedNode) -> Node:
        """Return a lazy connection to a node that the live cluster had before a repair."""
        return self._cleanup.enter_context(connect_examined(self._context.config.cluster, node))

    @property
    def is_reached_directly(self) -> bool:
        """Whether a host key proves which machine has an address: no jump host or forwarded port is between."""
        return not self.ssh.jump and self.ssh.port in {None, SSH_PORT}

    @property
    def created(self) -> dict[str, CreatedMachine]:
        """The machines that are provisioned so far, by name. The members of an external etcd are included."""
        etcd_members = [member.name for member in self._context.plan.etcd_members]
        results = {name: self._context.results.get(machine_step_id(name)) for name in (*self.planned, *etcd_members)}
        return {name: result for name, result in results.items() if isinstance(result, CreatedMachine)}

    def rebuilt_earlier(self) -> dict[str, ProvisionedMachine]:
        """Return the machines that the target's last rebuild created, by node name, starting with the first k3s server.

        Only the journal of that rebuild has their addresses and host keys. The result is empty if the configuration has
        addresses, which take precedence, if that rebuild did not succeed, or if either restore is a rehearsal.
        """
        plan = self._context.plan
        has_addresses = any(isinstance(server, Server) and server.address for server in self._context.target.servers)
        if has_addresses or not self._creates_machines or plan.policies.isolates_workloads:
            return {}

        newest_first = read_summaries(journal_paths(plan.target))
        restores = (restore for restore in newest_first if restore.plan.cluster == plan.cluster)
        last_rebuild = next((restore for restore in restores if restore.plan.machines and not restore.destroyed), None)
        if last_rebuild is None or last_rebuild.expires or not last_rebuild.succeeded:
            return {}

        results = [last_rebuild.results[machine_step_id(machine.name)] for machine in last_rebuild.plan.machines]
        created = [from_document(CreatedMachine, result) for result in results]
        return {result.node.name: result.server for result in created}

    def node(self, name: str) -> Node:
        """Return a lazy connection to a machine."""
        return self.connect(name, self.created[name].server)

    def machine(self, name: str) -> NewNode:
        """Return a machine's settings as a node, including the address that it joins."""
        if self.surviving_server:
            return replace(self.created[name].node, join=self.surviving_server.ips[0])

        join = "" if name == self.first else self.created[self.first].node.internal[0]
        return replace(self.created[name].node, join=join)

    def successors(self) -> dict[str, str]:
        """Return the name of the new node that replaces each old one, as in ``{"k3s-w1": "spare-1"}``."""
        if refill := self._context.survey.refill:
            return refill.successors

        return {machine.old_node: name for name, machine in self.planned.items() if machine.old_node}

    def addresses(self) -> frozenset[str]:
        """Return all addresses of the machines provisioned so far."""
        addresses: set[str] = set()
        for result in self.created.values():
            machine = result.server
            addresses |= {machine.address, *machine.public, *machine.private}

        return frozenset(addresses)

    def connect(self, name: str, server: ProvisionedMachine) -> Node:
        """Return a lazy connection that trusts ``server.host_keys`` or, without any, the user's known_hosts.

        Calls with the same name share one connection.
        """
        with self._lock:
            ssh = self._pin_host_keys(name, server)
            if name not in self._nodes:
                self._nodes[name] = self._create_connection(name, server, ssh)

            return self._nodes[name]

    def _create_connection(self, name: str, machine: ProvisionedMachine, ssh: SshConfig) -> Node:
        connection: Node
        if self._creates_machines:
            # A machine that drkit has created is never this machine, whatever its address.
            connection = SshNode(name, machine.address, ssh)
        else:
            connection = connect_node(name, machine.address, ssh)

        if isinstance(connection, SshNode):
            self._cleanup.callback(connection.close)
        return connection

    def _pin_host_keys(self, name: str, machine: ProvisionedMachine) -> SshConfig:
        """Write the machine's host keys to a temporary known_hosts file, and return SSH settings that use it."""
        if not machine.host_keys:
            return self.ssh

        path = self._known_hosts_directory / f"{name}.known_hosts"
        jump_host_files = [self.ssh.known_hosts] if self.ssh.jump else []
        write_known_hosts(path, {machine.address: machine.host_keys}, self.ssh.port or SSH_PORT, others=jump_host_files)

        return self.ssh.model_copy(update={"known_hosts": path})


@contextmanager
def connect_examined(cluster: ClusterConfig, node: ExaminedNode) -> Iterator[Node]:
    """Yield a lazy connection to the address at which the node was examined. Its name may be a replacement's by now."""
    login = machine_login(cluster, NodeView(name=node.name, uid=node.uid))
    connection = connect_node(node.name, node.address, login)

    try:
        yield connection
    finally:
        if isinstance(connection, SshNode):
            connection.close()


def target_ssh_settings(target: Target, cluster: SshConfig) -> SshConfig:
    """Return the target's SSH settings or, if it has none at all, those of the backed-up cluster.

    The key always defaults to the cluster's.
    On machines that drkit creates, the user defaults to root. At Hetzner the port defaults to the cluster's, because
    the inherited firewall may admit no other.
    """
    target_has_settings = any(value is not None for _, value in target.ssh)
    settings = target.ssh if target_has_settings else cluster
    settings = settings.model_copy(update={"key": settings.key or cluster.key})
    if not target.creates_machines:
        return settings

    inherited_port = cluster.port if target.provider == "hetzner" else None
    return settings.model_copy(update={"user": target.ssh.user or _ROOT, "port": target.ssh.port or inherited_port})


def with_ssh_settings(target: Target, cluster: SshConfig) -> Target:
    """Return the target with the result of ``target_ssh_settings``, as a plan of its resources needs it."""
    return target.model_copy(update={"ssh": target_ssh_settings(target, cluster)})


def authorized_key(section: str, ssh: SshConfig) -> str:
    """Return the public key to authorize on new machines, such as ``ssh-ed25519 AAAA... comment``.

    Args:
        section: the target's configuration key, ``targets.NAME``, for messages.

    Raises:
        ConfigurationError: no key is configured, or the public key cannot be read.
    """
    if ssh.key is None:
        raise ConfigurationError(
            f"{section}.ssh.key: expected the key to log in to new machines with",
            "create one: drkit init",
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
    """Return ``(name, old node)`` for each new machine, in the order of ``names``.

    A machine replaces the old node that has its name. The other machines take the remaining old nodes in order. Once
    those run out, the old node is an empty string.
    """
    unassigned = (node for node in old if node not in names)
    return [(name, name if name in old else next(unassigned, "")) for name in names]


def ip_family(address: str) -> int:
    """Return 4 or 6, or 0 if the text is not an IP address."""
    try:
        return ip_address(address).version
    except ValueError:
        return 0


def kubernetes_architecture(machine: str) -> str:
    """Return the name that Kubernetes and images use for the output of ``uname -m``."""
    return _KUBERNETES_ARCHITECTURES.get(machine, machine)
