"""SSH access to the machines of a restore.

The plan identifies a machine by its configured name. The result of its ``server`` step holds its addresses, its host
keys, and its name at the provider, which is also its node name in the new cluster.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from tempfile import gettempdir
from typing import Any, Self

from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.node import Node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common import process
from drkit.common.config.model import Config
from drkit.common.config.sections import SshConfig
from drkit.common.errors import ConfigurationError
from drkit.common.state import workspace
from drkit.providers.provider import SSH_PORT, ProvisionedServer
from drkit.restore.plan import cluster_plan
from drkit.sources.k3s.restore.node_replacement import NewNode
from drkit.steps.executor import StepCall
from drkit.steps.step_graph import NodeDetails, RestorePlan

_KEYGEN_SECONDS = 30.0
_ROOT = "root"
"""The account for which providers authorize SSH keys."""


class TargetMachines:
    """The machines of a restore. A thread-safe context manager that closes their SSH connections on exit."""

    def __init__(self, plan: RestorePlan, config: Config) -> None:
        self.planned: Mapping[str, NodeDetails] = planned_nodes(plan)
        """The plan's machines by name, starting with the first server."""
        target = config.targets[plan.target]
        self._section = f"targets.{plan.target}"
        self._creates_servers = target.creates_servers
        self.ssh = target_ssh_settings(target.ssh, config.cluster.ssh, creates_servers=self._creates_servers)
        self._nodes: dict[str, Node] = {}
        self._lock = threading.Lock()
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self._directory = self._cleanup.enter_context(workspace(Path(gettempdir())))
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._cleanup.close()

    @property
    def first(self) -> str:
        """The name of the first server, which the others join."""
        return next(iter(self.planned))

    def public_keys(self) -> tuple[str, ...]:
        """Return the public keys to authorize on new servers, or raise ``ConfigurationError``."""
        return (authorized_key(self._section, self.ssh),) if self._creates_servers else ()

    def server(self, name: str, call: StepCall) -> ProvisionedServer:
        """Return the provider's server. The machine's ``server`` step must be done."""
        return server_from_result(call.results[f"{cluster_plan.PROVISION} {name}"])

    def node(self, name: str, call: StepCall) -> Node:
        """Return a lazy connection to a machine whose ``server`` step is done."""
        return self.connect(name, self.server(name, call))

    def machine(self, name: str, call: StepCall) -> NewNode:
        """Return a machine's node settings. Its own and the first server's ``server`` steps must be done."""
        return node_from_results(self.planned, name, call.results)

    def addresses(self, results: Mapping[str, Mapping[str, Any]]) -> frozenset[str]:
        """Return all addresses of the machines provisioned so far."""
        steps = (f"{cluster_plan.PROVISION} {name}" for name in self.planned)
        servers = [server_from_result(results[step]) for step in steps if step in results]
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
        others = self._other_known_hosts(path, server) if self.ssh.jump else ""
        temporary = path.with_suffix(".new")
        temporary.write_text(server.known_hosts(self.ssh.port or SSH_PORT) + others)
        temporary.replace(path)
        return self.ssh.model_copy(update={"known_hosts": path})

    def _other_known_hosts(self, pinned_file: Path, server: ProvisionedServer) -> str:
        """Return the user's known_hosts, needed for jump hosts, without stale entries for the server's address."""
        user_file = self.ssh.known_hosts or Path("~/.ssh/known_hosts").expanduser()
        if not user_file.exists():
            return ""
        copy = pinned_file.with_suffix(".others")
        copy.write_bytes(user_file.read_bytes() + b"\n")
        port = self.ssh.port or SSH_PORT
        host = server.address if port == SSH_PORT else f"[{server.address}]:{port}"
        process.run(
            ["ssh-keygen", "-q", "-R", host, "-f", str(copy)], deadline=_KEYGEN_SECONDS, env=process.clean_environment()
        )
        return copy.read_text()


def node_successors(machines: TargetMachines, call: StepCall) -> dict[str, str]:
    """Return the name of the new node that replaces each old one. All ``server`` steps must be done."""
    return {node.node: machines.machine(name, call).name for name, node in machines.planned.items() if node.node}


def planned_nodes(plan: RestorePlan, action: str = cluster_plan.PROVISION) -> dict[str, NodeDetails]:
    """Return the details of an action that runs on every machine, by machine name, starting with the first server."""
    return {node.name: node for node in plan.details_of(action, NodeDetails)}


def node_from_results(
    planned: Mapping[str, NodeDetails], name: str, results: Mapping[str, Mapping[str, Any]]
) -> NewNode:
    """Build a machine's node settings from its own and the first server's step results."""
    first = next(iter(planned))
    result, first_result = results[f"{cluster_plan.PROVISION} {name}"], results[f"{cluster_plan.PROVISION} {first}"]
    return NewNode(
        result["provider_name"],
        planned[name].role,
        tuple(result["internal"]),
        tuple(result["external"]),
        result["interface"],
        "" if name == first else first_result["internal"][0],
        result.get("provider_id", ""),  # missing in older journals
    )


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


def server_to_result(server: ProvisionedServer, machine: NewNode) -> dict[str, Any]:
    """Serialize the result of a ``server`` step."""
    return {
        "provider_name": server.name,
        "node_name": server.node_name,
        "address": server.address,
        "public": list(server.public),
        "private": list(server.private),
        "host_keys": list(server.host_keys),
        "server_type": server.server_type,
        "location": server.location,
        "provider_id": server.provider_id,
        "internal": list(machine.internal),
        "external": list(machine.external),
        "interface": machine.interface,
    }


def server_from_result(result: Mapping[str, Any]) -> ProvisionedServer:
    """Return the server described by the result of a ``server`` step."""
    return ProvisionedServer(
        result["provider_name"],
        result["node_name"],
        result["address"],
        tuple(result["public"]),
        tuple(result["private"]),
        tuple(result["host_keys"]),
        result["server_type"],
        result["location"],
        provider_id=result.get("provider_id", ""),
    )
