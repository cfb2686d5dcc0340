"""A running lab presented as a Hetzner Cloud project, with containers as its servers."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path

from docker import DockerClient
from docker.errors import DockerException, NotFound
from docker.models.containers import Container
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.common.errors import DrkitError
from drkit.common.progress import Reporter
from drkit.providers.naming import original_name
from drkit_lab import containers, routing_config, running
from drkit_lab.containers import RUNNING
from drkit_lab.docker_engine import LABEL
from drkit_lab.generated_files import IMAGE, LOCATION, NODE_KEY, SERVER_TYPE, ContainerFile, LabFiles
from drkit_lab.hetzner_api import server_handlers
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from drkit_lab.hetzner_api.project_state import BackendServerSpec, ReservedAddresses, SimulatedProject
from drkit_lab.hetzner_api.resource_handlers import (
    add_zone,
    create_balancer,
    create_network,
    create_rrset,
    create_ssh_key,
)
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import read_recipe
from drkit_lab.routing_config import HaproxyService, LabDnsState
from drkit_lab.topology import ContainerRole, LabTopology, docker_name, extra_container

RESOURCE_ID_LABEL = f"{LABEL}.hcloud"
"""Set to ``<lab>/<backend ID>/<resource ID>`` on each container that the stand-in creates."""
_CLOUD_CONFIG = "#cloud-config\n"
_START_SECONDS = 30.0

NETWORK_ZONE = "eu-central"
BALANCER_TYPE = "lb11"
_IMPORT_SECONDS = 60.0


class ContainerBackend:
    """A ``CloudBackend`` that runs servers as containers of a lab.

    An existing container with the requested name is adopted unless it is already in use. A server has one address,
    which is both its public and its private address.

    Args:
        images: an image archive to copy to each new server, in place of a registry.
    """

    def __init__(self, engine: DockerClient, lab: LabTopology, reporter: Reporter, images: Path | None = None) -> None:
        self._engine = engine
        self._lab = lab
        self._reporter = reporter
        self._images = images
        self._backend_id = secrets.token_hex(4)
        self._names: dict[int, str] = {}
        """The container name of each server and load balancer, by resource ID."""
        self._target_ids: dict[int, dict[str, int]] = {}
        """For each load balancer, the server behind each of HAProxy's names."""
        self._reserved: set[str] = set()
        self._lock = threading.Lock()

    def reserve(self, name: str) -> ReservedAddresses:
        with self._lock, _translate_docker_errors():
            container = running.find_member(self._engine, self._lab, name)
            if container is not None and container.name not in self._names.values():
                address = running.container_address(container, self._lab)
            else:
                address = running.find_free_address(self._engine, self._lab, *self._reserved)
                self._reserved.add(address)
        return ReservedAddresses(address, address)

    def create(self, spec: BackendServerSpec) -> None:
        with _translate_docker_errors():
            container = running.find_member(self._engine, self._lab, spec.name)
            if container is None or running.container_address(container, self._lab) != spec.addresses.public:
                container = running.create_node(self._engine, self._lab, self._extra_node(spec), self._reporter)
            self._names[spec.id] = str(container.name)

    def start(self, server_id: int) -> None:
        with _translate_docker_errors():
            running.power_on(self._container(server_id))

    def stop(self, server_id: int) -> None:
        with _translate_docker_errors():
            running.cut_power(self._container(server_id))

    def rename(self, server_id: int, name: str) -> None:
        with _translate_docker_errors():
            container = self._container(server_id)
            renamed = docker_name(self._lab.spec.name, name)
            container.rename(renamed)
            self._names[server_id] = renamed

    def remove(self, server_id: int) -> None:
        with _translate_docker_errors():
            if server_id not in self._names:
                return
            container = self._container(server_id)
            self._reserved.discard(running.container_address(container, self._lab))
            volumes = [mount["Name"] for mount in container.attrs["Mounts"] if mount["Type"] == "volume"]
            container.remove(force=True, v=True)
            for name in volumes:
                self._engine.volumes.get(name).remove(force=True)
            del self._names[server_id]

    def configure_balancer(
        self, balancer_id: int, address: str, services: Sequence[HaproxyService], targets: Mapping[int, str]
    ) -> None:
        with _translate_docker_errors():
            container = self._ensure_balancer(balancer_id, address)
            current = running.read_balancer(container)
            ids = self._target_ids[balancer_id] = {self._target_name(target): target for target in targets}
            by_name = {name: targets[target] for name, target in ids.items()}
            desired = replace(current, services=tuple(services), targets=by_name)
            if desired != current:
                running.update_balancer(container, desired)

    def remove_balancer(self, balancer_id: int) -> None:
        """Remove a load balancer. The lab's own load balancer only loses its targets."""
        with _translate_docker_errors():
            container = self._container(balancer_id)
            if container.name == self._lab.first(ContainerRole.BALANCER).name:
                running.update_balancer(container, replace(running.read_balancer(container), targets={}))
            else:
                container.remove(force=True, v=True)
            del self._names[balancer_id]

    def health(self, balancer_id: int) -> Mapping[tuple[int, int], bool]:
        if balancer_id not in self._names:
            return {}
        with _translate_docker_errors():
            by_target = running.read_health(self._container(balancer_id))
        ids = self._target_ids.get(balancer_id, {})
        return {(ids[name], port): healthy for (name, port), healthy in by_target.items() if name in ids}

    def set_dns_records(self, records: Mapping[str, Sequence[str]]) -> None:
        with _translate_docker_errors():
            dns = self._engine.containers.get(self._lab.first(ContainerRole.DNS).name)
            running.update_dns(dns, LabDnsState({name: list(values) for name, values in records.items()}))

    def _container(self, resource_id: int) -> Container:
        return self._engine.containers.get(self._names[resource_id])

    def _extra_node(self, spec: BackendServerSpec) -> running.ExtraNode:
        return running.ExtraNode(
            member=spec.name,
            volume_id=f"{self._backend_id}-{spec.id}",
            authorized_keys=spec.authorized_keys,
            address=spec.addresses.public,
            labels={RESOURCE_ID_LABEL: f"{self._lab.spec.name}/{self._backend_id}/{spec.id}"},
            host_key=parse_host_key(spec.user_data),
            images=self._images,
        )

    def _target_name(self, server_id: int) -> str:
        """Return the node's name, by which drills look for the target."""
        return self._names.get(server_id, str(server_id)).removeprefix(docker_name(self._lab.spec.name, ""))

    def _ensure_balancer(self, balancer_id: int, address: str) -> Container:
        default = self._lab.first(ContainerRole.BALANCER)
        if balancer_id not in self._names:
            self._names[balancer_id] = (
                default.name if address == default.address else self._create_balancer(balancer_id, address)
            )
        return self._container(balancer_id)

    def _create_balancer(self, balancer_id: int, address: str) -> str:
        member = f"balancer-{self._backend_id}-{balancer_id}"
        labels = {RESOURCE_ID_LABEL: f"{self._lab.spec.name}/{self._backend_id}/{balancer_id}"}
        spec = extra_container(self._lab, ContainerRole.BALANCER, member, address, str(balancer_id), labels)
        image = ensure_image(self._engine, read_recipe(ContainerRole.BALANCER.image), self._reporter)
        container = containers.create_container(self._engine, self._lab, spec, image)
        # Start with listeners but no targets, so that readiness can be checked.
        containers.write_files(
            container,
            [
                ContainerFile(
                    routing_config.HAPROXY_CONFIG,
                    routing_config.render_haproxy_config(routing_config.INGRESS_SERVICES, {}),
                )
            ],
        )
        container.start()
        port = routing_config.INGRESS_SERVICES[0].listen
        containers.wait_until(
            f"{member} did not come up", lambda: containers.is_listening(address, port), _START_SECONDS
        )
        return spec.name


