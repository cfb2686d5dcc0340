"""SSH access to the machines of a restore.

The plan identifies a machine by its configured name. The result of its ``server`` step holds its addresses, its host
keys, and its name at the provider, which is also its node name in the new cluster.
"""

from __future__ import annotations

import threading
from contextlib import ExitStack
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING, Any, Self

from drkit import process
from drkit.cluster.reach import reach
from drkit.cluster.ssh import SshNode
from drkit.config.model import Ssh
from drkit.errors import ConfigurationError
from drkit.providers.port import SSH_PORT, Server
from drkit.restore import rebuild_plan
from drkit.restore.etcd.values import Machine
from drkit.workspace import workspace

if TYPE_CHECKING:
    from collections.abc import Mapping
    from types import TracebackType

    from drkit.cluster.node import Node
    from drkit.config.model import Config
    from drkit.restore.engine.action import Call
    from drkit.restore.engine.plan import Plan, Step

_SECONDS = 30.0
_ROOT = "root"
"""The account for which providers authorize SSH keys."""


class Machines:
    """The machines of a restore. A thread-safe context manager that closes their SSH connections on exit."""

    def __init__(self, plan: Plan, config: Config) -> None:
        self._steps = made_by(plan)
        target = config.clusters[plan.target]
        self._section = f"clusters.{plan.target}"
        self._makes = target.makes_machines
        self.ssh = way(target.ssh, config.cluster.ssh, makes=self._makes)
        self._nodes: dict[str, Node] = {}
        self._lock = threading.Lock()
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self._directory = self._cleanup.enter_context(workspace(Path(gettempdir())))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self._cleanup.close()

    @property
    def steps(self) -> Mapping[str, Step]:
        """The ``server`` steps by machine name, starting with the first server."""
        return self._steps

    @property
    def first(self) -> str:
        """The name of the first server, which the others join."""
        return next(iter(self._steps))

    def public_keys(self) -> tuple[str, ...]:
        """Return the public keys to authorize on new servers, or raise ``ConfigurationError``."""
        return (public_key(self._section, self.ssh),) if self._makes else ()

    def made(self, name: str, call: Call) -> Server:
        """Return the provider's server. The machine's ``server`` step must be done."""
        return from_result(self._result(name, call))

    def node(self, name: str, call: Call) -> Node:
        """Return a lazy connection to a machine whose ``server`` step is done."""
        return self.way_to(name, self.made(name, call))

    def machine(self, name: str, call: Call) -> Machine:
        """Return a machine's node settings. Its own and the first server's ``server`` steps must be done."""
        return machine_of(self._steps, name, call.results)

    def addresses(self, results: Mapping[str, Mapping[str, Any]]) -> frozenset[str]:
        """Return all addresses of the machines provisioned so far."""
        steps = (f"{rebuild_plan.MAKE} {name}" for name in self._steps)
        servers = [from_result(results[step]) for step in steps if step in results]
        return frozenset(address for server in servers for address in (server.address, *server.public, *server.private))

    def way_to(self, name: str, server: Server) -> Node:
        """Return a lazy connection that trusts ``server.host_keys`` or, without any, the user's known_hosts."""
        with self._lock:
            ssh = self._trusting(name, server)
            if name not in self._nodes:
                # A newly created server is never the local machine, whatever its address.
                node = SshNode(server.name, server.address, ssh) if self._makes else reach(name, server.address, ssh)
                if isinstance(node, SshNode):
                    self._cleanup.callback(node.close)
                self._nodes[name] = node
            return self._nodes[name]

    def _result(self, name: str, call: Call) -> Mapping[str, Any]:
        return call.results[f"{rebuild_plan.MAKE} {name}"]

    def _trusting(self, name: str, server: Server) -> Ssh:
        """Write the server's host keys to a temporary known_hosts file and return SSH settings that use it."""
        if not server.host_keys:
            return self.ssh
        path = self._directory / f"{name}.known_hosts"
        others = self._known_others(path, server) if self.ssh.jump else ""
        temporary = path.with_suffix(".new")
        temporary.write_text(server.known_hosts(self.ssh.port or SSH_PORT) + others)
        temporary.replace(path)
        return self.ssh.model_copy(update={"known_hosts": path})

    def _known_others(self, beside: Path, server: Server) -> str:
        """Return the user's known_hosts, needed for jump hosts, without stale entries for the server's address."""
        user_file = self.ssh.known_hosts or Path("~/.ssh/known_hosts").expanduser()
        if not user_file.exists():
            return ""
        copy = beside.with_suffix(".others")
        copy.write_bytes(user_file.read_bytes() + b"\n")
        port = self.ssh.port or SSH_PORT
        host = server.address if port == SSH_PORT else f"[{server.address}]:{port}"
        process.run(
            ["ssh-keygen", "-q", "-R", host, "-f", str(copy)], deadline=_SECONDS, env=process.clean_environment()
        )
        return copy.read_text()


