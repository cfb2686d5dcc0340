"""The plan actions that provision servers (``network``, ``server``, ``mark``) and the checks on old and new ones.

The actions are idempotent, because every created resource is labeled with the restore id. They also report which
external settings still refer to the old addresses.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from drkit.cluster.kube import kubeconfig
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.node import Node
from drkit.common import process
from drkit.common.config.sections import Target
from drkit.common.errors import NodeUnreachable, PreflightFailed, RestoreFailed, SourceFailed
from drkit.common.process import DeadlineExceeded
from drkit.providers import factory, first_boot
from drkit.providers.provider import ADOPTED, CREATED, DesiredFirewall, DesiredResources, Provider, ProvisionedServer
from drkit.providers.resource_planner import for_rehearsal, plan_resources
from drkit.restore import old_cluster
from drkit.restore.context import RestoreContext
from drkit.restore.fencing import Fence
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import AGENT, ETCD, MANIFESTS, SERVER, SSH
from drkit.sources.k3s import cluster_topology, details
from drkit.sources.k3s.restore import install_k3s
from drkit.sources.k3s.restore.node_replacement import NewNode, ip_family
from drkit.sources.k3s.restore.server_access import TargetMachines, planned_nodes, server_from_result, server_to_result
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.step_graph import NodeDetails, ReattachDetails, RestorePlan, Role

BOOT_SECONDS = 600.0
"""How long a running server may take to accept SSH and get its private address."""
_SSH_TIMEOUT_SECONDS = 30.0
_POLL_SECONDS = 1.0


@dataclass(frozen=True)
class Infrastructure:
    """Shared state of the steps that provision servers and move traffic.

    Attributes:
        desired: the resources that should exist at the provider.
        topology: the backed-up topology; empty if there is none.
        started_steps: the ids of the steps that earlier attempts started.
    """

    context: RestoreContext
    machines: TargetMachines
    provider: Provider
    desired: DesiredResources
    topology: Mapping[str, Any]
    started_steps: frozenset[str] = frozenset()

    @property
    def fence(self) -> Fence:
        return Fence(self.context.plan.request, self.provider, self.desired, self.probe_old_cluster)

    def provider_name(self, machine: str) -> str:
        """Return the provider's name for a machine of the plan."""
        return next(server.name for server in self.desired.servers if server.node_name == machine)

    def old_addresses(self, machine: str) -> list[str]:
        """Return the Kubernetes addresses of the old node that a machine replaces."""
        node = self.machines.planned[machine].node
        matches = (entry for entry in self.topology.get("nodes") or () if entry["name"] == node)
        old_node: Mapping[str, Any] = next(matches, {})
        addresses = old_node.get("addresses") or ()
        return [entry["address"] for entry in addresses if entry["type"] in {"ExternalIP", "InternalIP"}]

    def old_interface_addresses(self, machine: str) -> set[str]:
        """Return the addresses on the old node's interfaces, which Kubernetes may not have listed."""
        return inventory.host_addresses((self.topology.get("hosts") or {}).get(self.machines.planned[machine].node, {}))

    def probe_old_cluster(self, results: Mapping[str, Mapping[str, Any]]) -> old_cluster.OldClusterState:
        """Collect evidence about the old cluster without changing anything.

        Args:
            results: the results of the completed steps, which show whether new machines have reused old addresses.
        """
        config = self.context.config.cluster
        path = config.kubeconfig
        api = kubeconfig.load_kubeconfig(path).server if isinstance(path, Path) and path.exists() else ""
        ingress = results.get(cluster_plan.BALANCER, {}).get("addresses") or ()
        hosts = self.provider.server_addresses(self.desired) | self.machines.addresses(results) | {*ingress}
        new_addresses = frozenset(address for host in hosts for address in old_cluster.resolve_host(host))
        candidates = old_cluster.list_old_endpoints(config, api, self.topology, old_cluster.resolve_host)
        probed = tuple(endpoint for endpoint in candidates if not endpoint.addresses & new_addresses)
        address_reused = len(probed) < len(candidates)
        urls = [health.url for health in self.context.config.health]
        is_conclusive = partial(
            old_cluster.is_timeout_conclusive, routes=old_cluster.read_routes(), has_health_urls=bool(urls)
        )
        may_have_traffic = self._may_have_traffic(results, address_reused=address_reused)
        answers = () if may_have_traffic else old_cluster.probe_health_urls(urls)
        return old_cluster.OldClusterState(
            probed,
            old_cluster.probe_endpoints(probed),
            self.provider.old_server_statuses(self.desired),
            address_reused=address_reused,
            inconclusive=tuple(endpoint for endpoint in probed if not any(map(is_conclusive, endpoint.addresses))),
            serving=tuple(answer for answer in answers if answer.address not in new_addresses),
        )

    def _may_have_traffic(self, results: Mapping[str, Mapping[str, Any]], *, address_reused: bool) -> bool:
        """Return whether the new cluster may answer the health URLs already, at an old address or through a CDN."""
        started, balancer = self.started_steps.union(results), self.desired.balancer
        if cluster_plan.DNS in started:
            return True
        has_new_address = (
            results.get(cluster_plan.BALANCER, {}).get("outcome") == CREATED and not self.desired.floating_ips
        )
        if cluster_plan.BALANCER in started and not has_new_address:
            return True
        inherits_address = (
            address_reused or self.desired.replace or (balancer is not None and balancer.managed_by_cluster)
        )
        return inherits_address and f"{cluster_plan.START} {self.machines.first}" in started

    def require_servers_exist(self, results: Mapping[str, Mapping[str, Any]]) -> None:
        """Raise ``PreflightFailed`` if a server that an earlier attempt created no longer exists."""
        created = {name: results.get(f"{cluster_plan.PROVISION} {name}") for name in self.machines.planned}
        present = self.provider.server_addresses(self.desired) if any(created.values()) else frozenset()
        missing = [
            name for name, result in created.items() if result and server_from_result(result).address not in present
        ]
        if missing:
            raise PreflightFailed(
                f"{', '.join(missing)}: created by this restore, but no longer exists",
                "delete the remaining resources with --destroy, then restore again without --resume",
            )


