"""The ``lab`` provider and its power control: servers are containers in a running lab."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from docker.errors import DockerException

from drkit.errors import PreflightFailed, ProviderFailed
from drkit.lab import containers, machines, traffic
from drkit.lab.engine import LABEL
from drkit.lab.join import RUNNING
from drkit.lab.limits import check_inotify
from drkit.lab.spec import LabSpec
from drkit.lab.topology import MEMBER_LABEL, Role, full_name
from drkit.providers import naming
from drkit.providers.lab_power import health_of
from drkit.providers.port import (
    ADOPTED,
    PUT_BACK,
    REMOVED,
    Balancer,
    Change,
    Fenced,
    Record,
    Server,
    TargetHealth,
    Thing,
)
from drkit.providers.values import AGENT, SERVER

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    import docker.models.containers
    from docker import DockerClient

    from drkit.lab.names import Answers
    from drkit.lab.topology import Topology
    from drkit.observe.progress import Reporter
    from drkit.providers.values import Wanted

    Machine = docker.models.containers.Container

RESTORE_LABEL = f"{LABEL}.restore"
"""Label on each container that a restore created, with the lab's name and the restore's id."""


class LabProvider:
    """A ``Provider`` that adds containers to a running lab.

    Host keys are read from the containers through the Docker engine, not over the network.
    """

    name = "lab"

    def __init__(self, engine: DockerClient, lab: str, reporter: Reporter) -> None:
        self._engine, self._name, self._reporter = engine, lab, reporter

    def check(self, wanted: Wanted) -> tuple[str, ...]:
        with self._lab() as lab:
            problems = []
            for server in wanted.servers:
                existing = machines.find(self._engine, lab, server.name)
                if existing is not None and not self._is_ours(existing, wanted.restore_id) and not wanted.replace:
                    problems.append(f"{server.name}: a container with this name exists and was not created by this restore")
            if wanted.balancer is not None and wanted.balancer.name != lab.the(Role.BALANCER).member:
                problems.append(f"load balancer {wanted.balancer.name}: the lab only has {lab.the(Role.BALANCER).member}")
            if problems:
                raise PreflightFailed("\n".join([f"lab {self._name}:", *problems]), "see clusters in drkit.yaml")
            counts = {role: sum(server.role == role for server in wanted.servers) for role in (SERVER, AGENT)}
            check_inotify(LabSpec(self._name, max(1, counts[SERVER]), counts[AGENT]))
            return ()

    def foundation(self, wanted: Wanted) -> tuple[Thing, ...]:
        """Adopt the lab's network. A lab has no firewall."""
        with self._lab() as lab:
            return tuple(Thing("network", lab.network, ADOPTED) for _ in wanted.servers[:1])

    def server(self, wanted: Wanted, name: str) -> Server:
        spec = wanted.server(name)
        with self._lab() as lab:
            container = machines.find(self._engine, lab, name)
            if container is not None and not self._is_ours(container, wanted.restore_id):
                self._put_aside(lab, container, wanted)
                container = None
            machine_spec = machines.Fresh(
                member=name,
                key=naming.short(wanted.restore_id),
                authorized_keys=tuple(ssh_key.public_key for ssh_key in wanted.keys),
                labels={
                    **naming.made(wanted.restore_id, expires=wanted.expires),
                    RESTORE_LABEL: self._mark(wanted.restore_id),
                    naming.STANDS_FOR: spec.was,
                },
            )
            if container is None:
                container = machines.make(self._engine, lab, machine_spec, self._reporter)
            elif container.status != RUNNING:
                machines.place(container, lab, machine_spec)  # an earlier run may have stopped before this step
            machines.power_on(container)
            container.reload()
            address = machines.address_of(container, lab)
            key = machines.booted(container, address)
        return Server(name, spec.was, address, (address,), (address,), (key,), spec.server_type, spec.location)

    def pin(self, server: Server, host_keys: tuple[str, ...]) -> Server:
        """Store nothing, because the key is always read from the container."""
        return replace(server, host_keys=host_keys, first_key=False)

    def present(self, wanted: Wanted) -> frozenset[str]:
        with self._lab() as lab:
            created = (container for container in self._members(lab) if self._is_ours(container, wanted.restore_id))
            return frozenset(filter(None, (machines.address_of(container, lab) for container in created)))

    def running(self, restore_id: str) -> dict[str, frozenset[str]]:
        with self._lab() as lab:
            return {
                str(machine.labels[MEMBER_LABEL]): frozenset({machines.address_of(machine, lab)})
                for machine in self._members(lab)
                if self._is_ours(machine, restore_id) and machine.status == RUNNING
            }

    def old(self, wanted: Wanted) -> tuple[Fenced, ...]:
        with self._lab() as lab:
            existing = self._old(lab, wanted)
            addresses = {name: frozenset({machines.address_of(container, lab)}) for name, container in existing.items()}
            statuses = {
                name: Fenced(name, container.status != RUNNING, there=True, addresses=addresses[name])
                for name, container in existing.items()
            }
            return tuple(statuses.get(server.name, Fenced(server.name, off=True)) for server in wanted.old)

    def fence(self, wanted: Wanted) -> tuple[Fenced, ...]:
        with self._lab() as lab:
            old_containers = self._old(lab, wanted).values()
            addresses = {machines.address_of(container, lab) for container in old_containers}
            if wanted.balancer is not None:
                self._lead(
                    lab,
                    wanted.restore_id,
                    lambda targets: {name: address for name, address in targets.items() if address not in addresses},
                )
            for container in old_containers:
                machines.cut_power(container)
        return self.old(wanted)

    def balancer(self, wanted: Wanted) -> Balancer | None:
        if wanted.balancer is None:
            return None
        with self._lab() as lab:
            targets = {name: self._address(lab, wanted, name) for name in wanted.balancer.targets}
            self._lead(lab, wanted.restore_id, lambda _: targets)
            address = lab.the(Role.BALANCER).address
        return Balancer(wanted.balancer.name, (address,), ADOPTED, wanted.balancer.targets)

    def health(self, wanted: Wanted) -> tuple[TargetHealth, ...]:
        if wanted.balancer is None:
            return ()
        with self._lab() as lab:
            return health_of(self._container(lab, Role.BALANCER), wanted.balancer.targets)

    def record(self, name: str, kind: str) -> Record | None:
        _see_kind(name, kind)
        with self._lab() as lab:
            return _record(traffic.answers(self._container(lab, Role.DNS)), name, kind)

    def point(self, restore_id: str, record: Record) -> Change:
        _see_kind(record.name, record.kind)
        with self._lab() as lab, traffic.alone(self._name):
            container = self._container(lab, Role.DNS)
            current = traffic.answers(container)
            originals = dict(current.before.get(restore_id, {}))
            if record.name not in originals:
                existing = _record(current, record.name, record.kind)
                originals[record.name] = None if existing is None else [list(existing.values), existing.ttl]
            traffic.answer(
                container,
                replace(
                    current,
                    records={**current.records, record.name: list(record.values)},
                    ttls={**current.ttls, record.name: record.ttl},
                    before={**current.before, restore_id: originals},
                ),
            )
        original = originals[record.name]
        return Change(None if original is None else Record(record.name, record.kind, tuple(original[0]), original[1]), record)

    def destroy(self, restore_id: str) -> tuple[Thing, ...]:
        """Revert the restore. Fenced nodes stay off: the user decides which cluster runs."""
        with self._lab() as lab:
            results = [*self._records_back(lab, restore_id), *self._targets_back(lab, restore_id)]
            filters: dict[str, Any] = {"label": f"{RESTORE_LABEL}={self._mark(restore_id)}"}
            created = self._engine.containers.list(all=True, filters=filters, ignore_removed=True)
            results += [Thing("server", str(container.labels[MEMBER_LABEL]), REMOVED) for container in created]
            containers.remove(self._engine, self._mark(restore_id), RESTORE_LABEL)
            return (*results, *self._names_back(lab, restore_id))

    def outlived(self, now: datetime) -> tuple[str, ...]:
        with self._lab() as lab:
            return naming.outlived((container.labels for container in self._members(lab)), now)

    @contextmanager
    def _lab(self) -> Iterator[Topology]:
        try:
            yield machines.lab_of(self._engine, self._name)
        except DockerException as error:
            raise ProviderFailed(f"the Docker engine refused: {error}", "check the Docker engine's log") from error

    def _mark(self, restore_id: str) -> str:
        return f"{self._name}/{restore_id}"

    def _is_ours(self, container: Machine, restore_id: str) -> bool:
        return bool(container.labels.get(RESTORE_LABEL) == self._mark(restore_id))

    def _container(self, lab: Topology, role: Role) -> Machine:
        return self._engine.containers.get(lab.the(role).name)

    def _put_aside(self, lab: Topology, container: Machine, wanted: Wanted) -> None:
        member = str(container.labels[MEMBER_LABEL])
        if not wanted.replace or member not in {server.name for server in wanted.old}:
            raise ProviderFailed(
                f"container {container.name} exists and was not created by this restore",
                "rename it, or use --replace",
                code="taken",
            )
        machines.cut_power(container)
        container.rename(full_name(lab.spec.name, naming.put_aside(member, wanted.restore_id)))

    def _old(self, lab: Topology, wanted: Wanted) -> dict[str, Machine]:
        """Return the old cluster's remaining containers by name."""
        names = {server.name for server in wanted.old}
        others = (container for container in self._members(lab) if not self._is_ours(container, wanted.restore_id))
        return {name: container for container in others if (name := str(container.labels[MEMBER_LABEL])) in names}

    def _members(self, lab: Topology) -> list[Machine]:
        filters: dict[str, Any] = {"label": f"{LABEL}={lab.spec.name}"}
        return list(self._engine.containers.list(all=True, filters=filters, ignore_removed=True))

    def _names_back(self, lab: Topology, restore_id: str) -> Iterator[Thing]:
        for container in self._members(lab):
            member = str(container.labels[MEMBER_LABEL])
            if container.name == full_name(lab.spec.name, naming.put_aside(member, restore_id)):
                container.rename(full_name(lab.spec.name, member))
                yield Thing("server", member, PUT_BACK)

    def _address(self, lab: Topology, wanted: Wanted, name: str) -> str:
        container = machines.find(self._engine, lab, name)
        if container is None or not self._is_ours(container, wanted.restore_id):
            raise ProviderFailed(f"server {name} not found", "use --resume to create it")
        return machines.address_of(container, lab)

    def _lead(self, lab: Topology, restore_id: str, changed: Any) -> None:
        """Change the load balancer's targets, and record the original ones in its configuration."""
        with traffic.alone(self._name):
            container = self._container(lab, Role.BALANCER)
            current = traffic.setting(container)
            before = {**current.before, restore_id: current.before.get(restore_id, current.targets)}
            desired = replace(current, targets=changed(current.targets), before=before)
            if desired != current:
                traffic.change(container, desired)

    def _targets_back(self, lab: Topology, restore_id: str) -> Iterator[Thing]:
        with traffic.alone(self._name):
            container = self._container(lab, Role.BALANCER)
            current = traffic.setting(container)
            if restore_id in current.before:
                remaining = {name: targets for name, targets in current.before.items() if name != restore_id}
                traffic.change(container, replace(current, targets=current.before[restore_id], before=remaining))
                yield Thing("load balancer", lab.the(Role.BALANCER).member, PUT_BACK)

    def _records_back(self, lab: Topology, restore_id: str) -> Iterator[Thing]:
        with traffic.alone(self._name):
            container = self._container(lab, Role.DNS)
            current = traffic.answers(container)
            originals = current.before.get(restore_id)
            if originals is None:
                return
            records, ttls = dict(current.records), dict(current.ttls)
            for name, original in originals.items():
                records.pop(name, None)
                ttls.pop(name, None)
                if original is not None:
                    records[name], ttls[name] = original
            remaining = {name: originals for name, originals in current.before.items() if name != restore_id}
            traffic.answer(container, replace(current, records=records, ttls=ttls, before=remaining))
            for name, original in originals.items():
                yield Thing("record", name, REMOVED if original is None else PUT_BACK)


def _see_kind(name: str, kind: str) -> None:
    if kind != "A":
        raise PreflightFailed(f"{name} {kind}: the lab's DNS supports only IPv4 addresses", "use an A record")


def _record(answers: Answers, name: str, kind: str) -> Record | None:
    values = answers.records.get(name)
    return None if values is None else Record(name, kind, tuple(values), answers.ttls.get(name))
