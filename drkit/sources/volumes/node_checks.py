"""What ``drkit check`` tests on the nodes that have volumes: that Borg runs there, and that they reach the vaults."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.parse import urlsplit

from drkit.cluster.host_keys import SSH_PORT
from drkit.cluster.kube.api import KubeClient
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import LocalNode
from drkit.cluster.nodes.runtime import ensure_python
from drkit.common import process
from drkit.common.check_runner import CheckSpec, warning
from drkit.common.findings import Finding
from drkit.common.text_format import printable_name
from drkit.config.model import Config
from drkit.sources.volumes.job import uses_jobs
from drkit.sources.volumes.repository_routes import NODE_CONNECT_SECONDS, why_not_direct
from drkit.vault.connection_budget import ConnectionBudget

_UPLOAD_SECONDS = 900.0
_PROBE_SECONDS = 45.0
_PARALLEL_NODES = 4

# This ssh trusts no host. So it ends before the login, with a message that shows that the server has answered.
_PROBE = (
    "ssh",
    "-F/dev/null",
    "-oBatchMode=yes",
    "-oStrictHostKeyChecking=yes",
    "-oGlobalKnownHostsFile=/dev/null",
    "-oUserKnownHostsFile=/dev/null",
    f"-oConnectTimeout={NODE_CONNECT_SECONDS}",
)
_HAS_ANSWERED = "Host key verification failed"
_EXIT_NOT_FOUND = 127

FindNodes = Callable[[], Sequence[Node]]


def node_checks(config: Config, api: KubeClient, find_nodes: FindNodes) -> list[CheckSpec]:
    """Return the checks for the nodes that ``find_nodes`` returns."""
    checks = [CheckSpec("Borg for volumes", partial(_check_borg, config, api, find_nodes), timeout=_UPLOAD_SECONDS)]

    for name, vault in config.vaults.items():
        if not why_not_direct(vault.url, vault.ssh):
            action = partial(check_direct_route, vault.url, find_nodes)
            checks.append(CheckSpec(f"nodes to vault {name}", action, warn_only=True))

    return checks


def _check_borg(config: Config, api: KubeClient, find_nodes: FindNodes) -> str:
    """Fill the cache of each node as a backup would, unless Jobs read the volumes."""
    if uses_jobs(api, config):
        return f"in Jobs with the image {config.volume_job_image}"

    nodes = find_nodes()
    if not nodes:
        return "no node has a volume yet"

    with ThreadPoolExecutor(_PARALLEL_NODES) as pool:
        list(pool.map(ensure_python, nodes))
    return f"drkit's own Borg runs on {_names(nodes)}"


def check_direct_route(url: str, find_nodes: FindNodes) -> str | Finding:
    """Return a warning with the firewall's missing rule if a node cannot connect to the host of a vault's ``url``."""
    address = urlsplit(url)
    host = address.hostname or ""
    port = address.port or SSH_PORT

    nodes = [node for node in find_nodes() if not isinstance(node, LocalNode)]
    if not nodes:
        return "no other machine has a volume yet"

    def probe(node: Node) -> process.Completed:
        with ConnectionBudget(url).wait_for_login():
            return node.run([*_PROBE, "-p", str(port), "--", host], deadline=_PROBE_SECONDS)

    with ThreadPoolExecutor(_PARALLEL_NODES) as pool:
        results = dict(zip(nodes, pool.map(probe, nodes), strict=True))

    blocked = [node for node, result in results.items() if _HAS_ANSWERED not in result.stderr]
    if not blocked:
        return f"port {port} of {host} answers {_names(nodes)}"

    example = results[blocked[0]]
    reason = printable_name(process.tail(example.stderr))
    hint = "install OpenSSH's client there" if example.status == _EXIT_NOT_FOUND else _firewall_hint(host, port)
    return warning(f"the volumes of {_names(blocked)} pass through drkit, which is slower: {reason}", hint)


def _firewall_hint(host: str, port: int) -> str:
    rule = (
        f'{{description = "drkit", direction = "out", protocol = "tcp", port = "{port}",'
        ' source_ips = [], destination_ips = ["0.0.0.0/0", "::/0"]}'
    )
    return (
        f"allow outbound TCP to port {port} of {host} in the firewall of these nodes;"
        f" with kube-hetzner, add to extra_firewall_rules: {rule}"
    )


def _names(nodes: Sequence[Node]) -> str:
    return ", ".join(node.name for node in nodes)
