"""Admin access to the target's API. The credentials are read over SSH and stay in memory.

The steps of a restore call ``admin_api``. If the target is a running cluster, the first call also acquires its *lease*:
a Kubernetes Lease that keeps drills and other restores away until this attempt ends.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import KW_ONLY, dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple, cast

from drkit.cluster import lease
from drkit.cluster.k3s import KUBECONFIG, api_port
from drkit.cluster.kube import kubeconfig
from drkit.cluster.kube.client import HttpApi, connect
from drkit.cluster.kube.connect import bound_to, connect_cluster
from drkit.cluster.kube.kubeconfig import ApiAccess
from drkit.cluster.kube.transport import BULK_LIMITS, FAIL_FAST_LIMITS, RequestLimits
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_node, is_port_open
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import ClusterBusy, PreflightFailed, RestoreFailed
from drkit.common.text_format import join_host_port
from drkit.config.sections import LiveTarget, Server, SshConfig, Target
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.results import StepResult
from drkit.target.machines import TargetMachines

Tunnel = tuple[str, int]
"""The host and port on this machine that SSH forwards to the API server."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ApiMachine:
    """A k3s server, its address as seen from this machine, and the path of its kubeconfig."""

    node: Node
    address: str
    kubeconfig: str
    _: KW_ONLY
    direct: bool = False
    """Whether ``address`` is known to lead to this node from here. Otherwise only SSH is used: the live cluster may
    have the same address, and after an etcd restore it also has the same CA, so TLS cannot tell the two apart."""


class ConfiguredApi(StepResult):
    """The result of the step that configures the first k3s server: where k3s will write its kubeconfig."""

    unmasked = ("kubeconfig",)

    kubeconfig: str


class _ApiRoute(NamedTuple):
    """An open route to the API server. Clients with different limits can share it."""

    create_client: Callable[[RequestLimits], HttpApi]
    tunnel: Tunnel | None


def admin_api(call: StepCall) -> HttpApi:
    """Return the client for the target's API. The first call may wait for the lease; see ``AdminApi.api``.

    In a cluster that was there before the restore, only a step with a stake can write through it.
    """
    api = call.context.shared(AdminApi).api(call)
    may_write = call.context.plan.mode.is_rebuild or bool(call.step.stakes)

    return api if may_write else api.read_only()


class AdminApi:
    """A lazily opened admin connection to the target cluster. Thread-safe.

    The API is reached directly if that is safe (``ApiMachine.direct``) and its port is open, otherwise through SSH.
    The lease of a cluster that was running before the restore is acquired on first use.
    """

    def __init__(self, context: RestoreContext) -> None:
        self._context = context
        self._machines = context.shared(TargetMachines)

        self._lock = threading.Lock()
        self._api: HttpApi | None = None
        self._reader: HttpApi | None = None
        self._tunnel: Tunnel | None = None
        self._lease: lease.HeldLease | None = None

    def api(self, call: StepCall) -> HttpApi:
        """Return the API client, reconnecting if the SSH tunnel has dropped.

        Raises:
            RestoreFailed: the k3s server has no kubeconfig.
            NodeUnreachable: the k3s server does not respond.
            ClusterBusy: a drill or another restore holds the lease, or has taken it over.
        """
        with self._lock:
            tunnel_is_down = self._tunnel is not None and not is_port_open(*self._tunnel)
            if tunnel_is_down:
                _log.info("reconnecting to the API server: the SSH tunnel has dropped")

            if self._api is None or tunnel_is_down:
                route = self._open_route()
                self._tunnel = route.tunnel
                self._hold_lease(route, call)
                self._api = route.create_client(BULK_LIMITS)

            if self._lease is not None and self._lease.lost:
                raise ClusterBusy(
                    "the restore stopped because the cluster's lease was lost: " + self._lease.lost,
                    "wait until no other drill or restore is using the cluster",
                )

            return self._api

    def diagnostic_api(self) -> HttpApi | None:
        """Return a client that gives up quickly and needs no lease, or None if the API has not come up yet."""
        has_started = any(step.starts_pods and step.id in self._context.results for step in self._context.plan.steps)
        if self._api is None and not has_started:
            return None

        return self.fail_fast_reader()

    def fail_fast_reader(self) -> HttpApi:
        """Return a client for looking at a cluster that may be down. It gives up quickly, and acquires no lease."""
        with self._lock:
            return self._open_route().create_client(FAIL_FAST_LIMITS)

    def reader(self) -> HttpApi:
        """Return a client for looking at a running cluster before the first step. It acquires no lease."""
        with self._lock:
            if self._reader is None:
                self._reader = self._open_route().create_client(BULK_LIMITS)

            return self._reader

    def _hold_lease(self, route: _ApiRoute, call: StepCall) -> None:
        """Acquire the cluster's lease, or move its renewals to a new route. Starting the API needs no lease."""
        repair = self._context.survey.repair
        starts_api = self._context.plan.mode.is_rebuild or (repair is not None and not repair.has_api)

        if self._lease is not None:
            self._lease.reconnect(route.create_client(FAIL_FAST_LIMITS))
        elif not starts_api:
            client = route.create_client(FAIL_FAST_LIMITS)
            acquisition = lease.acquire_lease(client, f"restore {call.context.restore_id}", on_wait=call.note)
            self._lease = self._context.stack.enter_context(acquisition)

    def _open_route(self) -> _ApiRoute:
        if uses_kubeconfig(self._context.target) and not self._context.survey.repair:
            _log.info("reaching the API server through cluster.kubeconfig: no k3s server is configured")
            return _ApiRoute(self._connect_with_kubeconfig, tunnel=None)

        access, tunnel = open_api_access(self._locate(), self._context.stack)
        return _ApiRoute(partial(self._connect_as_admin, access), tunnel)

    def _connect_as_admin(self, access: ApiAccess, limits: RequestLimits) -> HttpApi:
        api = connect(access, limits)
        is_live_cluster = isinstance(self._context.target, LiveTarget)
        return bound_to(self._context.config.cluster, api) if is_live_cluster else api

    def _connect_with_kubeconfig(self, limits: RequestLimits) -> HttpApi:
        return cast("HttpApi", connect_cluster(self._context.config.cluster, limits))

    def _locate(self) -> ApiMachine:
        """Return the k3s server whose API and admin kubeconfig the restore uses."""
        context = self._context
        machines = self._machines

        if survivor := machines.surviving_server:
            return ApiMachine(machines.existing_node(survivor), survivor.address, KUBECONFIG)

        if context.plan.machines:
            direct = machines.is_reached_directly and not context.policies.isolates_workloads
            (configured,) = context.results_of(ConfiguredApi)
            address = machines.created[machines.first].server.address
            return ApiMachine(machines.node(machines.first), address, configured.kubeconfig, direct=direct)

        if rebuilt := machines.rebuilt_earlier():
            name, first_server = next(iter(rebuilt.items()))
            _log.info("using the API server on %s: the target's last rebuild created it", name)
            return ApiMachine(machines.connect(name, first_server), first_server.address, KUBECONFIG)

        return find_existing_api_machine(context.target, context.plan.target, machines.ssh, context.stack)


