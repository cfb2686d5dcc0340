"""The ``lab`` provider and its power control. Their machines are containers in a running lab.

The provider keeps no state of its own. What it needs to resume or revert a restore is stored in the lab:

- A container that a restore created has ``RESTORE_LABEL``.
- An old container whose name a new one needs is *retired*: it is renamed. Its ``MEMBER_LABEL`` still
  has the original name.
- The files of the load balancer and the DNS server record, by restore ID, what a restore found before its first change.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

from docker import DockerClient
from docker.errors import DockerException
from docker.models.containers import Container

from drkit.common.errors import PreflightFailed, ProviderFailed
from drkit.common.progress import Reporter
from drkit.target.providers import naming
from drkit.target.providers.base import (
    ADOPTED,
    AGENT,
    HEALTHY,
    REMOVED,
    REVERTED,
    SERVER,
    UNHEALTHY,
    UNKNOWN,
    DesiredLoadBalancer,
    DesiredResources,
    DnsChange,
    DnsRecordSet,
    HourlyPrice,
    OldMachineStatus,
    ProvisionedLoadBalancer,
    ProvisionedMachine,
    ResourceResult,
    TargetHealth,
)
from drkit.target.providers.power_control import (
    BalancerAttachment,
    BalancerCheck,
    PowerControlSpec,
    ProviderRevert,
    RemoteRevertScript,
)
from drkit_lab import containers, running
from drkit_lab.balancer_checks import to_health_checks
from drkit_lab.containers import RUNNING, check_inotify
from drkit_lab.docker_engine import LABEL
from drkit_lab.routing_config import HaproxyCheck, LabDnsState
from drkit_lab.topology import MEMBER_LABEL, ContainerRole, LabSpec, LabTopology, docker_name

_TargetUpdate = Callable[[Mapping[str, str]], Mapping[str, str]]
"""Turns a load balancer's current targets into the desired ones. Both are addresses by name."""

RESTORE_LABEL = f"{LABEL}.restore"
"""Label on each container that a restore created, with the lab's name and the restore's ID."""