class ProvisionSteps:
    """The actions that create the network and the servers."""

    def __init__(self, infra: Infrastructure) -> None:
        self._infra = infra

    def actions(self) -> Mapping[str, StepAction]:
        """Return the actions by name."""
        return {
            cluster_plan.NETWORK: StepAction(self.network, always_run=True),
            cluster_plan.PROVISION: StepAction(self.server),
            cluster_plan.MARK_MACHINE: StepAction(self.mark),
        }

    def preflight(self, restore_id: str, *, results: Mapping[str, Mapping[str, Any]] | None = None) -> None:
        """Check that the resources are available and that the old cluster is not in the way.

        Args:
            results: the step results of earlier attempts.

        Raises:
            PreflightFailed: a resource is unavailable, an existing host has an incompatible k3s, or the old cluster is
                alive and cannot be fenced.
            TargetNotEmpty: k3s has run on an existing host, or another restore owns it.
            ConfigurationError: the target's settings contradict each other.
            ProviderFailed: the provider does not respond.
        """
        infra = self._infra
        for note in infra.provider.check(infra.desired):
            infra.context.reporter.note(note)
        if infra.provider.name == SSH:
            self._check_existing_hosts(restore_id)
        infra.fence.preflight(results or {})

    def _check_existing_hosts(self, restore_id: str) -> None:
        infra = self._infra
        for name, planned in infra.machines.planned.items():
            node = infra.machines.connect(name, infra.provider.ensure_server(infra.desired, infra.provider_name(name)))
            try:
                install_k3s.require_unclaimed(node, restore_id)
                install_k3s.check_k3s_version(node, planned.role, planned.version)
            except (NodeUnreachable, DeadlineExceeded) as error:
                hint = error.hint if isinstance(error, NodeUnreachable) else ""
                raise PreflightFailed(f"{error}; nothing was changed", hint) from error

    def network(self, call: StepCall) -> dict[str, Any]:
        """Create or adopt the resources that the servers share."""
        resources = self._infra.provider.ensure_shared_resources(self._infra.desired)
        for resource in resources:
            if resource.outcome == ADOPTED:
                call.note(f"{resource.kind} {resource.name}: already exists and is adopted")
            elif resource.kind == "network" and _has_cloud_controller(self._infra.topology):
                call.warn(
                    f"the network {resource.name} is new: update the network and token in the Secret kube-system/hcloud"
                    " as soon as the API is up, because no pods are scheduled until Hetzner's cloud controller works"
                )
        return {
            "resources": [
                {"kind": resource.kind, "name": resource.name, "outcome": resource.outcome} for resource in resources
            ]
        }

    def server(self, call: StepCall) -> dict[str, Any]:
        """Create or adopt one server, wait for SSH, pin its host key and determine its addresses."""
        planned = call.step.details_as(NodeDetails)
        infra, name = self._infra, planned.name
        created = infra.provider.ensure_server(infra.desired, infra.provider_name(name))
        node = infra.machines.connect(name, created)
        deadline = time.monotonic() + BOOT_SECONDS
        _wait_for_ssh(node, deadline)

        def trust(server: ProvisionedServer) -> None:
            infra.machines.connect(name, server)

        trusted = first_boot.replace_bootstrap_key(infra.provider, created, node, trust)
        machine = _wait_for_addresses(node, planned.role, trusted, deadline)
        old_addresses = infra.old_addresses(name)
        for line in address_reminders(planned.node, old_addresses, machine.addresses):
            call.reissue(line)
        all_old_addresses = {*old_addresses, *infra.old_interface_addresses(name)}
        for line in firewall_warnings(infra.desired.firewalls, planned.node, all_old_addresses, machine.addresses):
            call.warn(line)
        if name == infra.machines.first:
            for line in api_reminders(infra.context.plan.mode, machine.addresses):
                call.reissue(line)
        return server_to_result(trusted, machine)

    def mark(self, call: StepCall) -> None:
        """Claim a machine for this restore, unless k3s has run on it before."""
        install_k3s.write_marker(self._infra.machines.node(call.step.details_as(NodeDetails).name, call), call.restore)