def parse_host_key(user_data: str) -> tuple[str, str] | None:
    """Return the private and public host key in cloud-init user data. All other settings are ignored.

    Raises:
        DrkitError: the user data is not valid cloud-config.
    """
    if not user_data.startswith(_CLOUD_CONFIG):
        return None
    try:
        keys = (YAML(typ="safe").load(user_data) or {}).get("ssh_keys") or {}
        private = keys.get("ed25519_private")
        public = keys.get("ed25519_public")
    except (YAMLError, AttributeError) as error:
        raise DrkitError(f"the user data is not valid cloud-config: {type(error).__name__}") from None
    return (str(private), str(public)) if private and public else None


@contextmanager
def _translate_docker_errors() -> Iterator[None]:
    try:
        yield
    except NotFound as error:
        raise DrkitError(f"Docker resource not found: {error}") from error
    except DockerException as error:
        raise DrkitError(f"Docker request failed: {error}", "see the Docker daemon's log") from error


@contextmanager
def serve_lab_api(
    engine: DockerClient,
    name: str,
    token: str,
    reporter: Reporter,
    images: Path | None = None,
    *,
    with_restored: bool = False,
) -> Iterator[HetznerStandIn]:
    """Serve the API for a running lab. Containers created through the API outlive the context.

    Args:
        images: an archive of the workload's images to copy to each new server.
        with_restored: also import the nodes that earlier restores have added.

    Raises:
        PreflightFailed: the lab does not exist.
        DrkitError: the lab's containers cannot be imported.
    """
    lab = running.require_lab(engine, name)
    with serve_api(ContainerBackend(engine, lab, reporter, images), token) as api:
        import_lab(api.project, engine, lab, running.list_restored_nodes(engine, lab) if with_restored else {})
        yield api


