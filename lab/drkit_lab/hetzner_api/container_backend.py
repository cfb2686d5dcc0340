"""A running lab presented as a Hetzner Cloud project, with containers as its Hetzner servers."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import NamedTuple

from docker import DockerClient
from docker.errors import DockerException, NotFound
from docker.models.containers import Container
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.common.errors import DrkitError
from drkit.common.progress import Reporter
from drkit_lab import containers, routing_config, running
from drkit_lab.containers import RUNNING
from drkit_lab.docker_engine import LABEL
from drkit_lab.generated_files import IMAGE, LOCATION, NODE_KEY, SERVER_TYPE, ContainerFile, LabFiles
from drkit_lab.hetzner_api import server_handlers
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from drkit_lab.hetzner_api.project_state import (
    AppliedFirewalls,
    BackendServerSpec,
    Document,
    ReservedAddresses,
    SimulatedProject,
)
from drkit_lab.hetzner_api.resource_handlers import (
    add_zone,
    create_balancer,
    create_firewall,
    create_network,
    create_rrset,
    create_ssh_key,
)
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import read_recipe
from drkit_lab.routing_config import HaproxyService, LabDnsState
from drkit_lab.topology import EXAMPLE, ContainerRole, LabTopology, docker_name, extra_container

RESOURCE_ID_LABEL = f"{LABEL}.hcloud"
"""Set to ``<lab>/<backend ID>/<resource ID>`` on each container that the stand-in creates."""
_CLOUD_CONFIG = "#cloud-config\n"
_START_SECONDS = 30.0

NETWORK_ZONE = "eu-central"
BALANCER_TYPE = "lb11"
_IMPORT_SECONDS = 60.0


class HostKeyPair(NamedTuple):
    """The two halves of an Ed25519 host key."""

    private: str
    public: str


@contextmanager
def serve_lab_api(
    engine: DockerClient,
    name: str,
    token: str,
    reporter: Reporter,
    images: Path | None = None,
    *,
    with_restored: bool = False,
    address: str = "127.0.0.1",
) -> Iterator[HetznerStandIn]:
    """Serve the API for the running lab ``name``. Containers created through the API outlive the context.

    Args:
        images: an archive of the workload's images to copy to each new machine.
        with_restored: also import the nodes that earlier restores have added.
        address: where the API listens.

    Raises:
        PreflightFailed: the lab does not exist.
        DrkitError: the lab's containers cannot be imported.
    """
    lab = running.require_lab(engine, name)
    backend = ContainerBackend(engine, lab, reporter, images)

    with serve_api(backend, token, address) as api:
        restored = running.list_restored_nodes(engine, lab) if with_restored else {}
        import_lab(api.project, engine, lab, restored)
        yield api


class ContainerBackend:
    """A ``CloudBackend`` that runs Hetzner servers and load balancers as containers of a lab.

    An existing container with the requested name is adopted, unless it already belongs to another resource.
    A container has one address, which is both its public and its private address.

    Args:
        images: an image archive to copy to each new machine, in place of a registry.
    """

    updates_traffic_at_once = False

    def __init__(self, engine: DockerClient, lab: LabTopology, reporter: Reporter, images: Path | None = None) -> None:
        self._engine = engine
        self._lab = lab
        self._reporter = reporter
        self._images = images

        self._backend_id = secrets.token_hex(4)
        """Keeps the names of volumes and containers unique, because all projects count IDs from the same number."""
        self._container_names: dict[int, str] = {}
        """The container of each Hetzner server and load balancer, by resource ID."""
        self._target_ids: dict[int, dict[str, int]] = {}
        """For each load balancer, the ID of the Hetzner server behind each of HAProxy's target names."""
        self._reserved_addresses: set[str] = set()
        self._lock = threading.Lock()

    def reserve(self, name: str) -> ReservedAddresses:
        """Return the address of the container that will be adopted, or else reserve a free address."""
        with self._lock, _translate_docker_errors():
            container = running.find_member(self._engine, self._lab, name)
            if container is not None and container.name not in self._container_names.values():
                address = running.container_address(container, self._lab)
            else:
                address = running.find_free_address(self._engine, self._lab, *self._reserved_addresses)
                self._reserved_addresses.add(address)

        return ReservedAddresses(public=address, private=address)

    def create(self, spec: BackendServerSpec) -> None:
        """Adopt the container that has the requested name and address, or else create one."""
        with _translate_docker_errors():
            container = running.find_member(self._engine, self._lab, spec.name)
            if container is None or running.container_address(container, self._lab) != spec.addresses.private:
                container = running.create_node(self._engine, self._lab, self._extra_node(spec), self._reporter)

            self._container_names[spec.id] = str(container.name)

    def start(self, server_id: int) -> None:
        with _translate_docker_errors():
            running.power_on(self._container(server_id))

    def stop(self, server_id: int) -> None:
        with _translate_docker_errors():
            running.cut_power(self._container(server_id))

    def rename(self, server_id: int, name: str) -> None:
        with _translate_docker_errors():
            container_name = docker_name(self._lab.spec.name, name)
            self._container(server_id).rename(container_name)
            self._container_names[server_id] = container_name

    def readdress(self, server_id: int, address: str, network_ids: tuple[int, ...]) -> bool:
        del network_ids  # a lab has one network

        with _translate_docker_errors():
            network = self._engine.networks.get(self._lab.network)
            network.disconnect(self._container(server_id))
            network.connect(self._container(server_id), ipv4_address=address)

        return True

    def remove(self, server_id: int) -> None:
        with _translate_docker_errors():
            container = self._find_container(server_id)
            if container is None:
                return

            self._reserved_addresses.discard(running.container_address(container, self._lab))

            # Docker removes only anonymous volumes together with their container.
            volumes = [mount["Name"] for mount in container.attrs["Mounts"] if mount["Type"] == "volume"]
            container.remove(force=True, v=True)
            for name in volumes:
                self._engine.volumes.get(name).remove(force=True)

            self._container_names.pop(server_id, None)

    def set_firewalls(self, servers: Mapping[int, AppliedFirewalls]) -> None:
        """Filter nothing: firewalls do not apply to a private address, and a container has no other."""

    def configure_balancer(
        self, balancer_id: int, address: str, services: Sequence[HaproxyService], targets: Mapping[int, str]
    ) -> None:
        with _translate_docker_errors():
            container = self._ensure_balancer(balancer_id, address)
            current = running.read_balancer(container)

            ids_by_name = {self._target_name(server_id): server_id for server_id in targets}
            self._target_ids[balancer_id] = ids_by_name

            addresses_by_name = {name: targets[server_id] for name, server_id in ids_by_name.items()}
            desired = replace(current, services=tuple(services), targets=addresses_by_name)
            if desired != current:
                running.update_balancer(container, desired)

    def remove_balancer(self, balancer_id: int) -> None:
        """Remove a load balancer. The lab's own load balancer only loses its targets."""
        with _translate_docker_errors():
            container = self._container(balancer_id)
            if container.name == self._lab.first(ContainerRole.BALANCER).name:
                without_targets = replace(running.read_balancer(container), targets={})
                running.update_balancer(container, without_targets)
            else:
                container.remove(force=True, v=True)

            del self._container_names[balancer_id]

    def health(self, balancer_id: int) -> Mapping[tuple[int, int], bool]:
        if balancer_id not in self._container_names:
            return {}

        with _translate_docker_errors():
            health = running.read_health(self._container(balancer_id))

        ids_by_name = self._target_ids.get(balancer_id, {})
        return {(ids_by_name[name], port): healthy for (name, port), healthy in health.items() if name in ids_by_name}

    def set_dns_records(self, records: Mapping[str, Sequence[str]]) -> None:
        with _translate_docker_errors():
            dns = self._engine.containers.get(self._lab.first(ContainerRole.DNS).name)
            state = LabDnsState({name: list(addresses) for name, addresses in records.items()})
            running.update_dns(dns, state)

    def _container(self, resource_id: int) -> Container:
        return self._engine.containers.get(self._container_names[resource_id])

    def _find_container(self, server_id: int) -> Container | None:
        """Also find what a failed creation has left. The next server of that name would adopt it, with its host key."""
        if server_id in self._container_names:
            return self._container(server_id)

        label = f"{RESOURCE_ID_LABEL}={self._labels(server_id)[RESOURCE_ID_LABEL]}"
        return next(iter(self._engine.containers.list(all=True, filters={"label": label})), None)

    def _labels(self, resource_id: int) -> dict[str, str]:
        return {RESOURCE_ID_LABEL: f"{self._lab.spec.name}/{self._backend_id}/{resource_id}"}

    def _extra_node(self, spec: BackendServerSpec) -> running.ExtraNode:
        return running.ExtraNode(
            member=spec.name,
            volume_id=f"{self._backend_id}-{spec.id}",
            authorized_keys=spec.authorized_keys,
            address=spec.addresses.private,
            labels=self._labels(spec.id),
            host_key=parse_host_key(spec.user_data),
            images=self._images,
        )

    def _target_name(self, server_id: int) -> str:
        """Return the node's name, by which drills look for the target. A machine without a container gets its ID."""
        container_name = self._container_names.get(server_id, str(server_id))
        lab_prefix = docker_name(self._lab.spec.name, "")
        return container_name.removeprefix(lab_prefix)

    def _ensure_balancer(self, balancer_id: int, address: str) -> Container:
        """Return a load balancer's container. On first use, adopt the lab's if the address matches, or create one."""
        lab_balancer = self._lab.first(ContainerRole.BALANCER)

        if balancer_id not in self._container_names:
            if address == lab_balancer.address:
                self._container_names[balancer_id] = lab_balancer.name
            else:
                self._container_names[balancer_id] = self._create_balancer(balancer_id, address)

        return self._container(balancer_id)

    def _create_balancer(self, balancer_id: int, address: str) -> str:
        """Start HAProxy in a new container, wait until it listens, and return the container's name."""
        member = f"balancer-{self._backend_id}-{balancer_id}"
        labels = self._labels(balancer_id)
        spec = extra_container(self._lab, ContainerRole.BALANCER, member, address, str(balancer_id), labels)
        image = ensure_image(self._engine, read_recipe(ContainerRole.BALANCER.image), self._reporter)
        container = containers.create_container(self._engine, self._lab, spec, image)

        # Start with listeners but no targets, so that readiness can be checked.
        config = routing_config.render_haproxy_config(routing_config.INGRESS_SERVICES, {})
        containers.write_files(container, [ContainerFile(routing_config.HAPROXY_CONFIG, config)])
        container.start()

        port = routing_config.INGRESS_SERVICES[0].listen
        containers.wait_until(
            f"{member} did not come up", lambda: containers.is_listening(address, port), _START_SECONDS
        )

        return spec.name


