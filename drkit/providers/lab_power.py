"""The power of a lab's machines, and its load balancer's targets: containers that are killed and started."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from docker.errors import DockerException

from drkit.errors import ProviderFailed
from drkit.lab import machines, traffic
from drkit.lab.join import RUNNING
from drkit.lab.topology import Role
from drkit.providers.port import HEALTHY, UNHEALTHY, UNKNOWN, TargetHealth
from drkit.providers.power import Lead, Remotely, Way

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping

    from docker import DockerClient
    from docker.models.containers import Container

    from drkit.lab.topology import Topology
    from drkit.providers.power import Recall


def health_of(balancer: Container, wanted: Collection[str]) -> tuple[TargetHealth, ...]:
    """Return the health of the named targets of a lab's load balancer."""
    statuses = {True: HEALTHY, False: UNHEALTHY, None: UNKNOWN}
    setting, checks = traffic.checked(balancer)
    return tuple(
        TargetHealth(name, service.listen, statuses[checks.get((name, service.listen))])
        for name in setting.targets
        if name in wanted
        for service in setting.services
    )


class LabPower:
    """``PowerControl`` for lab containers. It works only on the machine that runs the Docker engine."""

    name = "the lab"

    def __init__(self, engine: DockerClient, lab: str) -> None:
        self._engine, self._lab = engine, lab

    def has(self, server: str) -> bool:
        with self._topology() as lab:
            return machines.find(self._engine, lab, server) is not None

    def addresses(self, server: str) -> frozenset[str]:
        with self._topology() as lab:
            return frozenset({machines.address_of(self._machine(lab, server), lab)})

    def is_off(self, server: str) -> bool:
        with self._topology() as lab:
            return bool(self._machine(lab, server).status != RUNNING)

    def power_off(self, server: str) -> None:
        with self._topology() as lab:
            machines.cut_power(self._machine(lab, server))

    def power_on(self, server: str) -> bool:
        with self._topology() as lab:
            container = self._machine(lab, server)
            was_off = bool(container.status != RUNNING)
            if was_off:
                machines.power_on(container)
            return was_off

    def reset(self, server: str) -> None:
        with self._topology() as lab:
            container = self._machine(lab, server)
            machines.cut_power(container)
            machines.power_on(container)

    def leads(self, server: str) -> tuple[Lead, ...]:
        with self._topology() as lab:
            address = traffic.setting(self._balancer(lab)).targets.get(server)
            balancer = lab.the(Role.BALANCER).member
            return () if address is None else (Lead(balancer, {"name": server, "address": address}),)

    def detach(self, lead: Lead) -> None:
        self._lead(lambda targets: {name: address for name, address in targets.items() if name != lead.target["name"]})

    def attach(self, lead: Lead) -> None:
        self._lead(lambda targets: {**targets, str(lead.target["name"]): str(lead.target["address"])})

    def health(self, wanted: Collection[str]) -> tuple[TargetHealth, ...]:
        with self._topology() as lab:
            return health_of(self._balancer(lab), wanted)

    def remotely(self, recall: Recall) -> Remotely | None:  # noqa: ARG002 - the engine is local
        return None

    def way(self) -> Way:
        return Way("lab", {"lab": self._lab})

    @contextmanager
    def _topology(self) -> Iterator[Topology]:
        try:
            yield machines.lab_of(self._engine, self._lab)
        except DockerException as error:
            raise ProviderFailed(f"the Docker engine refused: {error}", "check the Docker engine's log") from error

    def _machine(self, lab: Topology, server: str) -> Container:
        container = machines.find(self._engine, lab, server)
        if container is None:
            raise ProviderFailed(f"the lab {self._lab} has no machine {server}")
        return container

    def _balancer(self, lab: Topology) -> Container:
        return self._engine.containers.get(lab.the(Role.BALANCER).name)

    def _lead(self, changed: Callable[[Mapping[str, str]], dict[str, Any]]) -> None:
        with self._topology() as lab, traffic.alone(self._lab):
            container = self._balancer(lab)
            current = traffic.setting(container)
            desired = replace(current, targets=changed(current.targets))
            if desired != current:
                traffic.change(container, desired)
