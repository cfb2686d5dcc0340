"""Discover the cluster's nodes, databases, health URLs and Hetzner project for ``drkit init``.

Discovery is read-only and uses short timeouts. Anything that is missing or unreachable is recorded in the result, which
contains no secrets. The field names of the result are the keys of ``drkit init --json``.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import KW_ONLY, dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from itertools import repeat
from pathlib import Path
from typing import Any, TypeVar

import urllib3
from pydantic import field_serializer
from urllib3.exceptions import HTTPError

from drkit.cluster import cnpg
from drkit.cluster.cnpg import current_primary
from drkit.cluster.k3s import KUBECONFIG
from drkit.cluster.kube import client, fields, kubeconfig
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.transport import RequestLimits
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.nodes.ssh_connection import default_key_files
from drkit.cluster.views.network import IngressView
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.common.redaction import register_secret
from drkit.common.values import Ref, Value
from drkit.config.sections import SshConfig
from drkit.providers.hetzner import project

T = TypeVar("T")


TOKEN_VARIABLE = "HCLOUD_TOKEN"  # noqa: S105 - the variable that the hcloud CLI uses, not a token
READ_TOKEN_VARIABLE = "HCLOUD_READ_TOKEN"  # noqa: S105 - a name
PASSPHRASE_FILE = "{vault}.passphrase"  # noqa: S105 - the name of a file
SSH_KEY_FILE = "{vault}.ssh-key"
AUTHORIZED_KEYS_FILE = "vault-keys.pub"
"""ssh-copy-id requires this suffix."""
TOKEN_FILE = "hcloud.token"  # noqa: S105 - a name
PLACEHOLDER_VAULT_URL = "ssh://u0-sub1@u0-sub1.your-storagebox.de:23/./drkit"

NO_NODES = "no-nodes"
"""The code of a finding that explains why the nodes could not be listed."""
NO_TOKEN = "no-token"  # noqa: S105 - a code
"""The code of the finding that $HCLOUD_TOKEN is not set."""

_API_LIMITS = RequestLimits(connections=4, rate=50.0, connect_seconds=3.0, read_seconds=10.0, attempts=1)
_LOGIN_SECONDS = 20.0
_MAX_WORKERS = 8
_KUBECONFIG_VARIABLE = "KUBECONFIG"

_MAX_URLS = 50
"""A sample is enough in a cluster with one host name per tenant."""
_HTTP_TIMEOUT = 3.0
_HEALTHY_STATUSES = range(200, 400)


@dataclass(frozen=True)
class SshLogin:
    """SSH settings for the nodes. Unset values use OpenSSH's defaults."""

    user: str = "root"
    key: Path | None = None
    known_hosts: Path | None = None
    port: int | None = None


@dataclass(frozen=True)
class ProbedUrl:
    """The result of requesting a URL. ``message`` describes the response."""

    url: str
    _: KW_ONLY
    healthy: bool
    message: str


@dataclass(frozen=True)
class DiscoveredProject:
    """The cluster's Hetzner Cloud resources. Missing or ambiguous values are empty."""

    server_type: str = ""
    location: str = ""
    image: str = ""
    load_balancer: str = ""
    balancer_address: str = ""
    network: str = ""
    dns: tuple[str, ...] = ()
    """The names in the project's zones through which clients reach the cluster."""


class DiscoveredCluster(Value):
    """The result of discovery. ``vault`` is the parent location of the vaults, if the user gave one."""

    name: str
    kubeconfig: Path | None = None
    login: SshLogin = SshLogin()
    machines: tuple[NodeView, ...] = ()
    postgres: Mapping[Ref, tuple[str, ...]] = {}
    """The CloudNativePG clusters, each with its databases if they could be listed."""
    health_urls: tuple[ProbedUrl, ...] = ()
    project: DiscoveredProject | None = None
    vault: str = ""
    missing: tuple[Finding, ...] = ()
    database: str = ""
    """The name of the only database, in a setup without a cluster."""

    def ssh_error(self, node: NodeView) -> str:
        """Return why the login to a node failed; empty if it works."""
        return next((item.message for item in self.missing if item.subject == _login_subject(node)), "")

    @field_serializer("machines")
    def _summarize_machines(self, machines: Sequence[NodeView]) -> list[dict[str, object]]:
        """Leave out the annotations, whose k3s arguments may contain secrets."""
        return [
            {"name": node.name, "address": node.address, "is_server": node.is_server, "ssh_error": self.ssh_error(node)}
            for node in machines
        ]