def import_lab(
    project: SimulatedProject, engine: DockerClient, lab: LabTopology, restored: Mapping[str, Container]
) -> None:
    """Add a lab's network, SSH key, nodes, load balancer and DNS zone to a project.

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
        public = LabFiles(directory).public_key(NODE_KEY)
        key = create_ssh_key(project, {"name": lab.network, "public_key": public})
        server_ids = {}
        roles = {node.member: node.role for node in lab.nodes}
        for member in dict.fromkeys((*roles, *restored)):
            container = running.find_member(engine, lab, member)
            if container is None:
                continue
            body = {
                "name": member,
                "server_type": SERVER_TYPE,
                "image": IMAGE,
                "location": LOCATION,
                "networks": [network["id"]],
                "ssh_keys": [key["id"]],
                "labels": {"cluster": lab.spec.name, "role": str(roles.get(original_name(member), "server"))},
                "start_after_create": container.status == RUNNING,
            }
            server_ids[member] = server_handlers.create_server(project, body)["server"]["id"]
        targets = [server_ids[member] for member in _ingress_members(engine, lab, restored) if member in server_ids]
        _import_balancer(project, engine, lab, network["id"], targets)
        _import_zone(project, engine, lab)
        project.sync_paused = False
    _wait_for_actions(project)


def _ingress_members(engine: DockerClient, lab: LabTopology, restored: Mapping[str, Container]) -> list[str]:
    """Return the restored nodes that have the traffic, or else the lab's own."""
    addresses = running.read_balancer(engine.containers.get(lab.first(ContainerRole.BALANCER).name)).targets.values()
    serving = [name for name, node in restored.items() if running.container_address(node, lab) in addresses]
    return serving or [node.member for node in lab.ingress]


def _import_balancer(
    project: SimulatedProject, engine: DockerClient, lab: LabTopology, network: int, targets: list[int]
) -> None:
    spec = lab.first(ContainerRole.BALANCER)
    services = [
        {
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
        for service in running.read_balancer(engine.containers.get(spec.name)).services
    ]
    body = {
        "name": spec.member,
        "load_balancer_type": BALANCER_TYPE,
        "location": LOCATION,
        "services": services,
        "network": network,
        # Set the targets at creation, so that traffic is not interrupted.
        "targets": [{"type": "server", "server": {"id": server_id}, "use_private_ip": True} for server_id in targets],
    }
    create_balancer(project, body)


def _import_zone(project: SimulatedProject, engine: DockerClient, lab: LabTopology) -> None:
    zone = add_zone(project, lab.zone)
    add_zone(project, "secondary.example", mode="secondary")
    state = running.read_dns(engine.containers.get(lab.first(ContainerRole.DNS).name))
    for name, values in state.records.items():
        if name.endswith(f".{lab.zone}"):
            label = name.removesuffix(f".{lab.zone}")
            for kind, is_ipv6 in (("A", False), ("AAAA", True)):
                if records := [{"value": value} for value in values if (":" in value) == is_ipv6]:
                    create_rrset(project, zone, {"name": label, "type": kind, "records": records})
                    project.advance()


def _wait_for_actions(project: SimulatedProject) -> None:

    def done() -> bool:
        with project.lock:
            project.advance()
            return all(action.status != "running" for action in project.actions.values())

    containers.wait_until("cannot import the lab into the API stand-in", done, _IMPORT_SECONDS)
    failed = [action for action in project.actions.values() if action.status == "error"]
    if failed:
        raise DrkitError(f"cannot import the lab into the API stand-in: {failed[0].command}: {failed[0].error}")