def parse_host_key(user_data: str) -> HostKeyPair | None:
    """Return the host key in cloud-init user data, or None if it has none. All other settings are ignored.

    Raises:
        DrkitError: the user data starts with ``#cloud-config``, but is not valid cloud-config.
    """
    if not user_data.startswith(_CLOUD_CONFIG):
        return None

    try:
        config = YAML(typ="safe").load(user_data) or {}
        keys = config.get("ssh_keys") or {}
        private = keys.get("ed25519_private")
        public = keys.get("ed25519_public")
    except (YAMLError, AttributeError) as error:
        # The parser's message could quote the private key.
        raise DrkitError(f"the user data is not valid cloud-config: {type(error).__name__}") from None

    if not private or not public:
        return None
    return HostKeyPair(private=str(private), public=str(public))


@contextmanager
def _translate_docker_errors() -> Iterator[None]:
    try:
        yield
    except NotFound as error:
        raise DrkitError(f"Docker resource not found: {error}") from error
    except DockerException as error:
        raise DrkitError(f"Docker request failed: {error}", "see the Docker daemon's log") from error


def import_lab(
    project: SimulatedProject, engine: DockerClient, lab: LabTopology, restored: Mapping[str, Container]
) -> None:
    """Add a lab's network, SSH key, nodes, load balancer and DNS zone to a project.

    The import calls the API's ordinary handlers. The project's backend then adopts the existing containers.

    Args:
        restored: the nodes that earlier restores have added, by name. They are imported too.

    Raises:
        DrkitError: the lab's containers cannot be imported.
    """
    directory = containers.find_lab_directory(engine, lab.spec.name)
    if directory is None:
        raise DrkitError(f"the lab {lab.spec.name} has no network", "recreate it: drkit lab down, then up")

    with project.lock:
        # Syncing a partial project would drop traffic and erase the DNS records before they are read.
        project.sync_paused = True

        subnet = {"type": "cloud", "ip_range": str(lab.subnet), "network_zone": NETWORK_ZONE}
        network = create_network(project, {"name": lab.network, "ip_range": str(lab.subnet), "subnets": [subnet]})

        public_key = LabFiles(directory).public_key(NODE_KEY)
        key = create_ssh_key(project, {"name": lab.network, "public_key": public_key})
        server_ids = _import_nodes(project, engine, lab, restored, network_id=network["id"], key_id=key["id"])

        ingress_members = _ingress_members(engine, lab, restored)
        target_ids = [server_ids[member] for member in ingress_members if member in server_ids]
        _import_balancer(project, engine, lab, network_id=network["id"], target_ids=target_ids)
        _import_zone(project, engine, lab)

        project.sync_paused = False

    _wait_for_actions(project)