@dataclass(frozen=True)
class InitOptions:
    """The options of ``drkit init``.

    Attributes:
        kubeconfig: None searches the default locations.
        environment: the source of $KUBECONFIG, $HOME and $HCLOUD_TOKEN.
    """

    name: str = "k3s"
    kubeconfig: Path | None = None
    login: SshLogin = field(default_factory=SshLogin)
    vault: str = ""
    environment: Mapping[str, str] = field(default_factory=lambda: os.environ, repr=False)


class _Search:
    """Collects failed lookups in order."""

    def __init__(self) -> None:
        self.missing: list[Finding] = []

    def attempt(self, subject: str, lookup: Callable[[], T], default: T, *, code: str = "") -> T:
        """Return the result of ``lookup``. If it fails, record the failure and return ``default``."""
        try:
            return lookup()
        except DrkitError as error:
            self.missing.append(Finding.from_error(error, subject).replace(code=code))
        except process.DeadlineExceeded as error:
            self.missing.append(Finding(code=code, subject=subject, message=str(error)))
        return default


def discover_cluster(options: InitOptions) -> DiscoveredCluster:
    """Discover everything that can be found, and record the rest as missing."""
    search = _Search()
    file, kube = _find_api(options, search)
    nodes: list[NodeView] = search.attempt("nodes", lambda: NodeView.read_all(kube), [], code=NO_NODES) if kube else []
    machines = inventory.merge_members((), nodes)
    login = options.login
    reached = _find_reachable(machines, login, search)
    if machines and login.key is None:
        login = replace(login, key=_find_key_file(reached, login, search))
    return DiscoveredCluster(
        name=options.name,
        kubeconfig=file,
        login=login,
        machines=machines,
        project=_discover_project(options, machines, search),
        postgres=_discover_postgres(kube, search) if kube else {},
        health_urls=_discover_health_urls(kube, search) if kube else (),
        vault=options.vault,
        missing=tuple(search.missing),
    )


def kubeconfig_candidates(options: InitOptions) -> tuple[Path, ...]:
    """Return the paths to search for a kubeconfig, in order."""
    if options.kubeconfig is not None:
        return (options.kubeconfig,)
    paths = options.environment.get(_KUBECONFIG_VARIABLE, "")
    if paths:
        return tuple(Path(path) for path in paths.split(os.pathsep) if path)
    home = options.environment.get("HOME", "")
    return (*((Path(home) / ".kube/config",) if home else ()), Path(KUBECONFIG))


def _find_api(options: InitOptions, search: _Search) -> tuple[Path | None, HttpApi | None]:
    """Return the first working kubeconfig and its client, or else the first existing one and None."""
    existing = [path for path in kubeconfig_candidates(options) if path.exists()]
    if not existing:
        searched = ", ".join(map(str, kubeconfig_candidates(options)))
        hint = "copy /etc/rancher/k3s/k3s.yaml from a server, mode 0600, and put the server's address into it"
        search.missing.append(Finding(code=NO_NODES, subject="kubeconfig", message=f"looked for {searched}", hint=hint))
        return None, None
    for file in existing:
        kube = search.attempt(f"kubeconfig {file}", partial(_connect, file), None, code=NO_NODES)
        if kube is not None:
            return file.absolute(), kube
    return existing[0].absolute(), None


def _connect(file: Path) -> HttpApi:
    kube = client.connect(kubeconfig.load_kubeconfig(file), _API_LIMITS)
    kube.get("/version")
    return kube


def _find_reachable(machines: Sequence[NodeView], login: SshLogin, search: _Search) -> list[NodeView]:
    """Return the nodes on which the login as root works."""
    with ThreadPoolExecutor(_MAX_WORKERS, "discover") as pool:
        problems = list(pool.map(_test_login, machines, repeat(login)))
    search.missing += filter(None, problems)
    return [node for node, problem in zip(machines, problems, strict=True) if problem is None]