def _has_cloud_controller(topology: Mapping[str, Any]) -> bool:
    """Return whether Hetzner's cloud controller managed the old nodes, as their ``providerID`` shows."""
    return any(str(node.get("provider_id", "")).startswith("hcloud://") for node in topology.get("nodes") or ())


def _wait_for_ssh(node: Node, deadline: float) -> None:
    while True:
        try:
            node.run(["true"], deadline=_SSH_TIMEOUT_SECONDS)
        except (NodeUnreachable, DeadlineExceeded) as error:
            if time.monotonic() > deadline:
                raise RestoreFailed(
                    f"{node.name} exists, but SSH login did not succeed within {BOOT_SECONDS:.0f} s: {error}",
                    "check the server's console, then retry with --resume or start over after --destroy",
                ) from error
            process.pause(_POLL_SECONDS)
        else:
            return


def _wait_for_addresses(node: Node, role: Role, server: ProvisionedServer, deadline: float) -> NewNode:
    """Wait for the server's private interface, which may come up after the public one."""
    while True:
        try:
            host = inventory.inspect_host(node)
        except SourceFailed as error:
            raise RestoreFailed(error.message, error.hint) from error
        new_node = build_new_node(server, role, host)
        if new_node is not None:
            return new_node
        if time.monotonic() > deadline:
            raise RestoreFailed(
                f"{node.name}: none of its interfaces has the address {', '.join(server.private)}",
                "use an image that configures the private network through DHCP, as Hetzner's images do",
            )
        process.pause(_POLL_SECONDS)


def build_new_node(server: ProvisionedServer, role: Role, host: Mapping[str, Any]) -> NewNode | None:
    """Choose a new node's addresses, or return None if its internal address is not on an interface yet.

    Args:
        host: the interfaces and routes that the machine reports.
    """
    interfaces = {
        address.partition("/")[0]: str(link["name"]) for link in host["interfaces"] for address in link["addresses"]
    }
    internal = tuple(_first_per_family(server.private))
    if internal and internal[0] not in interfaces:
        return None
    if not internal:
        public = tuple(_first_per_family(address for address in server.public if address in interfaces))
        internal = public or _default_route_addresses(host, interfaces)
    if not internal:
        return None
    external, interface = tuple(_first_per_family(server.public)), interfaces[internal[0]]
    return NewNode(server.name, role, internal, external, interface, provider_id=server.provider_id)


def _first_per_family(addresses: Iterable[str]) -> Iterator[str]:
    seen: set[int] = set()
    for address in addresses:
        family = ip_family(address)
        if family and family not in seen:
            seen.add(family)
            yield address


