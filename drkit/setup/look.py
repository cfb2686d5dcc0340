"""Discover the cluster's nodes, databases, health URLs and Hetzner project for ``drkit init``.

Discovery is read-only and uses short timeouts. Anything that is missing or unreachable is recorded in the result, which
contains no secrets.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from drkit import process
from drkit.cluster import api, cnpg, kubeconfig, members
from drkit.cluster.k3s import KUBECONFIG
from drkit.cluster.reach import reach
from drkit.cluster.ssh import SshNode
from drkit.cluster.transport import Limits
from drkit.config.model import Ssh
from drkit.errors import DrkitError
from drkit.masking import register
from drkit.setup import project
from drkit.setup.found import TOKEN_VARIABLE, Found, Login, Machine, Missing, Postgres
from drkit.setup.pages import pages
from drkit.sources import cnpg as databases
from drkit.topology import hetzner

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from typing import TypeVar

    from drkit.cluster.api import HttpApi
    from drkit.cluster.cnpg import PostgresCluster
    from drkit.cluster.kube import Object
    from drkit.cluster.members import Member
    from drkit.setup.found import Page, Project

    T = TypeVar("T")

_HASTY = Limits(connections=4, rate=50.0, connect_seconds=3.0, read_seconds=10.0, attempts=1)
_LOGIN_SECONDS = 20.0
_SIDE_BY_SIDE = 8
_KUBECONFIG = "KUBECONFIG"
_INGRESSES = "/apis/networking.k8s.io/v1/ingresses"


@dataclass(frozen=True)
class Asked:
    """The options of ``drkit init``.

    Attributes:
        kubeconfig: None searches the default locations.
        environment: the source of $KUBECONFIG, $HOME and $HCLOUD_TOKEN.
    """

    name: str = "k3s"
    kubeconfig: Path | None = None
    login: Login = field(default_factory=Login)
    vault: str = ""
    environment: Mapping[str, str] = field(default_factory=lambda: os.environ, repr=False)


class _Search:
    """Collects failed lookups in order."""

    def __init__(self) -> None:
        self.missing: list[Missing] = []

    def try_(self, what: str, look: Callable[[], T], otherwise: T) -> T:
        """Return the result of ``lookup``. If it fails, record the failure and return ``default``."""
        try:
            return look()
        except DrkitError as error:
            self.missing.append(Missing(what, error.message, error.hint))
        except process.DeadlineExceeded as error:
            self.missing.append(Missing(what, str(error)))
        return otherwise


def look(asked: Asked) -> Found:
    """Discover everything that can be found, and record the rest as missing."""
    search = _Search()
    file, kube = _api(asked, search)
    node_objects: list[Object] = search.try_("nodes", lambda: members.nodes(kube), []) if kube else []
    machines = _logged_in(members.members((), node_objects), asked.login, search)
    cloud_project = _project(asked, machines, search)
    postgres: tuple[Postgres, ...] = ()
    probes: tuple[Page, ...] = ()
    if kube:
        postgres = _postgres(kube, search)
        probes = _pages(kube, search)
    return Found(
        asked.name,
        file,
        asked.login,
        machines,
        postgres,
        probes,
        cloud_project,
        asked.vault,
        tuple(search.missing),
    )


def places(asked: Asked) -> tuple[Path, ...]:
    """Return the paths to search for a kubeconfig, in order."""
    if asked.kubeconfig is not None:
        return (asked.kubeconfig,)
    paths = asked.environment.get(_KUBECONFIG, "")
    if paths:
        return tuple(Path(path) for path in paths.split(os.pathsep) if path)
    home = asked.environment.get("HOME", "")
    return (*((Path(home) / ".kube/config",) if home else ()), Path(KUBECONFIG))


def _api(asked: Asked, search: _Search) -> tuple[Path | None, HttpApi | None]:
    """Return the first working kubeconfig and its client, or else the first existing one and None."""
    existing = [path for path in places(asked) if path.exists()]
    if not existing:
        searched = ", ".join(map(str, places(asked)))
        hint = "copy /etc/rancher/k3s/k3s.yaml from a server, mode 0600, and put the server's address into it"
        search.missing.append(Missing("kubeconfig", f"looked for {searched}", hint))
        return None, None
    first: Path | None = None
    for file in existing:
        kube = search.try_(f"kubeconfig {file}", lambda file=file: _connected(file), None)  # type: ignore[misc]
        if kube is not None:
            return file.absolute(), kube
        first = first or file.absolute()
    return first, None


def _connected(file: Path) -> HttpApi:
    kube = api.connect(kubeconfig.read(file), _HASTY)
    kube.get("/version")
    return kube


def _logged_in(found: Sequence[Member], login: Login, search: _Search) -> tuple[Machine, ...]:
    """Test root login on all nodes concurrently."""
    with ThreadPoolExecutor(_SIDE_BY_SIDE, "discover") as pool:
        problems = list(pool.map(lambda member: _trouble(member, login), found))
    discovered = []
    for member, problem in zip(found, problems, strict=True):
        discovered.append(Machine(member.name, member.address, member.is_server, problem.why if problem else ""))
        if problem is not None:
            search.missing.append(problem)
    return tuple(discovered)


def _trouble(member: Member, login: Login) -> Missing | None:
    subject = f"SSH to {member.name}"
    ssh = Ssh(user=login.user or None, key=login.key, known_hosts=login.known_hosts, port=login.port)
    node = reach(member.name, member.address, ssh)
    try:
        result = node.run(["id", "-u"], deadline=_LOGIN_SECONDS)
    except DrkitError as error:
        return Missing(subject, error.message, error.hint)
    except process.DeadlineExceeded as error:
        return Missing(subject, str(error))
    finally:
        if isinstance(node, SshNode):
            node.close()
    if result.stdout.strip() != b"0":
        return Missing(subject, "the SSH user is not root", "log in as root: --ssh-user root")
    return None


def _postgres(connected: HttpApi, search: _Search) -> tuple[Postgres, ...]:
    clusters: list[PostgresCluster] = search.try_("CloudNativePG", lambda: cnpg.clusters(connected), [])
    with ThreadPoolExecutor(_SIDE_BY_SIDE, "discover") as pool:
        return tuple(pool.map(lambda cluster: _databases(connected, cluster, search), clusters))


def _databases(connected: HttpApi, cluster: PostgresCluster, search: _Search) -> Postgres:
    """List a cluster's databases if its primary is available, without waiting for a failover."""

    def query() -> tuple[str, ...]:
        primary = cnpg.primary_now(connected, cluster)
        return () if isinstance(primary, str) else tuple(databases.databases(connected, cluster))

    return Postgres(str(cluster), search.try_(f"databases of {cluster}", query, ()))


def _pages(connected: HttpApi, search: _Search) -> tuple[Page, ...]:
    def list_ingresses() -> Iterator[Object]:
        for page in connected.pages(_INGRESSES):
            yield from page["items"]

    return pages(search.try_("Ingresses", lambda: list(list_ingresses()), []))


def _project(asked: Asked, machines: Sequence[Machine], search: _Search) -> Project | None:
    token = asked.environment.get(TOKEN_VARIABLE, "")
    if not token:
        hint = f"if the servers are at Hetzner: export {TOKEN_VARIABLE}=…, and run it again"
        search.missing.append(Missing("Hetzner Cloud project", f"${TOKEN_VARIABLE} is not set", hint))
        return None
    register(token)
    resources = search.try_("Hetzner Cloud project", lambda: hetzner.read(token, hetzner.endpoint()), None)
    matched = None if resources is None else project.of_cluster(resources, machines)
    if resources is not None and matched is None:
        search.missing.append(
            Missing("Hetzner Cloud project", "none of its servers belongs to the cluster", "check the token")
        )
    return matched