def made_by(plan: Plan) -> dict[str, Step]:
    """Return the plan's ``server`` steps by machine name, starting with the first server."""
    return {step.details["name"]: step for step in plan.steps if step.action == rebuild_plan.MAKE}


def machine_of(steps: Mapping[str, Step], name: str, results: Mapping[str, Mapping[str, Any]]) -> Machine:
    """Build a machine's node settings from its own and the first server's step results."""
    first = next(iter(steps))
    result, first_result = results[f"{rebuild_plan.MAKE} {name}"], results[f"{rebuild_plan.MAKE} {first}"]
    return Machine(
        result["provider_name"],
        steps[name].details["role"],
        tuple(result["internal"]),
        tuple(result["external"]),
        result["interface"],
        "" if name == first else first_result["internal"][0],
        result.get("provider_id", ""),  # missing in older journals
    )


def way(target: Ssh, cluster: Ssh, *, makes: bool) -> Ssh:
    """Return the target's SSH settings, falling back to those of the backed-up cluster.

    Servers that drkit creates inherit only the key, known_hosts and jump host, and their user defaults to root.
    """
    if any(value is not None for _, value in target):
        settings = target
    else:
        settings = Ssh(key=cluster.key, known_hosts=cluster.known_hosts, jump=cluster.jump) if makes else cluster
    return settings.model_copy(update={"user": _ROOT}) if makes and settings.user is None else settings


def public_key(section: str, ssh: Ssh) -> str:
    """Return the public key to authorize on new servers.

    Args:
        section: the target's configuration key, ``clusters.NAME``, for messages.

    Raises:
        ConfigurationError: no key is configured, or the public key cannot be read.
    """
    if ssh.key is None:
        raise ConfigurationError(
            f"{section}.ssh.key: expected the key to log in to new servers with",
            f"add it: clusters: {{{section.partition('.')[2]}: {{ssh: {{key: ~/.ssh/id_ed25519}}}}}}",
        )
    return public_half(ssh.key, f"{section}.ssh.key")


def public_half(key: Path, section: str) -> str:
    """Read the ``.pub`` file of a private key, or derive the public key if there is no passphrase.

    Raises:
        ConfigurationError: neither is possible.
    """
    public_file = key.with_name(f"{key.name}.pub")
    if public_file.is_file():
        return public_file.read_text(errors="replace").strip()
    argv = ["ssh-keygen", "-y", "-P", "", "-f", str(key)]
    result = process.run(argv, deadline=_SECONDS, env=process.clean_environment())
    if result.status != 0:
        raise ConfigurationError(
            f"{section}: {key}: cannot read the public key: {process.tail(result.stderr)}",
            f"save the public key next to the private key as {public_file.name}",
        )
    return result.stdout.decode(errors="replace").strip()


def to_result(server: Server, machine: Machine) -> dict[str, Any]:
    """Serialize the result of a ``server`` step."""
    return {
        "provider_name": server.name,
        "stands_for": server.was,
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


def from_result(result: Mapping[str, Any]) -> Server:
    """Return the server described by the result of a ``server`` step."""
    return Server(
        result["provider_name"],
        result["stands_for"],
        result["address"],
        tuple(result["public"]),
        tuple(result["private"]),
        tuple(result["host_keys"]),
        result["server_type"],
        result["location"],
        provider_id=result.get("provider_id", ""),
    )
