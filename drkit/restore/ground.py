"""The provider resources that a restore needs, and the safety checks on the old and new servers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from drkit.cluster import kubeconfig
from drkit.errors import PreflightFailed
from drkit.providers import find
from drkit.providers.port import MADE
from drkit.providers.wanted import rehearsed
from drkit.providers.wanted import wanted as wanted_of
from drkit.restore import alive, endpoints, rebuild_plan, routes, sealed
from drkit.restore.machines import from_result, made_by
from drkit.restore.wanted import AGENT, ETCD, SERVER, SSH
from drkit.topology import nodes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.config.model import Target
    from drkit.providers.port import Provider
    from drkit.providers.values import Wanted
    from drkit.restore.engine.plan import Plan
    from drkit.restore.machines import Machines
    from drkit.restore.rebuild import Means


@dataclass(frozen=True)
class Ground:
    """Shared state of the steps that provision servers and move traffic.

    Attributes:
        desired: the resources that should exist at the provider.
        topology: the backed-up topology; empty if there is none.
        started_steps: the ids of the steps that earlier attempts started.
    """

    means: Means
    machines: Machines
    provider: Provider
    wanted: Wanted
    topology: Mapping[str, Any]
    begun: frozenset[str] = frozenset()

    @property
    def replace(self) -> bool:
        """Whether new servers take over the names of the old ones."""
        return self.wanted.replace

    def name_of(self, machine: str) -> str:
        """Return the provider's name for a machine of the plan."""
        return next(server.name for server in self.wanted.servers if server.was == machine)

    def old_addresses(self, machine: str) -> list[str]:
        """Return the Kubernetes addresses of the old node that a machine replaces."""
        node = self.machines.steps[machine].details["node"]
        matches = (entry for entry in self.topology.get("nodes") or () if entry["name"] == node)
        old_node: Mapping[str, Any] = next(matches, {})
        addresses = old_node.get("addresses") or ()
        return [entry["address"] for entry in addresses if entry["type"] in {"ExternalIP", "InternalIP"}]

    def old_interfaces(self, machine: str) -> set[str]:
        """Return the addresses on the old node's interfaces, which Kubernetes may not have listed."""
        return nodes.own_addresses(
            (self.topology.get("hosts") or {}).get(self.machines.steps[machine].details["node"], {})
        )

    @property
    def may_switch_off(self) -> bool:
        """Whether the user allowed powering off the old cluster, now or when the restore began."""
        fences = (step for step in self.means.plan.steps if step.action == rebuild_plan.FENCE)
        return self.replace or self.means.switch_off or any(step.details.get("switch_off") for step in fences)

    @property
    def confirmed_dead(self) -> bool:
        """Whether the user gave ``--old-is-dead``, now or when the restore began."""
        return self.means.old_is_dead or is_vouched(self.means.plan)

    def look(self, results: Mapping[str, Mapping[str, Any]]) -> alive.Seen:
        """Collect evidence about the old cluster without changing anything.

        Args:
            results: the results of the completed steps, which show whether new machines have reused old addresses.
        """
        config = self.means.config.cluster
        path = config.kubeconfig
        api = kubeconfig.read(path).server if isinstance(path, Path) and path.exists() else ""
        ingress = results.get(rebuild_plan.BALANCER, {}).get("addresses") or ()
        hosts = self.provider.present(self.wanted) | self.machines.addresses(results) | {*ingress}
        new_addresses = frozenset(address for host in hosts for address in alive.addresses(host))
        candidates = alive.doors(config, api, self.topology, alive.addresses)
        probed = tuple(endpoint for endpoint in candidates if not endpoint.addresses & new_addresses)
        address_reused = len(probed) < len(candidates)
        urls = [health.url for health in self.means.config.health]
        is_conclusive = partial(routes.silence_is_evidence, routes=routes.read(), has_health_urls=bool(urls))
        answers = () if self._may_have_traffic(results, renewed=address_reused) else endpoints.answering(urls)
        return alive.Seen(
            probed,
            alive.answering(probed),
            self.provider.old(self.wanted),
            renewed=address_reused,
            inconclusive=tuple(endpoint for endpoint in probed if not any(map(is_conclusive, endpoint.addresses))),
            serving=tuple(answer for answer in answers if answer.address not in new_addresses),
        )

    def _may_have_traffic(self, results: Mapping[str, Mapping[str, Any]], *, renewed: bool) -> bool:
        """Return whether the new cluster may answer the health URLs already, at an old address or through a CDN."""
        started, balancer = self.begun.union(results), self.wanted.balancer
        if rebuild_plan.DNS in started:
            return True
        has_new_address = results.get(rebuild_plan.BALANCER, {}).get("became") == MADE and not self.wanted.floating
        if rebuild_plan.BALANCER in started and not has_new_address:
            return True
        inherits_address = renewed or self.replace or (balancer is not None and balancer.by_cluster)
        return inherits_address and f"{rebuild_plan.START} {self.machines.first}" in started

    def require_still_dead(self, results: Mapping[str, Mapping[str, Any]]) -> None:
        """Check the old cluster again before traffic is moved: minutes may have passed since fencing.

        Raises:
            PreflightFailed: the old cluster is alive.
        """
        if self.confirmed_dead:
            return
        fenced = results.get(rebuild_plan.FENCE, {}).get("held", ())
        objection = alive.objection_to_cutover(self.look(results), fenced)
        if objection is not None:
            raise PreflightFailed(*objection)

    def see_made(self, results: Mapping[str, Mapping[str, Any]]) -> None:
        """Raise ``PreflightFailed`` if a server that an earlier attempt created no longer exists."""
        created = {name: results.get(f"{rebuild_plan.MAKE} {name}") for name in self.machines.steps}
        present = self.provider.present(self.wanted) if any(created.values()) else frozenset()
        missing = [name for name, result in created.items() if result and from_result(result).address not in present]
        if missing:
            raise PreflightFailed(
                f"{', '.join(missing)}: created by this restore, but no longer exists",
                "delete the remaining resources with --destroy, then restore again without --resume",
            )

    def see_dead(self, results: Mapping[str, Mapping[str, Any]], *, at_once: bool = False) -> alive.Seen:
        """Check that the old cluster is dead or may be powered off, and return the evidence.

        Args:
            must_be_off: the old cluster has to be off before the new one starts.

        Raises:
            PreflightFailed: the old cluster is alive, or its state is unknown.
        """
        state = self.look(results)
        objection = alive.objection(state, may_switch_off=self.may_switch_off, at_once=at_once)
        if objection is not None:
            raise PreflightFailed(*objection)
        return state


