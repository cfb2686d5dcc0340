"""Checks of the cluster: API, nodes, databases, volumes and RBAC permissions.

The required permissions are read from ``drkit/cluster/rbac*.yaml`` and tested with SelfSubjectAccessReviews, which
every account may create and the API server does not store
(https://kubernetes.io/docs/reference/access-authn-authz/authorization/#checking-api-access).
"""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING

from drkit.checks import clocks, rights
from drkit.checks.result import Look, Seen
from drkit.cluster import cnpg
from drkit.cluster.reach import reach
from drkit.cluster.ssh import SshNode
from drkit.cluster.transport import Limits
from drkit.datastore import look as datastore
from drkit.errors import SourceFailed
from drkit.process import DeadlineExceeded, tail
from drkit.sources import claim
from drkit.sources import cluster as clusters
from drkit.sources import cnpg as databases

if TYPE_CHECKING:
    from drkit.cluster.api import HttpApi
    from drkit.cluster.cnpg import PostgresCluster
    from drkit.cluster.members import Member
    from drkit.cluster.node import Node
    from drkit.config.model import Config

_SECONDS = 30.0
_DATABASES_SECONDS = cnpg.WAIT_SECONDS + 30.0
_LIMITS = Limits(connections=8, rate=50.0, connect_seconds=5.0, read_seconds=20.0, attempts=2)
_LISTED = "/api/v1/secrets"
"""The resource that an account with too few permissions is most likely to be denied."""


def looks(config: Config) -> list[Look]:
    """Return the checks of the cluster, including one for each node that the API lists.

    Raises:
        ConfigurationError: the kubeconfig is invalid.
    """
    api = clusters.connect(config.cluster, _LIMITS)
    checks = [Look("cluster API", partial(_api, api))] if api else []
    machines = clusters.machines_of(config.cluster, api)
    checks += [Look(f"node {machine.name}", partial(_machine, config, machine)) for machine in machines]
    if api:
        checks.append(Look("databases in the cluster", partial(_databases, api), _DATABASES_SECONDS))
        if config.volumes:
            checks.append(Look("volumes", partial(_volumes, config, api)))
        checks += rights.looks(config, api)
    return checks


def _api(connected: HttpApi) -> str:
    version = connected.get("/version").get("gitVersion", "of unknown version")
    discovery = connected.discover()
    next(iter(connected.pages(_LISTED)))
    unavailable = f"; unavailable API groups: {', '.join(sorted(discovery.failed))}" if discovery.failed else ""
    return f"{connected.server}: Kubernetes {version}, {len(discovery.resources)} kinds of objects{unavailable}"


def _machine(config: Config, machine: Member) -> Seen:
    node = reach(machine.name, machine.address, config.cluster.ssh)
    try:
        return _seen(node, machine)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{machine.name}: {error}", "check the load on the node: uptime, dmesg") from error
    finally:
        if isinstance(node, SshNode):
            node.close()


def _seen(node: Node, machine: Member) -> Seen:
    details = [_asked(node, ["k3s", "--version"] if machine.is_server else ["uname", "-srm"])]
    user = _asked(node, ["id", "-u"])
    if user != "0":
        raise SourceFailed(
            f"{machine.name}: {machine.address}: drkit logs in as uid {user}, but needs root",
            "set cluster: {ssh: {user: root}} and add drkit's key to /root/.ssh/authorized_keys on the node",
        )
    if machine.is_server:
        details.append(f"datastore: {datastore.decide(datastore.look(node))}")
    before = time.time()
    remote_time = _asked(node, ["date", "+%s.%N"])
    skew = clocks.skew(before, remote_time, time.time())
    details += [str(skew)] if skew else []
    skewed = skew is not None and skew.bad
    return Seen(f"{machine.address}: {'; '.join(details)}", warning=skewed, hint=clocks.HINT if skewed else "")


def _asked(node: Node, argv: list[str]) -> str:
    result = node.run(argv, deadline=_SECONDS)
    if result.status != 0:
        raise SourceFailed(
            f"{node.name}: {argv[0]} exited with status {result.status}: {tail(result.stderr)}",
            "cluster.servers must list only nodes that run k3s server" if argv[0] == "k3s" else "",
        )
    lines = result.stdout.decode(errors="replace").splitlines()
    return lines[0] if lines else "no output"


def _volumes(config: Config, connected: HttpApi) -> str:
    """Locate the selected claims. Access to their nodes has its own checks."""
    sources = claim.claim_sources(config.volumes, connected, lambda _: None)
    if not sources:
        raise SourceFailed("volumes: no claim has these labels", "list the claims: kubectl get pvc -A --show-labels")
    return "; ".join(f"{'/'.join(source.claim)} on {source.located()[1]}" for source in sources)


def _databases(connected: HttpApi) -> str:
    postgres_clusters = cnpg.clusters(connected)
    return "; ".join(_of(connected, cluster) for cluster in postgres_clusters) or "no CloudNativePG cluster"


def _of(connected: HttpApi, cluster: PostgresCluster) -> str:
    return f"{cluster}: {', '.join(databases.databases(connected, cluster))}"