def _import_nodes(
    project: SimulatedProject,
    engine: DockerClient,
    lab: LabTopology,
    restored: Mapping[str, Container],
    *,
    network_id: int,
    key_id: int,
) -> dict[str, int]:
    """Add a Hetzner server for each node that still has a container, and return their IDs by name."""
    roles = {node.member: node.role for node in lab.nodes}
    distinct_members = dict.fromkeys((*roles, *restored))

    # Other labs have no firewall, so that a rebuild has to add its own.
    firewalls = [{"firewall": _import_firewall(project, lab)}] if lab.spec.name == EXAMPLE else []

    server_ids: dict[str, int] = {}
    for member in distinct_members:
        container = running.find_member(engine, lab, member)
        if container is None:
            continue

        role = str(roles.get(member, "server"))
        body = {
            "name": member,
            "server_type": SERVER_TYPE,
            "image": IMAGE,
            "location": LOCATION,
            "networks": [network_id],
            "ssh_keys": [key_id],
            "firewalls": firewalls,
            "labels": {"cluster": lab.spec.name, "role": role},
            "start_after_create": container.status == RUNNING,
        }
        response = server_handlers.create_server(project, body)
        server_ids[member] = response["server"]["id"]

    return server_ids


def _import_firewall(project: SimulatedProject, lab: LabTopology) -> int:
    """Add a firewall that admits the lab's network, which includes its owner. Return the firewall's ID."""
    rules = [
        {"direction": "in", "protocol": protocol, "port": "1-65535", "source_ips": [str(lab.subnet)]}
        for protocol in ("tcp", "udp")
    ]
    return int(create_firewall(project, {"name": lab.network, "rules": rules})["id"])