class LabProvider:
    """A ``Provider`` that adds containers to a running lab.

    Host keys are read from the containers through the Docker engine, not over the network.

    Args:
        images: an image archive for the new nodes, in place of a registry.
    """

    name = "lab"

    def __init__(self, engine: DockerClient, lab: str, reporter: Reporter, images: Path | None = None) -> None:
        self._engine = engine
        self._lab_name = lab
        self._reporter = reporter
        self._images = images

    def check(self, desired: DesiredResources) -> tuple[str, ...]:
        with _open_lab(self._engine, self._lab_name) as lab:
            problems = self._find_problems(lab, desired)
            if problems:
                raise PreflightFailed("\n".join([f"lab {self._lab_name}:", *problems]), "see targets in drkit.yaml")

            servers = sum(machine.role == SERVER for machine in desired.servers)
            agents = sum(machine.role == AGENT for machine in desired.servers)
            check_inotify(LabSpec(self._lab_name, servers=max(1, servers), agents=agents))

        return ()

    def ensure_shared_resources(self, desired: DesiredResources) -> tuple[ResourceResult, ...]:
        """Adopt the lab's network. A lab has no firewall."""
        with _open_lab(self._engine, self._lab_name) as lab:
            if not desired.servers:
                return ()
            return (ResourceResult("network", lab.network, ADOPTED),)

    def ensure_machine(self, desired: DesiredResources, name: str) -> ProvisionedMachine:
        spec = desired.server(name)

        with _open_lab(self._engine, self._lab_name) as lab:
            container = running.find_member(self._engine, lab, name)
            if container is not None and not self._is_created_by(container, desired.restore_id):
                self._retire(lab, container, desired)
                container = None

            node = running.ExtraNode(
                member=name,
                images=self._images,
                volume_id=naming.short_id(desired.restore_id),
                authorized_keys=tuple(ssh_key.public_key for ssh_key in desired.keys),
                labels={
                    **naming.mark_created(desired.restore_id, expires=desired.expires),
                    RESTORE_LABEL: self._label_value(desired.restore_id),
                    naming.NODE_NAME: spec.node_name,
                },
            )
            if container is None:
                container = running.create_node(self._engine, lab, node, self._reporter)
            elif container.status != RUNNING:
                # An earlier run may have stopped after it created the container, before it wrote the keys.
                running.provision_node(container, lab, node)

            running.power_on(container)
            container.reload()
            address = running.container_address(container, lab)
            host_key = running.wait_for_ssh(container, address)

        return ProvisionedMachine(
            name=name,
            node_name=spec.node_name,
            address=address,
            public=(address,),
            private=(address,),
            host_keys=(host_key,),
            server_type=spec.server_type,
            location=spec.location,
        )

    def store_host_keys(self, server: ProvisionedMachine, host_keys: tuple[str, ...]) -> ProvisionedMachine:
        """Store nothing, because the key is always read from the container."""
        return replace(server, host_keys=host_keys, has_bootstrap_key=False)

    def machine_addresses(self, desired: DesiredResources) -> frozenset[str]:
        with _open_lab(self._engine, self._lab_name) as lab:
            created = self._created_by(desired.restore_id)
            addresses = [running.container_address(container, lab) for container in created]
            return frozenset(address for address in addresses if address)

    def running_machines(self, restore_id: str) -> dict[str, frozenset[str]]:
        with _open_lab(self._engine, self._lab_name) as lab:
            return {
                _member_name(container): frozenset({running.container_address(container, lab)})
                for container in self._created_by(restore_id)
                if container.status == RUNNING
            }

    def old_machine_statuses(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        with _open_lab(self._engine, self._lab_name) as lab:
            old_containers = self._old_containers(lab, desired)

        statuses = []
        for machine in desired.old_servers:
            container = old_containers.get(machine.name)
            if container is None:
                statuses.append(OldMachineStatus(machine.name, off=True))
                continue

            is_off = container.status != RUNNING
            addresses = frozenset({running.container_address(container, lab)})
            statuses.append(OldMachineStatus(machine.name, off=is_off, exists=True, addresses=addresses))

        return tuple(statuses)

    def take_over_volumes(self, desired: DesiredResources) -> None:
        """Do nothing: this provider has no volumes."""

    def fence(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        with _open_lab(self._engine, self._lab_name) as lab:
            old_containers = self._old_containers(lab, desired).values()
            old_addresses = {running.container_address(container, lab) for container in old_containers}

            def without_old_machines(targets: Mapping[str, str]) -> Mapping[str, str]:
                return {name: address for name, address in targets.items() if address not in old_addresses}

            if desired.balancers:
                self._update_targets(lab, desired.restore_id, without_old_machines)

            for container in old_containers:
                running.cut_power(container)

        return self.old_machine_statuses(desired)

    def power_on_old_machines(self, desired: DesiredResources) -> None:
        with _open_lab(self._engine, self._lab_name) as lab:
            for container in self._old_containers(lab, desired).values():
                running.power_on(container)

    def restart_old_machines(self, desired: DesiredResources) -> tuple[str, ...]:
        with _open_lab(self._engine, self._lab_name) as lab:
            containers = self._old_containers(lab, desired)
            for container in containers.values():
                running.cut_power(container)
                running.power_on(container)

        return tuple(containers)

    def ensure_load_balancers(self, desired: DesiredResources) -> tuple[ProvisionedLoadBalancer, ...]:
        if not desired.balancers:
            return ()

        (balancer,) = desired.balancers  # the preflight check has refused all but the lab's own
        with _open_lab(self._engine, self._lab_name) as lab:
            targets = {name: self._address(lab, desired, name) for name in balancer.targets}
            keeps_others = desired.keeps_other_nodes
            self._update_targets(lab, desired.restore_id, lambda old: {**old, **targets} if keeps_others else targets)
            address = lab.first(ContainerRole.BALANCER).address

        return (ProvisionedLoadBalancer(balancer.name, (address,), ADOPTED, balancer.targets),)

    def target_health(self, desired: DesiredResources, balancer: DesiredLoadBalancer) -> tuple[TargetHealth, ...]:  # noqa: ARG002 - part of the interface
        with _open_lab(self._engine, self._lab_name) as lab:
            return read_target_health(self._container(lab, ContainerRole.BALANCER), balancer.targets)

    def get_dns_record(self, name: str, kind: str) -> DnsRecordSet | None:
        _require_ipv4_record(name, kind)

        with _open_lab(self._engine, self._lab_name) as lab:
            state = running.read_dns(self._container(lab, ContainerRole.DNS))
            return _find_record(state, name, kind)

    def set_dns_record(self, restore_id: str, record: DnsRecordSet) -> DnsChange:
        _require_ipv4_record(record.name, record.kind)

        with _open_lab(self._engine, self._lab_name) as lab, running.lock_routing(self._lab_name):
            container = self._container(lab, ContainerRole.DNS)
            current = running.read_dns(container)

            # Only the first change records the original. A repeated step would find the restore's own record.
            originals = dict(current.before.get(restore_id, {}))
            if record.name not in originals:
                existing = _find_record(current, record.name, record.kind)
                originals[record.name] = _encode_original(existing)

            updated = replace(
                current,
                records={**current.records, record.name: list(record.values)},
                ttls={**current.ttls, record.name: record.ttl},
                before={**current.before, restore_id: originals},
            )
            running.update_dns(container, updated)

        original = _decode_original(record.name, record.kind, originals[record.name])
        return DnsChange(before=original, after=record)

    def destroy(self, restore_id: str) -> tuple[ResourceResult, ...]:
        """Revert the restore. Fenced nodes stay off: the user decides which cluster runs."""
        with _open_lab(self._engine, self._lab_name) as lab:
            results = [*self._revert_records(lab, restore_id), *self._revert_targets(lab, restore_id)]

            for container in self._created_by(restore_id):
                results.append(ResourceResult("server", _member_name(container), REMOVED))
            containers.remove_all(self._engine, self._label_value(restore_id), RESTORE_LABEL)

            # The original names of the retired containers are free only now.
            results.extend(self._revert_names(lab, restore_id))

        return tuple(results)

    def hourly_price(self, desired: DesiredResources, volume_gb: float) -> HourlyPrice:  # noqa: ARG002 - it is free
        return HourlyPrice()

    def expired_rehearsals(self, now: datetime) -> tuple[str, ...]:
        with _open_lab(self._engine, self._lab_name) as lab:
            label_sets = (container.labels for container in self._members(lab))
            return naming.expired_restore_ids(label_sets, now)

    def _find_problems(self, lab: LabTopology, desired: DesiredResources) -> list[str]:
        problems = []
        for machine in desired.servers:
            existing = running.find_member(self._engine, lab, machine.name)
            if existing is not None and self._must_keep_name(existing, desired):
                problems.append(f"{machine.name}: a container with this name exists and is not part of the old cluster")

        balancer = lab.first(ContainerRole.BALANCER).member
        for requested in desired.balancers:
            if requested.name != balancer:
                problems.append(f"load balancer {requested.name}: the lab only has {balancer}")

        return problems

    def _created_by(self, restore_id: str) -> list[Container]:
        return containers.list_members(self._engine, self._label_value(restore_id), RESTORE_LABEL)

    def _label_value(self, restore_id: str) -> str:
        return f"{self._lab_name}/{restore_id}"

    def _is_created_by(self, container: Container, restore_id: str) -> bool:
        return bool(container.labels.get(RESTORE_LABEL) == self._label_value(restore_id))

    def _container(self, lab: LabTopology, role: ContainerRole) -> Container:
        return self._engine.containers.get(lab.first(role).name)

    def _must_keep_name(self, container: Container, desired: DesiredResources) -> bool:
        is_old = any(machine.name == _member_name(container) for machine in desired.old_servers)
        return not (is_old or self._is_created_by(container, desired.restore_id))

    def _retire(self, lab: LabTopology, container: Container, desired: DesiredResources) -> None:
        """Rename an old container, so that a new one can take its name."""
        if self._must_keep_name(container, desired):
            problem = f"container {container.name} exists and is not part of the old cluster"
            raise ProviderFailed(problem, "rename it", code="taken")

        if desired.replace:
            running.cut_power(container)
        container.rename(_retired_docker_name(lab, _member_name(container), desired.restore_id))

    def _old_containers(self, lab: LabTopology, desired: DesiredResources) -> dict[str, Container]:
        """Return the old cluster's remaining containers, including retired ones, by their original names."""
        old_names = {machine.name for machine in desired.old_servers}

        old_containers = {}
        for container in self._members(lab):
            if self._is_created_by(container, desired.restore_id):
                continue

            member = _member_name(container)
            names = {docker_name(lab.spec.name, member), _retired_docker_name(lab, member, desired.restore_id)}
            if member in old_names and container.name in names:  # an earlier restore may have retired a namesake
                old_containers[member] = container

        return old_containers

    def _members(self, lab: LabTopology) -> list[Container]:
        return containers.list_members(self._engine, lab.spec.name)

    def _revert_names(self, lab: LabTopology, restore_id: str) -> Iterator[ResourceResult]:
        for container in self._members(lab):
            member = _member_name(container)
            if container.name == _retired_docker_name(lab, member, restore_id):
                container.rename(docker_name(lab.spec.name, member))
                yield ResourceResult("server", member, REVERTED)

    def _address(self, lab: LabTopology, desired: DesiredResources, name: str) -> str:
        container = running.find_member(self._engine, lab, name)
        if container is None or not self._is_created_by(container, desired.restore_id):
            raise ProviderFailed(f"server {name} not found", "use --resume to create it")

        return running.container_address(container, lab)

    def _update_targets(self, lab: LabTopology, restore_id: str, update: _TargetUpdate) -> None:
        """Change the load balancer's targets, and record the original ones in its configuration."""
        with running.lock_routing(self._lab_name):
            container = self._container(lab, ContainerRole.BALANCER)
            current = running.read_balancer(container)

            before = dict(current.before)
            before.setdefault(restore_id, current.targets)

            desired = replace(current, targets=update(current.targets), before=before)
            if desired != current:
                running.update_balancer(container, desired)

    def _revert_targets(self, lab: LabTopology, restore_id: str) -> Iterator[ResourceResult]:
        with running.lock_routing(self._lab_name):
            container = self._container(lab, ContainerRole.BALANCER)
            current = running.read_balancer(container)
            if restore_id not in current.before:
                return

            before = dict(current.before)
            original_targets = before.pop(restore_id)
            running.update_balancer(container, replace(current, targets=original_targets, before=before))

            yield ResourceResult("load balancer", lab.first(ContainerRole.BALANCER).member, REVERTED)

    def _revert_records(self, lab: LabTopology, restore_id: str) -> Iterator[ResourceResult]:
        with running.lock_routing(self._lab_name):
            container = self._container(lab, ContainerRole.DNS)
            current = running.read_dns(container)

            before = dict(current.before)
            originals = before.pop(restore_id, None)
            if originals is None:
                return

            records = dict(current.records)
            ttls = dict(current.ttls)
            for name, original in originals.items():
                records.pop(name, None)
                ttls.pop(name, None)
                if original is not None:
                    addresses, ttl = original
                    records[name] = addresses
                    ttls[name] = ttl
            running.update_dns(container, replace(current, records=records, ttls=ttls, before=before))

            for name, original in originals.items():
                yield ResourceResult("record", name, REMOVED if original is None else REVERTED)


@contextmanager
def _open_lab(engine: DockerClient, name: str) -> Iterator[LabTopology]:
    """Yield a lab's topology, and turn Docker errors inside the context into ``ProviderFailed``."""
    try:
        yield running.require_lab(engine, name)
    except DockerException as error:
        raise ProviderFailed(f"the Docker engine refused: {error}", "check the Docker engine's log") from error


def _member_name(container: Container) -> str:
    """Return the name within the lab with which a container was created, even if it has been retired."""
    return str(container.labels[MEMBER_LABEL])


def _retired_docker_name(lab: LabTopology, member: str, restore_id: str) -> str:
    return docker_name(lab.spec.name, naming.retired_name(member, restore_id))


def _require_ipv4_record(name: str, kind: str) -> None:
    if kind != "A":
        raise PreflightFailed(f"{name} {kind}: the lab's DNS supports only IPv4 addresses", "use an A record")


def _find_record(state: LabDnsState, name: str, kind: str) -> DnsRecordSet | None:
    values = state.records.get(name)
    if values is None:
        return None

    return DnsRecordSet(name, kind, tuple(values), state.ttls.get(name))


def _encode_original(record: DnsRecordSet | None) -> list[Any] | None:
    """Return a record as ``LabDnsState.before`` stores it: ``[addresses, ttl]``, or None if there was no record."""
    if record is None:
        return None

    return [list(record.values), record.ttl]


def _decode_original(name: str, kind: str, stored: Sequence[Any] | None) -> DnsRecordSet | None:
    if stored is None:
        return None

    addresses, ttl = stored
    return DnsRecordSet(name, kind, tuple(addresses), ttl)


def read_target_health(balancer: Container, names: Collection[str]) -> tuple[TargetHealth, ...]:
    """Return the health of the named targets of a lab's load balancer, with one entry for each listening port.

    A target that has not been checked yet is ``UNKNOWN``. A name that is no target is omitted.
    """
    state, health = running.read_balancer_and_health(balancer)
    targets = [name for name in state.targets if name in names]

    results = []
    for name in targets:
        for service in state.services:
            is_healthy = health.get((name, service.listen))
            if is_healthy is None:
                results.append(TargetHealth(name, service.listen, UNKNOWN))
            else:
                results.append(TargetHealth(name, service.listen, HEALTHY if is_healthy else UNHEALTHY))

    return tuple(results)


class LabPower:
    """``PowerControl`` for lab containers. It works only on the machine that runs the Docker engine."""

    name = "the lab"

    def __init__(self, engine: DockerClient, lab: str, rehearsal_id: str = "") -> None:
        self._engine = engine
        self._lab_name = lab
        self._rehearsal_id = rehearsal_id

    def has_machine(self, server: str) -> bool:
        with _open_lab(self._engine, self._lab_name) as lab:
            return running.find_member(self._engine, lab, self._member(server)) is not None

    def addresses(self, server: str) -> frozenset[str]:
        with _open_lab(self._engine, self._lab_name) as lab:
            container = self._require_container(lab, server)
            return frozenset({running.container_address(container, lab)})

    def is_off(self, server: str) -> bool:
        with _open_lab(self._engine, self._lab_name) as lab:
            return bool(self._require_container(lab, server).status != RUNNING)

    def power_off(self, server: str) -> None:
        with _open_lab(self._engine, self._lab_name) as lab:
            running.cut_power(self._require_container(lab, server))

    def power_on(self, server: str) -> bool:
        with _open_lab(self._engine, self._lab_name) as lab:
            container = self._require_container(lab, server)
            was_off = bool(container.status != RUNNING)
            if was_off:
                running.power_on(container)

            return was_off

    def attachments(self, server: str) -> tuple[BalancerAttachment, ...]:
        with _open_lab(self._engine, self._lab_name) as lab:
            address = running.read_balancer(self._balancer(lab)).targets.get(self._member(server))
            if address is None:
                return ()

            balancer = lab.first(ContainerRole.BALANCER).member
            return (BalancerAttachment(balancer, {"name": server, "address": address}),)

    def detach(self, attachment: BalancerAttachment) -> None:
        def without_target(targets: Mapping[str, str]) -> Mapping[str, str]:
            return {name: address for name, address in targets.items() if name != attachment.target["name"]}

        self._update_targets(without_target)

    def attach(self, attachment: BalancerAttachment) -> None:
        name = str(attachment.target["name"])
        address = str(attachment.target["address"])
        self._update_targets(lambda targets: {**targets, name: address})

    def target_health(self, server_names: Collection[str]) -> tuple[TargetHealth, ...]:
        with _open_lab(self._engine, self._lab_name) as lab:
            return read_target_health(self._balancer(lab), {self._member(node) for node in server_names})

    def health_checks(self, server_names: Collection[str]) -> tuple[BalancerCheck, ...]:
        with _open_lab(self._engine, self._lab_name) as lab:
            state = running.read_balancer(self._balancer(lab))

        if state.targets.keys().isdisjoint(map(self._member, server_names)):
            return ()

        return to_health_checks(state, lab.first(ContainerRole.BALANCER).member)

    def set_health_check(self, check: BalancerCheck) -> None:
        timing = HaproxyCheck(int(check.interval), int(check.timeout), int(check.retries))

        with _open_lab(self._engine, self._lab_name) as lab, running.lock_routing(self._lab_name):
            container = self._balancer(lab)
            current = running.read_balancer(container)

            services = []
            for service in current.services:
                if service.listen == check.port:
                    services.append(replace(service, check=timing))
                else:
                    services.append(service)

            running.update_balancer(container, replace(current, services=tuple(services)))

    def revert_script(self, revert: ProviderRevert) -> RemoteRevertScript | None:  # noqa: ARG002 - the engine is local
        return None

    def spec(self) -> PowerControlSpec:
        return PowerControlSpec("lab", cluster=self._lab_name, rehearsal_id=self._rehearsal_id)

    def _member(self, node: str) -> str:
        return naming.machine_name(node, self._rehearsal_id)

    def _require_container(self, lab: LabTopology, server: str) -> Container:
        container = running.find_member(self._engine, lab, self._member(server))
        if container is None:
            raise ProviderFailed(f"the lab {self._lab_name} has no machine {server}")

        return container

    def _balancer(self, lab: LabTopology) -> Container:
        return self._engine.containers.get(lab.first(ContainerRole.BALANCER).name)

    def _update_targets(self, update: _TargetUpdate) -> None:
        with _open_lab(self._engine, self._lab_name) as lab, running.lock_routing(self._lab_name):
            container = self._balancer(lab)
            current = running.read_balancer(container)

            desired = replace(current, targets=update(current.targets))
            if desired != current:
                running.update_balancer(container, desired)
