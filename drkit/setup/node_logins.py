"""Find the address at which the owner can log in to each node.

Kubernetes often knows only a private or an IPv6 address, which a laptop cannot reach. So ``drkit init`` tries each
address that it knows of, and writes the first that leads to this very node into the configuration.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.config.sections import SshConfig

_LOGIN_SECONDS = 20.0
_IDENTIFY_SCRIPT = "id -u; hostname; ip -o address"


@dataclass(frozen=True)
class SshLogin:
    """The owner's login to the nodes. Unset values use OpenSSH's defaults. The key is never stored."""

    user: str = "root"
    key: Path | None = None
    known_hosts: Path | None = None
    port: int | None = None


def login_subject(node: NodeView) -> str:
    """Return the subject of the finding about a failed login."""
    return f"SSH to {node.name}"


def candidate_addresses(node: NodeView, *, at_provider: str, api_host: str) -> list[str]:
    """Return the addresses to try, the best first. ``api_host`` is that of the kubeconfig, and may be any node's."""
    candidates = [_configured_host(node.name), at_provider, node.address, *node.ips]
    if node.is_server and not _is_loopback(api_host):  # a forwarded port says nothing about the node
        candidates.append(api_host)

    return [address for address in dict.fromkeys(candidates) if address]


def find_address(node: NodeView, candidates: Sequence[str], login: SshLogin) -> str | Finding:
    """Return the first address at which the login works, or else why it fails at each."""
    # Each address that is out of reach costs a timeout, so all are tried at once.
    pool = ThreadPoolExecutor(len(candidates), "logins")
    attempts = {address: pool.submit(try_login, node, address, login) for address in candidates}
    pool.shutdown(wait=False)

    problems = []
    for address, attempt in attempts.items():
        problem = attempt.result()
        if problem is None:
            return address
        problems.append(problem)

    return Finding(
        subject=login_subject(node),
        message="; ".join(dict.fromkeys(problem.message for problem in problems)),
        hint="; ".join(dict.fromkeys(problem.hint for problem in problems if problem.hint)),
    )


def try_login(member: NodeView, address: str, login: SshLogin) -> Finding | None:
    """Return why the login as root fails at this address, or None if it works."""
    subject = login_subject(member)
    ssh = SshConfig(user=login.user or None, key=login.key, known_hosts=login.known_hosts, port=login.port)
    node = connect_node(member.name, address, ssh)

    try:
        result = node.run(["sh", "-c", _IDENTIFY_SCRIPT], deadline=_LOGIN_SECONDS)
    except DrkitError as error:
        return Finding.from_error(error, subject)
    except process.DeadlineExceeded as error:
        return Finding(subject=subject, message=str(error))
    finally:
        if isinstance(node, SshNode):
            node.close()

    user_id, _, identity = result.stdout.decode(errors="replace").partition("\n")
    if user_id != "0":
        hint = "give that user sudo without a password, or log in as root: --ssh-user root"
        return Finding(subject=subject, message="the SSH user cannot become root", hint=hint)

    own_names = set(identity.replace("/", " ").split())
    if address not in member.ips and own_names.isdisjoint({member.name, *member.ips}):
        return Finding(subject=subject, message=f"{address} is another machine")
    return None


def _configured_host(name: str) -> str:
    """Return the ``HostName`` that the user's SSH configuration has for a name; empty if it has none."""
    try:
        result = process.run(["ssh", "-G", "--", name], deadline=_LOGIN_SECONDS, env=process.clean_environment())
    except (OSError, process.DeadlineExceeded):
        return ""

    for line in result.stdout.decode(errors="replace").splitlines():
        key, _, value = line.partition(" ")
        if key == "hostname" and value != name.lower():
            return value

    return ""


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
