"""Building the reference cluster on new servers, with no tool but SSH."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from typing import Any

from drkit.cluster import k3s
from drkit.cluster.host_keys import write_known_hosts
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import RestoreFailed
from drkit.common.redaction import register_secret
from drkit.common.waiting import NotReady, wait_for
from drkit.config.sections import K3sInstallation, SshConfig
from drkit.providers.base import SERVER, SSH_PORT, DesiredResources, Provider, ProvisionedMachine
from drkit.restore.provision import wait_for_addresses, wait_for_ssh
from drkit.restore.traffic_cutover import unhealthy_targets
from drkit.sources.k3s.restore import install_k3s
from drkit.target.machines import NewNode
from drkit_lab.acceptance.cluster_software import Components
from drkit_lab.generated_files import render_k3s_config
from drkit_lab.packages import KUBERNETES_VERSION
from drkit_lab.workload.artifacts import coredns_patch

K3S_VERSION = f"v{KUBERNETES_VERSION}+k3s1"
DOCUMENTS = 10_000
_READY_SECONDS = 600.0
_FILL = f"""
create table if not exists document as
    select id, md5(random()::text) as body from generate_series(1, {DOCUMENTS}) as id;
alter table document owner to docfast;
"""  # noqa: S608 - a constant


@dataclass(frozen=True)
class BuiltCluster:
    """The public addresses of the control plane and of the load balancer."""

    server: ProvisionedMachine
    balancer: str


def build_cluster(provider: Provider, desired: DesiredResources, ssh: SshConfig, parts: Components) -> BuiltCluster:
    """Create the servers, install k3s, deploy the workload and fill its database.

    Raises:
        DrkitError: the provider refuses a request, or a part does not become ready in ten minutes.
    """
    provider.check(desired)
    provider.ensure_shared_resources(desired)
    # Not in threads: one that waits for a sold-out type would outlast Ctrl-C, and order its server after the removal.
    servers = [provider.ensure_machine(desired, spec.name) for spec in desired.servers]
    assert ssh.known_hosts is not None  # noqa: S101 - the run's own file
    write_known_hosts(ssh.known_hosts, {server.address: server.host_keys for server in servers}, SSH_PORT, others=[])
    shared = {"token": register_secret(secrets.token_hex(16)), **parts.k3s_settings}
    with ExitStack() as stack:
        nodes = [stack.enter_context(closing(SshNode(server.name, server.address, ssh))) for server in servers]
        for node, server in zip(nodes, servers, strict=True):
            wait_for_ssh(node)
            machine = wait_for_addresses(node, "server" if server is servers[0] else "agent", server)
            _start_k3s(node, machine, servers[0].private[0], shared)
        _deploy(nodes[0], [server.name for server in servers], parts)
    balancer = provider.ensure_load_balancer(desired)
    assert balancer is not None  # noqa: S101 - it is part of the plan

    def require_healthy() -> None:
        if problems := unhealthy_targets(provider.target_health(desired), balancer.targets):
            raise NotReady(", ".join(problems))

    wait_for("the load balancer", require_healthy, seconds=_READY_SECONDS, interval=3)
    return BuiltCluster(servers[0], balancer.addresses[0])


def _start_k3s(node: Node, machine: NewNode, first: str, shared: Mapping[str, Any]) -> None:
    settings = {
        **shared,
        "node-name": machine.name,
        "node-ip": machine.internal[0],
        "node-external-ip": machine.external[0],
        "flannel-iface": machine.interface,
    }
    if machine.role == SERVER:
        settings |= {
            "cluster-init": True,
            "advertise-address": first,
            "disable": ["traefik", "servicelb"],
            "node-taint": ["node-role.kubernetes.io/control-plane=true:NoSchedule"],
        }
    else:
        settings["server"] = f"https://{first}:{k3s.API_PORT}"
    install_k3s.ensure_k3s(node, machine.role, K3S_VERSION, K3sInstallation())
    install_k3s.write_private_files(node, {k3s.CONFIG: render_k3s_config(settings)})
    install_k3s.enable_k3s(node, machine.role)


def _deploy(server: Node, nodes: list[str], parts: Components) -> None:
    kubectl = partial(_kubectl_until_done, server)
    apply = ("apply", "--server-side", "--force-conflicts", "--validate=false", "--filename", "-")
    kubectl("wait", "--for=condition=Ready", *(f"node/{name}" for name in nodes))
    kubectl("patch", "-n", "kube-system", "deployment/coredns", "--patch", coredns_patch())
    kubectl(*apply, stdin=parts.operator)
    kubectl(*apply, stdin=parts.render_workload())
    kubectl(
        "wait", "-n", "postgres", "clusters.postgresql.cnpg.io/main-db", "--for=jsonpath={.status.readyInstances}=2"
    )
    primary = kubectl("get", "-n", "postgres", "clusters.postgresql.cnpg.io/main-db", "-o=jsonpath={..currentPrimary}")
    psql = ("psql", "-U", "postgres", "-d", "docfast", "-v", "ON_ERROR_STOP=1", "-c", _FILL)
    kubectl("exec", "-n", "postgres", primary.strip(), "-c", "postgres", "--", *psql)
    kubectl("wait", "--all-namespaces", "--all", "deployments", "--for=condition=Available")


def _kubectl_until_done(server: Node, *arguments: str, stdin: str = "") -> str:
    """Repeat a command while the API, a resource definition or a webhook is still starting."""

    def attempt() -> str:
        try:
            return install_k3s.run_script(server, 'k3s kubectl "$@"', *arguments, stdin=stdin.encode(), deadline=300)
        except RestoreFailed as error:
            raise NotReady(error.message) from error

    return wait_for(f"kubectl {' '.join(arguments[:4])}", attempt, seconds=_READY_SECONDS, interval=3)
