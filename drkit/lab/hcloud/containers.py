"""A running lab presented as a Hetzner Cloud project, with containers as its servers."""

from __future__ import annotations

import secrets
import threading
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from docker.errors import DockerException, NotFound
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.errors import DrkitError
from drkit.lab import balancer, containers, machines, traffic
from drkit.lab.build import ensure
from drkit.lab.engine import LABEL
from drkit.lab.hcloud.machines import Addresses
from drkit.lab.names import Answers
from drkit.lab.placed import Placed
from drkit.lab.recipes import read
from drkit.lab.topology import Role, beside

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    import docker.models.containers
    from docker import DockerClient

    from drkit.lab.balancer import Service
    from drkit.lab.hcloud.machines import MachineSpec
    from drkit.lab.topology import Topology
    from drkit.observe.progress import Reporter

NUMBER_LABEL = f"{LABEL}.hcloud"
"""Set to ``<lab>/<backend ID>/<resource ID>`` on each container that the stand-in creates."""
IMAGES = "/var/lib/rancher/k3s/agent/images/workload.tar"
"""k3s imports this archive at startup (docs.k3s.io/installation/airgap)."""
_CLOUD_CONFIG = "#cloud-config\n"
_TARGET = "server-"
_START_SECONDS = 30.0


class LabMachines:
    """A ``CloudBackend`` that runs servers as containers of a lab.

    An existing container with the requested name is adopted unless it is already in use. A server has one address,
    which is both its public and its private address.

    Args:
        images: an image archive to copy to each new server, in place of a registry.
    """

    def __init__(self, engine: DockerClient, lab: Topology, reporter: Reporter, images: Path | None = None) -> None:
        self._engine, self._lab, self._reporter, self._images = engine, lab, reporter, images
        self._mark = secrets.token_hex(4)
        self._names: dict[int, str] = {}
        """The container name of each server and load balancer, by resource ID."""
        self._promised: set[str] = set()
        self._lock = threading.Lock()

    def reserve(self, name: str) -> Addresses:
        with self._lock, _refused():
            container = machines.find(self._engine, self._lab, name)
            if container is not None and container.name not in self._names.values():
                address = machines.address_of(container, self._lab)
            else:
                address = machines.free_address(self._engine, self._lab, *self._promised)
                self._promised.add(address)
        return Addresses(address, address)

    def create(self, spec: MachineSpec) -> None:
        with _refused():
            container = machines.find(self._engine, self._lab, spec.name)
            if container is None or machines.address_of(container, self._lab) != spec.addresses.public:
                container = machines.make(self._engine, self._lab, self._fresh(spec), self._reporter)
                if self._images is not None:
                    containers.place_file(container, IMAGES, self._images)
            self._names[spec.id] = str(container.name)

    def start(self, number: int) -> None:
        with _refused():
            machines.power_on(self._container(number))

    def stop(self, number: int) -> None:
        with _refused():
            machines.cut_power(self._container(number))

    def rename(self, number: int, name: str) -> None:
        with _refused():
            container = self._container(number)
            renamed = beside(self._lab, Role.SERVER, name, "", "", {}).name
            container.rename(renamed)
            self._names[number] = renamed

    def remove(self, number: int) -> None:
        with _refused():
            if number not in self._names:
                return
            container = self._container(number)
            self._promised.discard(machines.address_of(container, self._lab))
            volumes = [mount["Name"] for mount in container.attrs["Mounts"] if mount["Type"] == "volume"]
            container.remove(force=True, v=True)
            for name in volumes:
                self._engine.volumes.get(name).remove(force=True)
            del self._names[number]

    def balance(self, number: int, address: str, services: Sequence[Service], targets: Mapping[int, str]) -> None:
        with _refused():
            container = self._balancer(number, address)
            current = traffic.setting(container)
            by_name = {_target(target): target_address for target, target_address in targets.items()}
            desired = replace(current, services=tuple(services), targets=by_name)
            if desired != current:
                traffic.change(container, desired)

    def remove_balancer(self, number: int) -> None:
        """Remove a load balancer. The lab's own load balancer only loses its targets."""
        with _refused():
            container = self._container(number)
            if container.name == self._lab.the(Role.BALANCER).name:
                traffic.change(container, replace(traffic.setting(container), targets={}))
            else:
                container.remove(force=True, v=True)
            del self._names[number]

    def health(self, number: int) -> Mapping[tuple[int, int], bool]:
        if number not in self._names:
            return {}
        with _refused():
            by_target = traffic.health(self._container(number))
        return {(int(name.removeprefix(_TARGET)), port): healthy for (name, port), healthy in by_target.items() if _is_ours(name)}

    def answer(self, records: Mapping[str, Sequence[str]]) -> None:
        with _refused():
            dns = self._engine.containers.get(self._lab.the(Role.DNS).name)
            traffic.answer(dns, Answers({name: list(values) for name, values in records.items()}))

    def _container(self, number: int) -> docker.models.containers.Container:
        return self._engine.containers.get(self._names[number])

    def _fresh(self, spec: MachineSpec) -> machines.Fresh:
        return machines.Fresh(
            member=spec.name,
            key=f"{self._mark}-{spec.id}",
            authorized_keys=spec.authorized_keys,
            address=spec.addresses.public,
            labels={NUMBER_LABEL: f"{self._lab.spec.name}/{self._mark}/{spec.id}"},
            host_key=host_key(spec.user_data),
        )

    def _balancer(self, number: int, address: str) -> docker.models.containers.Container:
        default = self._lab.the(Role.BALANCER)
        if number not in self._names:
            self._names[number] = default.name if address == default.address else self._make_balancer(number, address)
        return self._container(number)

    def _make_balancer(self, number: int, address: str) -> str:
        member = f"balancer-{self._mark}-{number}"
        labels = {NUMBER_LABEL: f"{self._lab.spec.name}/{self._mark}/{number}"}
        spec = beside(self._lab, Role.BALANCER, member, address, str(number), labels)
        image = ensure(self._engine, read(Role.BALANCER.image), self._reporter)
        container = containers.make(self._engine, self._lab, spec, image)
        # Start with listeners but no targets, so that readiness can be checked.
        containers.place(container, [Placed(balancer.FILE, balancer.configuration(balancer.INGRESS, {}))])
        container.start()
        port = balancer.INGRESS[0].listen
        containers.wait(f"{member} did not come up", lambda: containers.answers(address, port), _START_SECONDS)
        return spec.name


def _target(number: int) -> str:
    return f"{_TARGET}{number}"


def _is_ours(name: str) -> bool:
    return name.startswith(_TARGET) and name.removeprefix(_TARGET).isdigit()


def host_key(user_data: str) -> tuple[str, str] | None:
    """Return the private and public host key in cloud-init user data. All other settings are ignored.

    Raises:
        DrkitError: the user data is not valid cloud-config.
    """
    if not user_data.startswith(_CLOUD_CONFIG):
        return None
    try:
        keys = (YAML(typ="safe").load(user_data) or {}).get("ssh_keys") or {}
        private, public = keys.get("ed25519_private"), keys.get("ed25519_public")
    except (YAMLError, AttributeError) as error:
        raise DrkitError(f"the user data is not valid cloud-config: {type(error).__name__}") from None
    return (str(private), str(public)) if private and public else None


@contextmanager
def _refused() -> Iterator[None]:
    try:
        yield
    except NotFound as error:
        raise DrkitError(f"Docker resource not found: {error}") from error
    except DockerException as error:
        raise DrkitError(f"Docker request failed: {error}", "see the Docker daemon's log") from error
