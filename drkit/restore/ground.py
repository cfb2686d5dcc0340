"""What the actions on machines and traffic share: the provider, and what is wanted of it."""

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
    """It.

    Attributes:
        means: of the restore.
        machines: the ways to the machines.
        provider: who has them.
        wanted: what there shall be.
        topology: the document of the source ``topology``; empty where there is none.
        begun: the ids of the steps that earlier attempts started.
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
        """What the provider calls a machine of the plan."""
        return next(each.name for each in self.wanted.servers if each.was == machine)

    def old_addresses(self, machine: str) -> list[str]:
        """The addresses of the old node whose place a machine takes."""
        node = self.machines.steps[machine].details["node"]
        listed = (each for each in self.topology.get("nodes") or () if each["name"] == node)
        known: Mapping[str, Any] = next(listed, {})
        found = known.get("addresses") or ()
        return [each["address"] for each in found if each["type"] in {"ExternalIP", "InternalIP"}]

    def old_interfaces(self, machine: str) -> set[str]:
        """The addresses that this node itself had, where it was asked: its public one need not be the cluster's."""
        return nodes.own_addresses(
            (self.topology.get("hosts") or {}).get(self.machines.steps[machine].details["node"], {})
        )

    @property
    def may_switch_off(self) -> bool:
        """Whether the user gives up what is left of the old cluster, in this attempt or in an earlier one."""
        fences = (step for step in self.means.plan.steps if step.action == rebuild_plan.FENCE)
        return self.replace or self.means.switch_off or any(step.details.get("switch_off") for step in fences)

    @property
    def confirmed_dead(self) -> bool:
        """Whether the user gave ``--old-is-dead``, now or when the restore began."""
        return self.means.old_is_dead or is_vouched(self.means.plan)

    def look(self, results: Mapping[str, Mapping[str, Any]]) -> alive.Seen:
        """What can be known of the old cluster now. Changes nothing.

        Args:
            results: what the steps have left that are done: new machines may have old addresses.
        """
        config = self.means.config.cluster
        given = config.kubeconfig
        api = kubeconfig.read(given).server if isinstance(given, Path) and given.exists() else ""
        entrance = results.get(rebuild_plan.BALANCER, {}).get("addresses") or ()
        hosts = self.provider.present(self.wanted) | self.machines.addresses(results) | {*entrance}
        new = frozenset(address for host in hosts for address in alive.addresses(host))
        every = alive.doors(config, api, self.topology, alive.addresses)
        asked = tuple(door for door in every if not door.addresses & new)
        renewed = len(asked) < len(every)
        urls = [health.url for health in self.means.config.health]
        counts = partial(routes.silence_is_evidence, routes=routes.read(), has_health_urls=bool(urls))
        answers = () if self._may_have_traffic(results, renewed=renewed) else endpoints.answering(urls)
        return alive.Seen(
            asked,
            alive.answering(asked),
            self.provider.old(self.wanted),
            renewed=renewed,
            inconclusive=tuple(door for door in asked if not any(map(counts, door.addresses))),
            serving=tuple(answer for answer in answers if answer.address not in new),
        )

    def _may_have_traffic(self, results: Mapping[str, Mapping[str, Any]], *, renewed: bool) -> bool:
        """Return whether the new cluster may answer the health URLs already, at an old address or through a CDN."""
        begun, balancer = self.begun.union(results), self.wanted.balancer
        if rebuild_plan.DNS in begun:
            return True
        has_new_address = results.get(rebuild_plan.BALANCER, {}).get("became") == MADE and not self.wanted.floating
        if rebuild_plan.BALANCER in begun and not has_new_address:
            return True
        inherits_address = renewed or self.replace or (balancer is not None and balancer.by_cluster)
        return inherits_address and f"{rebuild_plan.START} {self.machines.first}" in begun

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
        """See that the machines that earlier attempts have made are there: later steps go on with them.

        Raises:
            PreflightFailed: one is gone.
        """
        made = {name: results.get(f"{rebuild_plan.MAKE} {name}") for name in self.machines.steps}
        there = self.provider.present(self.wanted) if any(made.values()) else frozenset()
        gone = [name for name, result in made.items() if result and from_result(result).address not in there]
        if gone:
            raise PreflightFailed(
                f"{', '.join(gone)}: this restore made it, and it is not there any more",
                "remove the rest, and begin anew: --destroy, then the restore without --resume",
            )

    def see_dead(self, results: Mapping[str, Mapping[str, Any]], *, at_once: bool = False) -> alive.Seen:
        """See that the old cluster is dead; or that it may be switched off, and can be. Nothing is changed.

        Args:
            results: as for ``look``.
            at_once: whether it has to be off before the new one begins.

        Returns:
            What was seen.

        Raises:
            PreflightFailed: it lives, or nothing tells; the message says who, and the hint what to do.
        """
        seen = self.look(results)
        objection = alive.objection(seen, may_switch_off=self.may_switch_off, at_once=at_once)
        if objection is not None:
            raise PreflightFailed(*objection)
        return seen


def is_vouched(plan: Plan) -> bool:
    """Return whether the user gave ``--old-is-dead`` when the restore began.

    An earlier attempt's own check does not count: the old servers may have been powered on since.
    """
    return any(step.details["vouched"] for step in plan.steps if step.action == rebuild_plan.FENCE)


def ground(means: Means, machines: Machines, restore: str) -> Ground:
    """It for one restore.

    Raises:
        ConfigurationError: the target does not say what to make, or with which key.
        VerificationFailed: the topology is not what was sealed.
    """
    name = means.plan.target
    topology = sealed.topology(means.vaults, means.sources.get(sealed.TOPOLOGY))
    wanted = wanted_by(means.plan, means.config.clusters[name], topology, restore, machines.public_keys())
    return Ground(means, machines, find.provider(means.config, name, means.reporter), wanted, topology)


def wanted_by(plan: Plan, target: Target, topology: Mapping[str, Any], restore: str, keys: Sequence[str]) -> Wanted:
    """What a plan's machines and their surroundings shall be. Pure.

    Args:
        plan: it.
        target: the configuration's, of the plan's name.
        topology: the document of the source ``topology``; empty where there is none.
        restore: the restore's id.
        keys: the public keys that may log in.

    Raises:
        ConfigurationError: the target does not say what to make.
    """
    steps = made_by(plan)
    by_role = {role: [each for each, step in steps.items() if step.details["role"] == role] for role in (SERVER, AGENT)}
    # The plan has named them all; a target may leave that to the backup.
    named = {"provider": target.provider or SSH, "servers": by_role[SERVER], "agents": by_role[AGENT]}
    made = wanted_of(
        topology,
        target.model_copy(update=named),
        restore,
        keys,
        section=f"clusters.{plan.target}",
        replace=any(step.details["replace"] for step in steps.values()),
        stands_for={each: step.details["node"] for each, step in steps.items()},
    )
    if plan.mode != ETCD:
        # Objects that are applied anew ask for new volumes.
        made = replace(made, volumes=())
    expires = next((str(step.details["expires"]) for step in steps.values() if "expires" in step.details), "")
    return rehearsed(made, expires) if expires else made
