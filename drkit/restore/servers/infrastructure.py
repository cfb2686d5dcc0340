"""The provider resources that a restore needs, and the safety checks on the old and new servers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from drkit.cluster.kube import kubeconfig
from drkit.cluster.nodes import host_facts
from drkit.common.errors import PreflightFailed
from drkit.points import archive_reader
from drkit.providers import factory
from drkit.providers.provider import CREATED
from drkit.providers.resource_planner import for_rehearsal, plan_resources
from drkit.restore import old_cluster
from drkit.restore.engine.step_details import ReattachDetails
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import AGENT, ETCD, SERVER, SSH
from drkit.restore.servers.server_access import planned_nodes, server_from_result

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.common.config.sections import Target
    from drkit.providers.desired_resources import DesiredResources
    from drkit.providers.provider import Provider
    from drkit.restore.context import RestoreContext
    from drkit.restore.engine.step_graph import RestorePlan
    from drkit.restore.request import RestoreRequest
    from drkit.restore.servers.server_access import TargetMachines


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
    def request(self) -> RestoreRequest:
        return self.context.plan.request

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
        return host_facts.host_addresses(
            (self.topology.get("hosts") or {}).get(self.machines.planned[machine].node, {})
        )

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
            old_cluster.silence_is_evidence, routes=old_cluster.read_routes(), has_health_urls=bool(urls)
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

    def require_still_dead(self, results: Mapping[str, Mapping[str, Any]]) -> None:
        """Check the old cluster again before traffic is moved: minutes may have passed since fencing.

        Raises:
            PreflightFailed: the old cluster is alive.
        """
        if self.request.old_is_dead:
            return
        fenced = results.get(cluster_plan.FENCE, {}).get("powered_off", ())
        blocker = old_cluster.objection_to_cutover(self.probe_old_cluster(results), fenced)
        if blocker is not None:
            raise PreflightFailed(*blocker)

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

    def require_old_cluster_dead(
        self, results: Mapping[str, Mapping[str, Any]], *, must_be_off: bool = False
    ) -> old_cluster.OldClusterState:
        """Check that the old cluster is dead or may be powered off, and return the evidence.

        Args:
            must_be_off: the old cluster has to be off before the new one starts.

        Raises:
            PreflightFailed: the old cluster is alive, or its state is unknown.
        """
        state = self.probe_old_cluster(results)
        may_switch_off = self.request.replace or self.request.switch_off
        blocker = old_cluster.objection_to_restore(state, may_switch_off=may_switch_off, must_be_off=must_be_off)
        if blocker is not None:
            raise PreflightFailed(*blocker)
        return state


def load_infrastructure(context: RestoreContext, machines: TargetMachines, restore_id: str) -> Infrastructure:
    """Read the backed-up topology and set up the provider for one restore.

    Raises:
        ConfigurationError: the target's servers or SSH key are not configured.
        VerificationFailed: the topology does not match its checksum.
    """
    name = context.plan.target
    topology = archive_reader.read_topology(context.vaults, context.sources.get(archive_reader.TOPOLOGY))
    desired = resources_for_plan(
        context.plan, context.config.clusters[name], topology, restore_id, machines.public_keys()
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
        section=f"clusters.{plan.target}",
        replace=plan.request.replace,
        replaced_nodes={name: node.node for name, node in nodes.items()},
    )
    # A backup without access to the API has no list of PersistentVolumes, and its datastore may use any volume.
    if plan.mode != ETCD or "volumes" in topology:
        reattached = plan.details_of(cluster_plan.REATTACH, ReattachDetails)
        desired = replace(desired, volumes=reattached[0].ids if reattached else ())
    expires = plan.request.expires
    return for_rehearsal(desired, expires) if expires else desired