def _ingress_members(engine: DockerClient, lab: LabTopology, restored: Mapping[str, Container]) -> list[str]:
    """Return the restored nodes that the load balancer sends traffic to, or else the lab's original ingress nodes."""
    balancer = engine.containers.get(lab.first(ContainerRole.BALANCER).name)
    target_addresses = running.read_balancer(balancer).targets.values()

    serving = [name for name, node in restored.items() if running.container_address(node, lab) in target_addresses]
    return serving or [node.member for node in lab.ingress]


def _import_balancer(
    project: SimulatedProject, engine: DockerClient, lab: LabTopology, *, network_id: int, target_ids: list[int]
) -> None:
    spec = lab.first(ContainerRole.BALANCER)
    services = running.read_balancer(engine.containers.get(spec.name)).services
    targets = [{"type": "server", "server": {"id": server_id}, "use_private_ip": True} for server_id in target_ids]

    body = {
        "name": spec.member,
        "load_balancer_type": BALANCER_TYPE,
        "location": LOCATION,
        "services": [_service_document(service) for service in services],
        "network": network_id,
        # Set the targets at creation, so that traffic is not interrupted.
        "targets": targets,
    }
    create_balancer(project, body)


def _service_document(service: HaproxyService) -> Document:
    return {
        "protocol": "tcp",
        "listen_port": service.listen,
        "destination_port": service.destination,
        "proxyprotocol": service.proxy,
        "health_check": {
            "protocol": "tcp",
            "port": service.check_port or service.destination,
            **asdict(service.check),
        },
    }


def _import_zone(project: SimulatedProject, engine: DockerClient, lab: LabTopology) -> None:
    zone = add_zone(project, lab.zone)
    add_zone(project, "secondary.example", mode="secondary")

    dns = engine.containers.get(lab.first(ContainerRole.DNS).name)
    for name, addresses in running.read_dns(dns).records.items():
        if not name.endswith(f".{lab.zone}"):
            continue

        relative_name = name.removesuffix(f".{lab.zone}")
        records_by_type = {
            "A": [{"value": address} for address in addresses if ":" not in address],
            "AAAA": [{"value": address} for address in addresses if ":" in address],
        }

        for record_type, records in records_by_type.items():
            if records:
                create_rrset(project, zone, {"name": relative_name, "type": record_type, "records": records})
                project.advance()


def _wait_for_actions(project: SimulatedProject) -> None:
    """Wait until all actions have ended, and raise ``DrkitError`` for the first that failed."""

    def all_have_ended() -> bool:
        with project.lock:
            project.advance()
            return all(action.status != "running" for action in project.actions.values())

    containers.wait_until("cannot import the lab into the API stand-in", all_have_ended, _IMPORT_SECONDS)

    for action in project.actions.values():
        if action.status == "error":
            raise DrkitError(f"cannot import the lab into the API stand-in: {action.command}: {action.error}")