def _default_route_addresses(host: Mapping[str, Any], interfaces: Mapping[str, str]) -> tuple[str, ...]:
    """Return the addresses of the default route's interface, which k3s uses if ``--node-ip`` is unset."""
    device = next((route.get("dev") for route in host["routes"] if route.get("dst") == "default"), None)
    return tuple(_first_per_family(address for address, interface in interfaces.items() if interface == device))


def address_reminders(node: str, before: Sequence[str], after: Sequence[str]) -> Iterator[str]:
    """Yield a reminder to update external references if a node's addresses have changed."""
    obsolete = [address for address in before if address not in after]
    if obsolete:
        new = ", ".join(after)
        yield f"firewall entries, allow-lists and known_hosts for {node} ({', '.join(obsolete)}): now at {new}"


def firewall_warnings(
    firewalls: Iterable[DesiredFirewall], node: str, before: Collection[str], after: Sequence[str]
) -> Iterator[str]:
    """Yield a warning for each provider firewall whose rules list a node's old addresses.

    Without a private network, nodes cannot reach each other until the rules allow the new public addresses.
    """
    obsolete = set(before) - set(after)
    for firewall in firewalls:
        ranges = {cidr for rule in firewall.rules for cidr in (*rule.source_ips, *rule.destination_ips)}
        stale = sorted(cidr for cidr in ranges if cidr.removesuffix("/32").removesuffix("/128") in obsolete)
        if stale:
            new = ", ".join(after)
            yield f"the firewall {firewall.name} lists {', '.join(stale)} of the old {node}: also allow {new}"


def api_reminders(mode: str, addresses: Sequence[str]) -> Iterator[str]:
    """Yield reminders to update the clients of the API, given the first server's addresses."""
    api = ", ".join(addresses)
    if mode == MANIFESTS:
        yield f"every kubeconfig, such as CI's: the cluster has new certificates, and its API is at {api}"
        yield "service account tokens used outside the cluster: they are no longer valid"
    else:
        yield f"every kubeconfig, such as CI's, that contains an old server address: the API is at {api}"
    yield "drkit.yaml: cluster (servers, kubeconfig), if it refers to the old machines"


def load_infrastructure(context: RestoreContext, machines: TargetMachines, restore_id: str) -> Infrastructure:
    """Read the backed-up topology and set up the provider for one restore.

    Raises:
        ConfigurationError: the target's servers or SSH key are not configured.
        VerificationFailed: the topology does not match its checksum.
    """
    name = context.plan.target
    topology = cluster_topology.read_topology(context.vaults, context.sources.get(details.TOPOLOGY))
    desired = resources_for_plan(
        context.plan, context.config.targets[name], topology, restore_id, machines.public_keys()
    )
    return Infrastructure(
        context, machines, factory.create_provider(context.config, name, context.reporter), desired, topology
    )


def resources_for_plan(
    plan: RestorePlan, target: Target, topology: Mapping[str, Any], restore_id: str, keys: Sequence[str]
) -> DesiredResources:
    """Return the provider resources that a plan needs.

    Args:
        keys: the public SSH keys to authorize on new servers.

    Raises:
        ConfigurationError: the target's configuration is incomplete.
    """
    nodes = planned_nodes(plan)
    by_role = {role: [name for name, node in nodes.items() if node.role == role] for role in (SERVER, AGENT)}
    # Take the machine names from the plan, because the target may omit them and rely on the backup.
    overrides = {"provider": target.provider or SSH, "servers": by_role[SERVER], "agents": by_role[AGENT]}
    desired = plan_resources(
        topology,
        target.model_copy(update=overrides),
        restore_id,
        keys,
        section=f"targets.{plan.target}",
        replace=plan.request.replace,
        replaced_nodes={name: node.node for name, node in nodes.items()},
    )
    # A backup without access to the API has no list of PersistentVolumes, and its datastore may use any volume.
    if plan.mode != ETCD or "volumes" in topology:
        reattached = plan.details_of(cluster_plan.REATTACH, ReattachDetails)
        desired = replace(desired, volumes=reattached[0].ids if reattached else ())
    expires = plan.request.expires
    return for_rehearsal(desired, expires) if expires else desired
