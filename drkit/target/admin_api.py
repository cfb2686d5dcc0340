"""Admin access to the target's API. The credentials are read over SSH and stay in memory."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import KW_ONLY, dataclass
from functools import partial
from pathlib import Path
from typing import cast

from drkit.cluster import lease
from drkit.cluster.k3s import KUBECONFIG, api_port
from drkit.cluster.kube import kubeconfig
from drkit.cluster.kube.client import HttpApi, connect
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.kubeconfig import ApiAccess
from drkit.cluster.kube.transport import BULK_LIMITS, FAIL_FAST_LIMITS, RequestLimits
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_node, is_port_open
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import ClusterBusy, PreflightFailed, RestoreFailed
from drkit.common.text_format import join_host_port
from drkit.config.sections import LiveTarget, Server, SshConfig, Target
from drkit.providers.base import SSH_PORT
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.results import StepResult
from drkit.target.machines import TargetMachines


@dataclass(frozen=True)
class ApiHost:
    """A k3s server, its address as seen from this machine, and the path of its kubeconfig."""

    node: Node
    address: str
    kubeconfig: str
    _: KW_ONLY
    direct: bool = False
    """Whether ``address`` is known to lead to this server from here. Otherwise only SSH is used: the live cluster may
    have the same address, and after an etcd restore it also has the same CA, so TLS cannot tell the two apart."""


class ConfiguredApi(StepResult):
    """The result of the step that configures the first server: where k3s will write its kubeconfig."""

    unmasked = ("kubeconfig",)

    kubeconfig: str


def admin_api(call: StepCall) -> HttpApi:
    """Return the client for the target's API; see ``AdminApi.api``."""
    return call.context.shared(AdminApi).api(call)


class AdminApi:
    """A lazily opened admin connection to the target cluster. Thread-safe.

    The API is reached directly if that is safe (``ApiHost.direct``) and its port is open, otherwise through SSH.
    The lease of a cluster that was running before the restore is acquired on first use.
    """

    def __init__(self, context: RestoreContext) -> None:
        self._context = context
        self._machines = context.shared(TargetMachines)
        self._lock = threading.Lock()
        self._api: HttpApi | None = None
        self._reader: HttpApi | None = None
        self._tunnel: tuple[str, int] | None = None
        self._lease: lease.HeldLease | None = None

    def api(self, call: StepCall) -> HttpApi:
        """Return the API client, reconnecting if the SSH tunnel has dropped.

        Raises:
            RestoreFailed: the server has no kubeconfig.
            NodeUnreachable: the server does not respond.
            ClusterBusy: a drill or another restore holds the lease, or has taken it over.
        """
        with self._lock:
            tunnel_is_down = self._tunnel is not None and not is_port_open(*self._tunnel)
            if self._api is None or tunnel_is_down:
                client, self._tunnel = self._open()
                if self._lease is not None:
                    self._lease.reconnect(client(FAIL_FAST_LIMITS))
                elif not self._context.plan.mode.is_rebuild:
                    acquisition = lease.acquire_lease(
                        client(FAIL_FAST_LIMITS), f"restore {call.context.restore_id}", on_wait=call.note
                    )
                    self._lease = self._context.stack.enter_context(acquisition)
                self._api = client(BULK_LIMITS)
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
        with self._lock:
            return self._open()[0](FAIL_FAST_LIMITS)

    def reader(self) -> HttpApi:
        """Return a client for looking at a running cluster before the first step. It acquires no lease."""
        with self._lock:
            self._reader = self._reader or self._open()[0](BULK_LIMITS)
            return self._reader

    def _open(self) -> tuple[Callable[[RequestLimits], HttpApi], tuple[str, int] | None]:
        context = self._context
        if uses_kubeconfig(context.target):
            return lambda limits: cast("HttpApi", connect_cluster(context.config.cluster, limits)), None
        access, tunnel = open_api_access(self._locate(), context.stack)
        return partial(connect, access), tunnel

    def _locate(self) -> ApiHost:
        context = self._context
        machines = self._machines
        if not context.plan.mode.is_rebuild:
            for name, server in machines.rebuilt_earlier().items():
                return ApiHost(machines.connect(name, server), server.address, KUBECONFIG)
            return find_existing_api_host(context.target, context.plan.target, machines.ssh, context.stack)
        # The SSH host key identifies the machine at an address only without jump host and port forwarding.
        direct = not machines.ssh.jump and machines.ssh.port in {None, SSH_PORT}
        (configured,) = context.results_of(ConfiguredApi)
        address = machines.created[machines.first].server.address
        return ApiHost(machines.node(machines.first), address, configured.kubeconfig, direct=direct)


def uses_kubeconfig(target: Target) -> bool:
    """Return whether only ``cluster.kubeconfig`` reaches a target. It is the last resort: it may be read-only."""
    return isinstance(target, LiveTarget) and target.has_cluster and not target.servers


def find_existing_api_host(settings: Target, target: str, ssh: SshConfig, stack: ExitStack) -> ApiHost:
    """Return the first server of an existing target that has a configured address.

    Raises:
        PreflightFailed: no server of the target has an address.
    """
    for server in settings.servers:
        if isinstance(server, Server) and server.address:
            node = connect_node(server.name, server.address, ssh)
            if isinstance(node, SshNode):
                stack.callback(node.close)
            return ApiHost(node, server.address, KUBECONFIG, direct=not ssh.jump)
    raise PreflightFailed(
        f"no server address configured for target {target}",
        f"add it: targets: {{{target}: {{servers: [{{name: k3s-1, address: 198.51.100.7}}]}}}}",
    )


def open_api_access(server: ApiHost, stack: ExitStack) -> tuple[ApiAccess, tuple[str, int] | None]:
    """Return the admin credentials and, if an SSH tunnel had to be opened, its local host and port.

    Raises:
        RestoreFailed: the server has no kubeconfig.
        NodeUnreachable: the server does not respond.
    """
    host = server.address
    port = api_port(server.node.read(server.kubeconfig) or b"")
    tunnel = None
    if not (server.direct and is_port_open(host, port)):
        host, port = tunnel = stack.enter_context(server.node.forward("127.0.0.1", port))
    return read_admin_access(server.node, server.kubeconfig, f"https://{join_host_port(host, port)}"), tunnel


def read_admin_access(node: Node, path: str, server: str) -> ApiAccess:
    """Read a server's admin kubeconfig without writing it to the local disk.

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