def is_vouched(plan: Plan) -> bool:
    """Return whether the user gave ``--old-is-dead`` when the restore began.

    An earlier attempt's own check does not count: the old servers may have been powered on since.
    """
    return any(step.details["vouched"] for step in plan.steps if step.action == rebuild_plan.FENCE)


def ground(means: Means, machines: Machines, restore: str) -> Ground:
    """Read the backed-up topology and set up the provider for one restore.

    Raises:
        ConfigurationError: the target's servers or SSH key are not configured.
        VerificationFailed: the topology does not match its checksum.
    """
    name = means.plan.target
    topology = sealed.topology(means.vaults, means.sources.get(sealed.TOPOLOGY))
    desired = wanted_by(means.plan, means.config.clusters[name], topology, restore, machines.public_keys())
    return Ground(means, machines, find.provider(means.config, name, means.reporter), desired, topology)


def wanted_by(plan: Plan, target: Target, topology: Mapping[str, Any], restore: str, keys: Sequence[str]) -> Wanted:
    """Return the provider resources that a plan needs.

    Args:
        keys: the public SSH keys to authorize on new servers.

    Raises:
        ConfigurationError: the target's configuration is incomplete.
    """
    steps = made_by(plan)
    by_role = {role: [name for name, step in steps.items() if step.details["role"] == role] for role in (SERVER, AGENT)}
    # Take the machine names from the plan, because the target may omit them and rely on the backup.
    overrides = {"provider": target.provider or SSH, "servers": by_role[SERVER], "agents": by_role[AGENT]}
    desired = wanted_of(
        topology,
        target.model_copy(update=overrides),
        restore,
        keys,
        section=f"clusters.{plan.target}",
        replace=any(step.details["replace"] for step in steps.values()),
        stands_for={name: step.details["node"] for name, step in steps.items()},
    )
    if plan.mode != ETCD:
        # Claims that are applied from manifests provision new volumes.
        desired = replace(desired, volumes=())
    expires = next((str(step.details["expires"]) for step in steps.values() if "expires" in step.details), "")
    return rehearsed(desired, expires) if expires else desired