def uses_kubeconfig(target: Target) -> bool:
    """Return whether only ``cluster.kubeconfig`` reaches a target.

    That is the case for the target ``here``, the cluster that is backed up, if no k3s server is configured. Otherwise
    the admin kubeconfig of a k3s server is preferred, because ``cluster.kubeconfig`` may be read-only.
    """
    return isinstance(target, LiveTarget) and target.has_cluster and not target.servers


def find_existing_api_machine(settings: Target, target: str, ssh: SshConfig, stack: ExitStack) -> ApiMachine:
    """Return the first k3s server of an existing target that has a configured address.

    Args:
        target: the target's name, for messages.
        stack: closes the SSH connection.

    Raises:
        PreflightFailed: no k3s server of the target has an address.
    """
    for server in settings.servers:
        if isinstance(server, Server) and server.address:
            node = connect_node(server.name, server.address, ssh)
            if isinstance(node, SshNode):
                stack.callback(node.close)
            return ApiMachine(node, server.address, KUBECONFIG, direct=not ssh.jump)

    raise PreflightFailed(
        f"no address of a k3s server is configured for target {target}",
        f"add it: targets: {{{target}: {{servers: [{{name: k3s-1, address: 198.51.100.7}}]}}}}",
    )


def open_api_access(server: ApiMachine, stack: ExitStack) -> tuple[ApiAccess, Tunnel | None]:
    """Return the admin credentials, and the SSH tunnel if one had to be opened. ``stack`` closes the tunnel.

    Raises:
        RestoreFailed: the k3s server has no kubeconfig.
        NodeUnreachable: the k3s server does not respond.
    """
    host = server.address
    port = api_port(server.node.read(server.kubeconfig) or b"")

    tunnel = None
    if not (server.direct and is_port_open(host, port)):
        reason = "its port is closed" if server.direct else "its address may lead to another cluster"
        _log.info("reaching the API server through SSH: %s", reason)
        tunnel = stack.enter_context(server.node.forward("127.0.0.1", port))
        host, port = tunnel

    url = f"https://{join_host_port(host, port)}"
    return read_admin_access(server.node, server.kubeconfig, url), tunnel


def read_admin_access(node: Node, path: str, server: str) -> ApiAccess:
    """Read a k3s server's admin kubeconfig without writing it to the local disk.

    Args:
        server: the URL of the API as seen from this machine.

    Raises:
        RestoreFailed: the kubeconfig does not exist.
        ConfigurationError: the kubeconfig is invalid.
    """
    content = node.read(path)
    if content is None:
        raise RestoreFailed(f"{node.name}: {path} not found", "k3s server writes this file once its API is up")

    return kubeconfig.parse_remote_kubeconfig(Path(path), content, server)
