"""Close the firewall with which a restore has opened SSH at Hetzner, if that restore has ended without doing so.

Each backup does this, and so does ``drkit uninstall``. The status reports what they could not close. The firewall goes
on admitting drkit's own connections if the user's firewalls do not.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import NamedTuple

from drkit.cluster import lease
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import ConfigurationError, DrkitError, NodeUnreachable, PreflightFailed, ProviderFailed
from drkit.common.progress import PlainReporter, Reporter
from drkit.config import secrets
from drkit.config.model import Config
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.steps.restore_summaries import journal_paths
from drkit.steps.target_lock import running_restores
from drkit.target.providers.base import SSH_PORT
from drkit.target.providers.hetzner import project, ssh_firewall
from drkit.target.providers.hetzner.cloud_api import HetznerApi, find_by_id, parsing_responses
from drkit.target.providers.hetzner.tokens import probe_token

_API_SECONDS = 60.0
_LOGIN_SECONDS = 30.0
_PARALLEL_NODES = 8

_log = logging.getLogger(__name__)


class _Connection(NamedTuple):
    """The addresses at both ends of an SSH connection, as the node sees them."""

    client: str
    host: str


@dataclass(frozen=True, kw_only=True)
class OpenFirewall:
    """A restore's firewall that admits SSH from anywhere."""

    id: int
    name: str
    servers: tuple[str, ...]
    """The names of the cluster's Hetzner servers that are behind it."""
    cluster_addresses: frozenset[str]
    """The public addresses of all Hetzner servers of the cluster."""

    @property
    def problem(self) -> str:
        return f"the firewall {self.name}, left by a restore, admits SSH from anywhere"

    @property
    def by_hand(self) -> str:
        """The shell command that closes it."""
        remove = ["hcloud", "firewall", "remove-from-resource", self.name, "--type", "server", "--server"]
        commands = " && ".join(shlex.join([*remove, server]) for server in self.servers)
        return f"{commands}  # first let your own firewall admit drkit's SSH connections"


def find_open_firewalls(config: Config) -> list[OpenFirewall]:
    """Return those on the cluster's servers that no running restore needs. Empty if Hetzner or the cluster is down."""
    if config.cluster.token is None or not config.cluster.is_configured:
        return []

    try:
        with parsing_responses():
            return _find(config, _connect_hetzner(secrets.fetch(config.cluster.token, "cluster.token")))
    except DrkitError as error:
        process.check_interrupt()
        _log.info("not looking for an open firewall of a restore: %s", error.message)
        return []


def _find(config: Config, api: HetznerApi) -> list[OpenFirewall]:
    firewalls = [raw for raw in api.list_raw("firewalls") if ssh_firewall.is_open(raw)]
    firewalls = [raw for raw in firewalls if not _is_in_use(raw["name"], config.cluster.name)]
    if not firewalls:
        return []

    discovery = start_discovery(config)
    if discovery.api is not None and lease.seems_held(discovery.api):
        _log.info("leaving the firewalls of restores alone: another machine may be repairing the cluster")
        return []

    addresses = {address for machine in discovery.machines for address in machine.all_addresses}
    addresses.update(member.address for member in config.cluster.etcd if member.address)

    servers = [server for server in api.list_raw("servers") if project.resource_addresses(server) & addresses]
    public = frozenset(address for server in servers for address in project.public_addresses(server))

    found = []
    for firewall in firewalls:
        if names := tuple(server["name"] for server in servers if project.applies_to_any(firewall, [server])):
            found.append(
                OpenFirewall(id=firewall["id"], name=firewall["name"], servers=names, cluster_addresses=public)
            )

    return found


def _is_in_use(firewall: str, cluster: str) -> bool:
    """Return whether the restore that has created the firewall may be running on this machine."""
    targets = [path.parent.name for path in journal_paths() if ssh_firewall.firewall_name(path.stem) == firewall]
    return bool(running_restores(cluster, targets))


def find_write_token(config: Config, firewall: OpenFirewall) -> str | None:
    """Return a token that may change the firewall. ``cluster.token`` is often read-only, unlike that of a target."""
    references = {"cluster.token": config.cluster.token}
    for name, target in config.targets.items():
        if target.provider == "hetzner":
            references[f"targets.{name}.token"] = target.token

    for section, reference in references.items():
        if reference is None:
            continue

        with suppress(ConfigurationError, PreflightFailed, ProviderFailed):
            token = secrets.fetch(reference, section)
            is_same_project = find_by_id(_connect_hetzner(token).client.firewalls, firewall.id) is not None
            if is_same_project and probe_token(token, section, needs_write=False).may_write:
                return token

    return None


def close_open_firewalls(config: Config, reporter: Reporter) -> None:
    """Close each firewall that ``find_open_firewalls`` returns. A failure is only a warning."""
    for firewall in find_open_firewalls(config):
        try:
            close_firewall(config, firewall, reporter)
        except DrkitError as error:
            process.check_interrupt()
            reporter.warn(f"{firewall.problem}, and cannot be closed: {error.message}; run: {firewall.by_hand}")


def close_firewall(config: Config, firewall: OpenFirewall, reporter: Reporter) -> None:
    """Delete the firewall, or let it admit only drkit.

    Raises:
        NodeUnreachable: no node has shown which address drkit's connections come from.
        ProviderFailed: no token may change the firewall, or Hetzner refuses.
    """
    token = find_write_token(config, firewall)
    if token is None:
        raise ProviderFailed("no token of its Hetzner project has write permission")

    clients = _find_clients(config, firewall.cluster_addresses)
    port = config.cluster.ssh.port or SSH_PORT

    with parsing_responses():
        admitted = ssh_firewall.narrow(_connect_hetzner(token, _API_SECONDS), firewall.name, clients, [port])

    outcome = f"it now admits only {', '.join(admitted)}, for the backups" if admitted else "it is deleted now"
    reporter.warn(f"{firewall.problem}; {outcome}")


def _find_clients(config: Config, cluster_addresses: Collection[str]) -> list[str]:
    """Return the addresses that drkit's connections come from. A firewall sees only those to a public address."""
    discovery = start_discovery(config)
    with process.thread_pool(_PARALLEL_NODES, "ssh") as pool:
        answers = list(filter(None, pool.map(_ask_for_connection, (*discovery.nodes, *discovery.etcd_machines))))

    if not answers:
        raise NodeUnreachable("no node answers over SSH", "drkit setup check")

    clients = {answer.client for answer in answers if answer.host in cluster_addresses}
    if clients and config.is_in_pod:  # the next backup may run on any node
        return sorted(cluster_addresses)
    return sorted(clients)


def _ask_for_connection(node: Node) -> _Connection | None:
    try:
        answer = node.run(["sh", "-c", 'echo "$SSH_CONNECTION"'], deadline=_LOGIN_SECONDS)
        client, _client_port, host, _port = answer.stdout.decode().split()
        return _Connection(client=str(ip_address(client)), host=host)
    except (NodeUnreachable, process.DeadlineExceeded, ValueError) as error:
        _log.info("%s does not show which address drkit comes from: %s", node.name, error)
        return None


def _connect_hetzner(token: str, timeout: float = 0) -> HetznerApi:
    return HetznerApi(token, project.cloud_endpoint(), PlainReporter(), timeout=timeout)