def _login_subject(node: NodeView) -> str:
    return f"SSH to {node.name}"


def _find_key_file(reached: Sequence[NodeView], login: SshLogin, search: _Search) -> Path | None:
    """Return the file in ``~/.ssh`` that logs in to all reached nodes. The escrow bundle needs a named file."""
    with ThreadPoolExecutor(_MAX_WORKERS, "discover") as pool:
        for file in default_key_files() if reached else ():
            if not any(pool.map(_test_login, reached, repeat(replace(login, key=file)))):
                return file
    hint = "the escrow bundle needs cluster.ssh.key: drkit init --ssh-key FILE"
    search.missing.append(
        Finding(subject="SSH key", message="no default key in ~/.ssh logs in to the nodes", hint=hint)
    )
    return None


def _test_login(member: NodeView, login: SshLogin) -> Finding | None:
    subject = _login_subject(member)
    ssh = SshConfig(user=login.user or None, key=login.key, known_hosts=login.known_hosts, port=login.port)
    node = connect_node(member.name, member.address, ssh)
    try:
        result = node.run(["id", "-u"], deadline=_LOGIN_SECONDS)
    except DrkitError as error:
        return Finding.from_error(error, subject)
    except process.DeadlineExceeded as error:
        return Finding(subject=subject, message=str(error))
    finally:
        if isinstance(node, SshNode):
            node.close()
    if result.stdout.strip() != b"0":
        return Finding(subject=subject, message="the SSH user is not root", hint="log in as root: --ssh-user root")
    return None


def _discover_postgres(kube: HttpApi, search: _Search) -> dict[Ref, tuple[str, ...]]:
    clusters: list[Ref] = search.attempt("CloudNativePG", lambda: cnpg.list_clusters(kube), [])
    with ThreadPoolExecutor(_MAX_WORKERS, "discover") as pool:
        return dict(pool.map(lambda cluster: (cluster, _discover_databases(kube, cluster, search)), clusters))


def _discover_databases(kube: HttpApi, cluster: Ref, search: _Search) -> tuple[str, ...]:
    """List a cluster's databases if its primary is available, without waiting for a failover."""
    from drkit.sources.postgres.cnpg_databases import list_databases  # noqa: PLC0415 - slow to import

    def query() -> tuple[str, ...]:
        if isinstance(current_primary(kube, cluster), str):  # the reason why there is no primary
            return ()
        return tuple(list_databases(kube, cluster))

    return search.attempt(f"databases of {cluster}", query, ())


def _discover_health_urls(kube: HttpApi, search: _Search) -> tuple[ProbedUrl, ...]:
    ingresses: list[IngressView] = search.attempt("Ingresses", lambda: IngressView.read_all(kube), [])
    return probe_ingresses(ingresses)


def _discover_project(options: InitOptions, machines: Sequence[NodeView], search: _Search) -> DiscoveredProject | None:
    token = options.environment.get(TOKEN_VARIABLE, "")
    if not token:
        hint = f"if the servers are at Hetzner: export {TOKEN_VARIABLE}=…, and run it again"
        search.missing.append(
            Finding(code=NO_TOKEN, subject="Hetzner Cloud project", message=f"${TOKEN_VARIABLE} is not set", hint=hint)
        )
        return None
    register_secret(token)
    resources = search.attempt(
        "Hetzner Cloud project", lambda: project.read_project(token, project.cloud_endpoint()), None
    )
    matched = None if resources is None else match_project(resources, machines)
    if resources is not None and matched is None:
        search.missing.append(
            Finding(
                subject="Hetzner Cloud project",
                message="none of its servers belongs to the cluster",
                hint="check the token",
            )
        )
    return matched


def ingress_urls(ingresses: Iterable[IngressView]) -> tuple[str, ...]:
    """Return a sorted URL for each Ingress host, skipping wildcards and invalid names."""
    addresses = set()
    for ingress in ingresses:
        tls_hosts = {host for entry in ingress.tls for host in entry.hosts}
        for host in (rule.host for rule in ingress.rules):
            if host and all(part.replace("-", "").isalnum() and part.isascii() for part in host.split(".")):
                addresses.add(f"{'https' if host in tls_hosts else 'http'}://{host}/")
    return tuple(sorted(addresses))


