"""The ``lab`` provider and its power control: servers are containers in a running lab."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from docker import DockerClient
from docker.errors import DockerException
from docker.models.containers import Container

from drkit.common.errors import PreflightFailed, ProviderFailed
from drkit.common.progress import Reporter
from drkit.providers import naming
from drkit.providers.base import (
    ADOPTED,
    AGENT,
    HEALTHY,
    REMOVED,
    REVERTED,
    SERVER,
    UNHEALTHY,
    UNKNOWN,
    DesiredResources,
    DnsChange,
    DnsRecordSet,
    OldMachineStatus,
    ProvisionedLoadBalancer,
    ProvisionedMachine,
    ResourceResult,
    TargetHealth,
)
from drkit.providers.power_control import (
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


RESTORE_LABEL = f"{LABEL}.restore"
"""Label on each container that a restore created, with the lab's name and the restore's ID."""


class LabProvider:
    """A ``Provider`` that adds containers to a running lab.

    Host keys are read from the containers through the Docker engine, not over the network.
    """

    name = "lab"

    def __init__(self, engine: DockerClient, lab: str, reporter: Reporter, images: Path | None = None) -> None:
        self._engine = engine
        self._name = lab
        self._reporter = reporter
        self._images = images

    def check(self, desired: DesiredResources) -> tuple[str, ...]:
        with _open_lab(self._engine, self._name) as lab:
            problems = []
            for server in desired.servers:
                existing = running.find_member(self._engine, lab, server.name)
                if (
                    existing is not None
                    and not self._is_created_by(existing, desired.restore_id)
                    and not desired.replace
                ):
                    problems.append(
                        f"{server.name}: a container with this name exists and was not created by this restore"
                    )
            balancer = lab.first(ContainerRole.BALANCER).member
            if desired.balancer is not None and desired.balancer.name != balancer:
                problems.append(f"load balancer {desired.balancer.name}: the lab only has {balancer}")
            if problems:
                raise PreflightFailed("\n".join([f"lab {self._name}:", *problems]), "see targets in drkit.yaml")
            counts = {role: sum(server.role == role for server in desired.servers) for role in (SERVER, AGENT)}
            check_inotify(LabSpec(self._name, max(1, counts[SERVER]), counts[AGENT]))
            return ()

    def ensure_shared_resources(self, desired: DesiredResources) -> tuple[ResourceResult, ...]:
        """Adopt the lab's network. A lab has no firewall."""
        with _open_lab(self._engine, self._name) as lab:
            return (ResourceResult("network", lab.network, ADOPTED),) if desired.servers else ()

    def ensure_machine(self, desired: DesiredResources, name: str) -> ProvisionedMachine:
        spec = desired.server(name)
        with _open_lab(self._engine, self._name) as lab:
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
                # An earlier run may have stopped before this step.
                running.provision_node(container, lab, node)
            running.power_on(container)
            container.reload()
            address = running.container_address(container, lab)
            key = running.wait_for_ssh(container, address)
        return ProvisionedMachine(
            name, spec.node_name, address, (address,), (address,), (key,), spec.server_type, spec.location
        )

    def store_host_keys(self, server: ProvisionedMachine, host_keys: tuple[str, ...]) -> ProvisionedMachine:
        """Store nothing, because the key is always read from the container."""
        return replace(server, host_keys=host_keys, has_bootstrap_key=False)

    def machine_addresses(self, desired: DesiredResources) -> frozenset[str]:
        with _open_lab(self._engine, self._name) as lab:
            created = self._created_by(desired.restore_id)
            return frozenset(filter(None, (running.container_address(container, lab) for container in created)))

    def running_machines(self, restore_id: str) -> dict[str, frozenset[str]]:
        with _open_lab(self._engine, self._name) as lab:
            return {
                str(container.labels[MEMBER_LABEL]): frozenset({running.container_address(container, lab)})
                for container in self._created_by(restore_id)
                if container.status == RUNNING
            }

    def old_machine_statuses(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        with _open_lab(self._engine, self._name) as lab:
            statuses = {}
            for name, container in self._old_containers(lab, desired).items():
                addresses = frozenset({running.container_address(container, lab)})
                statuses[name] = OldMachineStatus(
                    name, off=container.status != RUNNING, exists=True, addresses=addresses
                )
            return tuple(
                statuses.get(server.name, OldMachineStatus(server.name, off=True)) for server in desired.old_servers
            )

    def take_over_volumes(self, desired: DesiredResources) -> None:
        """Do nothing: this provider has no volumes."""

    def fence(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        with _open_lab(self._engine, self._name) as lab:
            old_containers = self._old_containers(lab, desired).values()
            addresses = {running.container_address(container, lab) for container in old_containers}
            if desired.balancer is not None:
                self._update_targets(
                    lab,
                    desired.restore_id,
                    lambda targets: {name: address for name, address in targets.items() if address not in addresses},
                )
            for container in old_containers:
                running.cut_power(container)
        return self.old_machine_statuses(desired)

    def ensure_load_balancer(self, desired: DesiredResources) -> ProvisionedLoadBalancer | None:
        if desired.balancer is None:
            return None
        with _open_lab(self._engine, self._name) as lab:
            targets = {name: self._address(lab, desired, name) for name in desired.balancer.targets}
            self._update_targets(lab, desired.restore_id, lambda _: targets)
            address = lab.first(ContainerRole.BALANCER).address
        return ProvisionedLoadBalancer(desired.balancer.name, (address,), ADOPTED, desired.balancer.targets)

    def target_health(self, desired: DesiredResources) -> tuple[TargetHealth, ...]:
        if desired.balancer is None:
            return ()
        with _open_lab(self._engine, self._name) as lab:
            return read_target_health(self._container(lab, ContainerRole.BALANCER), desired.balancer.targets)

    def get_dns_record(self, name: str, kind: str) -> DnsRecordSet | None:
        _require_a_record(name, kind)
        with _open_lab(self._engine, self._name) as lab:
            return _find_record(running.read_dns(self._container(lab, ContainerRole.DNS)), name, kind)

    def set_dns_record(self, restore_id: str, record: DnsRecordSet) -> DnsChange:
        _require_a_record(record.name, record.kind)
        with _open_lab(self._engine, self._name) as lab, running.lock_routing(self._name):
            container = self._container(lab, ContainerRole.DNS)
            current = running.read_dns(container)
            originals = dict(current.before.get(restore_id, {}))
            if record.name not in originals:
                existing = _find_record(current, record.name, record.kind)
                originals[record.name] = None if existing is None else [list(existing.values), existing.ttl]
            running.update_dns(
                container,
                replace(
                    current,
                    records={**current.records, record.name: list(record.values)},
                    ttls={**current.ttls, record.name: record.ttl},
                    before={**current.before, restore_id: originals},
                ),
            )
        original = originals[record.name]
        return DnsChange(
            None if original is None else DnsRecordSet(record.name, record.kind, tuple(original[0]), original[1]),
            record,
        )

    def destroy(self, restore_id: str) -> tuple[ResourceResult, ...]:
        """Revert the restore. Fenced nodes stay off: the user decides which cluster runs."""
        with _open_lab(self._engine, self._name) as lab:
            results = [*self._revert_records(lab, restore_id), *self._revert_targets(lab, restore_id)]
            created = self._created_by(restore_id)
            results += [ResourceResult("server", str(container.labels[MEMBER_LABEL]), REMOVED) for container in created]
            containers.remove_all(self._engine, self._label_value(restore_id), RESTORE_LABEL)
            return (*results, *self._revert_names(lab, restore_id))

    def expired_rehearsals(self, now: datetime) -> tuple[str, ...]:
        with _open_lab(self._engine, self._name) as lab:
            return naming.expired_restore_ids((container.labels for container in self._members(lab)), now)

    def _created_by(self, restore_id: str) -> list[Container]:
        return containers.list_members(self._engine, self._label_value(restore_id), RESTORE_LABEL)

    def _label_value(self, restore_id: str) -> str:
        return f"{self._name}/{restore_id}"

    def _is_created_by(self, container: Container, restore_id: str) -> bool:
        return bool(container.labels.get(RESTORE_LABEL) == self._label_value(restore_id))

    def _container(self, lab: LabTopology, role: ContainerRole) -> Container:
        return self._engine.containers.get(lab.first(role).name)

    def _retire(self, lab: LabTopology, container: Container, desired: DesiredResources) -> None:
        member = str(container.labels[MEMBER_LABEL])
        if not desired.replace or member not in {server.name for server in desired.old_servers}:
            raise ProviderFailed(
                f"container {container.name} exists and was not created by this restore",
                "rename it, or use --replace",
                code="taken",
            )
        running.cut_power(container)
        container.rename(docker_name(lab.spec.name, naming.retired_name(member, desired.restore_id)))

    def _old_containers(self, lab: LabTopology, desired: DesiredResources) -> dict[str, Container]:
        """Return the old cluster's remaining containers by name."""
        names = {server.name for server in desired.old_servers}
        others = (
            container for container in self._members(lab) if not self._is_created_by(container, desired.restore_id)
        )
        return {name: container for container in others if (name := str(container.labels[MEMBER_LABEL])) in names}

    def _members(self, lab: LabTopology) -> list[Container]:
        return containers.list_members(self._engine, lab.spec.name)

    def _revert_names(self, lab: LabTopology, restore_id: str) -> Iterator[ResourceResult]:
        for container in self._members(lab):
            member = str(container.labels[MEMBER_LABEL])
            if container.name == docker_name(lab.spec.name, naming.retired_name(member, restore_id)):
                container.rename(docker_name(lab.spec.name, member))
                yield ResourceResult("server", member, REVERTED)

    def _address(self, lab: LabTopology, desired: DesiredResources, name: str) -> str:
        container = running.find_member(self._engine, lab, name)
        if container is None or not self._is_created_by(container, desired.restore_id):
            raise ProviderFailed(f"server {name} not found", "use --resume to create it")
        return running.container_address(container, lab)

    def _update_targets(self, lab: LabTopology, restore_id: str, update: _TargetUpdate) -> None:
        """Change the load balancer's targets, and record the original ones in its configuration."""
        with running.lock_routing(self._name):
            container = self._container(lab, ContainerRole.BALANCER)
            current = running.read_balancer(container)
            before = {**current.before, restore_id: current.before.get(restore_id, current.targets)}
            desired = replace(current, targets=update(current.targets), before=before)
            if desired != current:
                running.update_balancer(container, desired)

    def _revert_targets(self, lab: LabTopology, restore_id: str) -> Iterator[ResourceResult]:
        with running.lock_routing(self._name):
            container = self._container(lab, ContainerRole.BALANCER)
            current = running.read_balancer(container)
            if restore_id in current.before:
                remaining = {name: targets for name, targets in current.before.items() if name != restore_id}
                running.update_balancer(
                    container, replace(current, targets=current.before[restore_id], before=remaining)
                )
                yield ResourceResult("load balancer", lab.first(ContainerRole.BALANCER).member, REVERTED)

    def _revert_records(self, lab: LabTopology, restore_id: str) -> Iterator[ResourceResult]:
        with running.lock_routing(self._name):
            container = self._container(lab, ContainerRole.DNS)
            current = running.read_dns(container)
            originals = current.before.get(restore_id)
            if originals is None:
                return
            records = dict(current.records)
            ttls = dict(current.ttls)
            for name, original in originals.items():
                records.pop(name, None)
                ttls.pop(name, None)
                if original is not None:
                    records[name], ttls[name] = original
            remaining = {name: originals for name, originals in current.before.items() if name != restore_id}
            running.update_dns(container, replace(current, records=records, ttls=ttls, before=remaining))
            for name, original in originals.items():
                yield ResourceResult("record", name, REMOVED if original is None else REVERTED)


@contextmanager
def _open_lab(engine: DockerClient, name: str) -> Iterator[LabTopology]:
    """Yield a lab's topology, and turn Docker errors inside the context into ``ProviderFailed``."""
    try:
        yield running.require_lab(engine, name)
    except DockerException as error:
        raise ProviderFailed(f"the Docker engine refused: {error}", "check the Docker engine's log") from error


def _require_a_record(name: str, kind: str) -> None:
    if kind != "A":
        raise PreflightFailed(f"{name} {kind}: the lab's DNS supports only IPv4 addresses", "use an A record")


def _find_record(state: LabDnsState, name: str, kind: str) -> DnsRecordSet | None:
    values = state.records.get(name)
    return None if values is None else DnsRecordSet(name, kind, tuple(values), state.ttls.get(name))


def read_target_health(balancer: Container, names: Collection[str]) -> tuple[TargetHealth, ...]:
    """Return the health of the named targets of a lab's load balancer."""
    statuses = {True: HEALTHY, False: UNHEALTHY, None: UNKNOWN}
    state, checks = running.read_balancer_and_health(balancer)
    return tuple(
        TargetHealth(name, service.listen, statuses[checks.get((name, service.listen))])
        for name in state.targets
        if name in names
        for service in state.services
    )


class LabPower:
    """``PowerControl`` for lab containers. It works only on the machine that runs the Docker engine."""

    name = "the lab"

    def __init__(self, engine: DockerClient, lab: str) -> None:
        self._engine = engine
        self._lab = lab

    def has_machine(self, server: str) -> bool:
        with _open_lab(self._engine, self._lab) as lab:
            return running.find_member(self._engine, lab, server) is not None

    def addresses(self, server: str) -> frozenset[str]:
        with _open_lab(self._engine, self._lab) as lab:
            return frozenset({running.container_address(self._server_container(lab, server), lab)})

    def is_off(self, server: str) -> bool:
        with _open_lab(self._engine, self._lab) as lab:
            return bool(self._server_container(lab, server).status != RUNNING)

    def power_off(self, server: str) -> None:
        with _open_lab(self._engine, self._lab) as lab:
            running.cut_power(self._server_container(lab, server))

    def power_on(self, server: str) -> bool:
        with _open_lab(self._engine, self._lab) as lab:
            container = self._server_container(lab, server)
            was_off = bool(container.status != RUNNING)
            if was_off:
                running.power_on(container)
            return was_off

    def attachments(self, server: str) -> tuple[BalancerAttachment, ...]:
        with _open_lab(self._engine, self._lab) as lab:
            address = running.read_balancer(self._balancer(lab)).targets.get(server)
            balancer = lab.first(ContainerRole.BALANCER).member
            return () if address is None else (BalancerAttachment(balancer, {"name": server, "address": address}),)

    def detach(self, attachment: BalancerAttachment) -> None:
        self._update_targets(
            lambda targets: {name: address for name, address in targets.items() if name != attachment.target["name"]}
        )

    def attach(self, attachment: BalancerAttachment) -> None:
        self._update_targets(
            lambda targets: {**targets, str(attachment.target["name"]): str(attachment.target["address"])}
        )

    def target_health(self, server_names: Collection[str]) -> tuple[TargetHealth, ...]:
        with _open_lab(self._engine, self._lab) as lab:
            return read_target_health(self._balancer(lab), server_names)

    def health_checks(self, server_names: Collection[str]) -> tuple[BalancerCheck, ...]:
        with _open_lab(self._engine, self._lab) as lab:
            state = running.read_balancer(self._balancer(lab))
        checks = to_health_checks(state, lab.first(ContainerRole.BALANCER).member)
        return checks if state.targets.keys() & server_names else ()

    def set_health_check(self, check: BalancerCheck) -> None:
        timing = HaproxyCheck(int(check.interval), int(check.timeout), int(check.retries))
        with _open_lab(self._engine, self._lab) as lab, running.lock_routing(self._lab):
            container = self._balancer(lab)
            current = running.read_balancer(container)
            services = (replace(old, check=timing) if old.listen == check.port else old for old in current.services)
            running.update_balancer(container, replace(current, services=tuple(services)))

    def revert_script(self, revert: ProviderRevert) -> RemoteRevertScript | None:  # noqa: ARG002 - the engine is local
        return None

    def spec(self) -> PowerControlSpec:
        return PowerControlSpec("lab", cluster=self._lab)

    def _server_container(self, lab: LabTopology, server: str) -> Container:
        container = running.find_member(self._engine, lab, server)
        if container is None:
            raise ProviderFailed(f"the lab {self._lab} has no machine {server}")
        return container

    def _balancer(self, lab: LabTopology) -> Container:
        return self._engine.containers.get(lab.first(ContainerRole.BALANCER).name)

    def _update_targets(self, update: _TargetUpdate) -> None:
        with _open_lab(self._engine, self._lab) as lab, running.lock_routing(self._lab):
            container = self._balancer(lab)
            current = running.read_balancer(container)
            desired = replace(current, targets=update(current.targets))
            if desired != current:
                running.update_balancer(container, desired)