def probe_ingresses(ingresses: Iterable[IngressView]) -> tuple[ProbedUrl, ...]:
    """Request the URL of each Ingress host once."""
    with ThreadPoolExecutor(_MAX_WORKERS, "health_urls") as pool:
        return tuple(pool.map(probe_url, ingress_urls(ingresses)[:_MAX_URLS]))


def probe_url(url: str) -> ProbedUrl:
    """Request a URL once, without following redirects."""
    try:
        with urllib3.PoolManager(retries=False, timeout=urllib3.Timeout(total=_HTTP_TIMEOUT)) as pool:
            status = pool.request("GET", url, redirect=False, preload_content=False).status
    except (HTTPError, OSError, ValueError) as error:
        return ProbedUrl(url, healthy=False, message=f"no response ({type(error).__name__})")
    return ProbedUrl(url, healthy=status in _HEALTHY_STATUSES, message=f"HTTP {status}")


def match_project(
    resources: project.ProjectResources, machines: Sequence[NodeView], hosts: Sequence[str] = ()
) -> DiscoveredProject | None:
    """Return the resources of a Hetzner project that the cluster uses, or None if no server matches a node.

    Servers are matched by name or public address. Malformed API fields count as missing. ``hosts`` are those
    of the Ingresses.
    """
    names = {node.name for node in machines}
    addresses = {node.address for node in machines}
    servers = [
        server
        for server in resources.get("servers", [])
        if fields.text(server, "name") in names or fields.text(server, "public_net", "ipv4", "ip") in addresses
    ]
    if not servers:
        return None
    ids = {fields.integer(server, "id") for server in servers}
    balancer = _single_or_none([item for item in resources.get("load_balancers", []) if ids & _target_ids(item)])
    networks = {fields.integer(net, "network") for server in servers for net in fields.items(server, "private_net")}
    network = _single_or_none(
        [item for item in resources.get("networks", []) if fields.integer(item, "id") in networks]
    )
    return DiscoveredProject(
        server_type=_most_common(fields.text(server, "server_type", "name") for server in servers),
        location=_most_common(project.server_location(server) for server in servers),
        image=_most_common(fields.text(server, "image", "name") for server in servers),
        load_balancer=fields.text(balancer, "name"),
        balancer_address=fields.text(balancer, "public_net", "ipv4", "ip"),
        network=fields.text(network, "name"),
        dns=_find_dns_names(resources.get("zones", []), balancer, servers, hosts),
    )


def _find_dns_names(zones: Iterable[Any], balancer: Any, servers: list[Any], hosts: Sequence[str]) -> tuple[str, ...]:
    """Return the names of the load balancer, and those of servers that an Ingress serves.

    Any namespace can claim a host, so a name that points elsewhere is never included.
    """
    entry, *nodes = (fields.text(owner, "public_net", "ipv4", "ip") for owner in (balancer, *servers))
    names = set()
    for zone in zones:
        for record_set in fields.items(zone, "rrsets"):
            name = f"{fields.text(record_set, 'name')}.{fields.text(zone, 'name')}".removeprefix("@.")
            values = {fields.text(record, "value") for record in fields.items(record_set, "records")}
            is_served = any(fnmatchcase(host, name) for host in hosts)
            if values and values <= {entry, *(nodes if is_served else ())}:
                names.add(name)
    return tuple(sorted(names))


def _target_ids(balancer: Any) -> set[int]:
    """Return the ids of a load balancer's target servers, including those selected by label."""
    targets = [
        target for entry in fields.items(balancer, "targets") for target in (entry, *fields.items(entry, "targets"))
    ]
    return {fields.integer(entry, "server", "id") for entry in targets} - {0}


def _single_or_none(candidates: list[Any]) -> Any:
    return candidates[0] if len(candidates) == 1 else None


def _most_common(names: Iterable[str]) -> str:
    counts = Counter(name for name in names if name)
    return counts.most_common(1)[0][0] if counts else ""
