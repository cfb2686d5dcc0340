"""Changes to a running lab: extra nodes, their power, load balancers and DNS records.

Extra nodes serve as restore targets, so k3s is not started on them. They carry the lab's label, and ``drkit lab down``
removes them too.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from pathlib import Path

from docker import DockerClient
from docker.models.containers import Container

from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.process import tail
from drkit.common.progress import Reporter
from drkit.common.state import exclusive_lock
from drkit_lab import containers, docker_engine, generated_files, routing_config
from drkit_lab.containers import HOST_KEY, RUNNING, check_inotify
from drkit_lab.generated_files import ContainerFile
from drkit_lab.image_build import ensure_lab_node, image_exists, k3s_capabilities
from drkit_lab.preloaded_image import AIRGAP_ARCHIVE, preloaded_tag
from drkit_lab.routing_config import HaproxyCheck, HaproxyState, LabDnsState
from drkit_lab.topology import (
    ROLE_LABEL,
    SPARE_OCTETS,
    SSH_PORT,
    ContainerRole,
    LabSpec,
    LabTopology,
    docker_name,
    extra_container,
)

_BOOT_SECONDS = 120.0
_ADDRESS_LOCK_SECONDS = 300.0
_thread_lock = threading.Lock()


_ROUTING_LOCK_SECONDS = 120.0
_STAGED_CONFIG = f"{routing_config.HAPROXY_CONFIG}.next"
_HAPROXY_RELOAD = "SIGUSR2"
"""Reloads the configuration and keeps open connections (HAProxy management guide, chapter 4)."""
_DNSMASQ_RELOAD = "SIGHUP"
_SHOW_STATISTICS = f"echo 'show stat' | socat -t 5 stdio {routing_config.HAPROXY_SOCKET}"


@dataclass(frozen=True)
class ExtraNode:
    """A node to add to a lab.

    Attributes:
        member: the node's name within the lab.
        volume_id: distinguishes the node's volumes from those of an earlier node with the same name.
        authorized_keys: the public keys that may log in as root.
        address: the IP address, or empty to choose a free one.
        host_key: the private and public SSH host key, or None to generate them at boot.
        images: an image archive for the node, in place of a registry.
    """

    member: str
    volume_id: str
    authorized_keys: tuple[str, ...]
    address: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    host_key: tuple[str, str] | None = field(default=None, repr=False)
    images: Path | None = None


def require_lab(engine: DockerClient, name: str) -> LabTopology:
    """Return a lab's topology.

    Raises:
        PreflightFailed: the lab does not exist.
    """
    lab = containers.find_lab(engine, name)
    if lab is None:
        raise PreflightFailed(
            f"there is no lab {name}", f"create it: drkit lab up --name {name}; or use another lab in: drkit lab shell"
        )
    return lab


def find_member(engine: DockerClient, lab: LabTopology, member: str) -> Container | None:
    """Return a container by its name within the lab, such as ``agent-1``, or None."""
    return containers.find_container(engine, docker_name(lab.spec.name, member))


def list_restored_nodes(engine: DockerClient, lab: LabTopology) -> dict[str, Container]:
    """Return the nodes that were added to a lab, by their current name within the lab."""
    prefix = docker_name(lab.spec.name, "")
    original_addresses = {node.address for node in lab.nodes}

    restored = {}
    for container in containers.list_members(engine, lab.spec.name):
        # Every added node has this role, even one that runs a k3s agent.
        has_server_role = container.labels.get(ROLE_LABEL) == ContainerRole.SERVER
        if has_server_role and container_address(container, lab) not in original_addresses:
            name = str(container.name).removeprefix(prefix)
            restored[name] = container

    return restored


def create_node(engine: DockerClient, lab: LabTopology, node: ExtraNode, reporter: Reporter) -> Container:
    """Create a node without starting it.

    Raises:
        PreflightFailed: this machine has too few inotify instances, or the node image cannot be determined.
        DrkitError: the lab has no free address.
    """
    check_inotify(LabSpec(lab.spec.name, servers=1, agents=0))
    image, capabilities = _node_image_and_capabilities(engine, lab, reporter)

    # A preloaded image has the content of the archive already, which saves the upload.
    archive = node.images
    if archive is not None and image_exists(engine, preloaded_tag(image, archive)):
        image = preloaded_tag(image, archive)
        archive = None

    # Keep other threads and processes from choosing the same address.
    with _thread_lock, _lock_addresses(lab):
        address = node.address or find_free_address(engine, lab)
        spec = extra_container(lab, ContainerRole.SERVER, node.member, address, node.volume_id, node.labels)
        container = containers.create_container(engine, lab, spec, image, capabilities)

    provision_node(container, lab, node)
    if archive is not None:
        containers.upload_file(container, AIRGAP_ARCHIVE, archive)

    return container


def provision_node(container: Container, lab: LabTopology, node: ExtraNode) -> None:
    """Write a node's SSH keys and resolver configuration before its first start."""
    authorized_keys = "".join(f"{key}\n" for key in node.authorized_keys)
    files = [
        ContainerFile(generated_files.AUTHORIZED_KEYS, authorized_keys, mode=0o600),
        ContainerFile(generated_files.RESOLV_CONF, generated_files.render_resolv_conf(lab)),
    ]

    if node.host_key is not None:
        private_key, public_key = node.host_key
        files.append(ContainerFile(HOST_KEY.removesuffix(".pub"), private_key, mode=0o600))
        files.append(ContainerFile(HOST_KEY, f"{public_key}\n"))

    containers.write_files(container, files)


def _lock_addresses(lab: LabTopology) -> AbstractContextManager[None]:
    return exclusive_lock(
        f"lab-{lab.spec.name}-addresses",
        activity="creating a node",
        wait=_ADDRESS_LOCK_SECONDS,
        make_error=lambda holder: DrkitError(f"the lab {lab.spec.name} is still locked by {holder}"),
    )


def _node_image_and_capabilities(engine: DockerClient, lab: LabTopology, reporter: Reporter) -> tuple[str, list[str]]:
    """Return the image for a new node, and the capabilities that it needs beyond those of every node.

    Both come from a remaining node, if there is one. A user-supplied k3s cannot be found in any other way, because the
    spec records only its digest.
    """
    for node in lab.nodes:
        container = containers.find_container(engine, node.name)
        if container is None:
            continue

        granted = container.attrs["HostConfig"]["CapAdd"] or ()
        capabilities = {capability.removeprefix("CAP_") for capability in granted}
        return container.attrs["Config"]["Image"], sorted(capabilities - set(node.capabilities))

    has_custom_k3s = not lab.spec.uses_k3s_stand_in and lab.spec.k3s_image is None
    if has_custom_k3s:
        raise PreflightFailed(
            f"cannot find the custom k3s binary of lab {lab.spec.name}: all of its nodes were removed",
            "keep at least one node; it may be powered off",
        )

    image = ensure_lab_node(engine, lab.spec, k3s=None, reporter=reporter)
    return image, list(k3s_capabilities(lab.spec.k3s_image))


def find_free_address(engine: DockerClient, lab: LabTopology, *reserved: str) -> str:
    """Return an address that is not reserved and not assigned to any container, running or stopped.

    Raises:
        DrkitError: the lab has no free address.
    """
    members = containers.list_members(engine, lab.spec.name)
    used = {container_address(container, lab) for container in members} | set(reserved)

    for last_octet in SPARE_OCTETS:
        address = str(lab.subnet[last_octet])
        if address not in used:
            return address

    raise DrkitError(f"the lab {lab.spec.name} has no address left", "remove unused nodes")


def container_address(container: Container, lab: LabTopology) -> str:
    """Return a container's assigned address, even if it is stopped. Return an empty string if it has none."""
    network = container.attrs["NetworkSettings"]["Networks"].get(lab.network) or {}
    assignment = network.get("IPAMConfig") or {}
    return str(assignment.get("IPv4Address") or "")


def power_on(container: Container) -> None:
    """Start a container unless it is running."""
    container.reload()
    if container.status != RUNNING:
        container.start()


def cut_power(container: Container) -> None:
    """Kill a container to simulate a power cut. Its volumes are kept."""
    container.reload()
    if container.status == RUNNING:
        container.kill()


def wait_for_ssh(container: Container, address: str) -> str:
    """Wait until a node accepts SSH connections, and return its host key as ``ssh-ed25519 AAAA…``.

    Raises:
        DrkitError: the node did not boot in time.
    """
    containers.wait_until(
        f"{container.name} did not come up",
        lambda: containers.is_listening(address, SSH_PORT, b"SSH-"),
        timeout=_BOOT_SECONDS,
    )

    return containers.read_host_key(container)


def lock_routing(lab: str) -> AbstractContextManager[None]:
    """Lock a lab's load balancers and DNS records for a read-modify-write cycle.

    Raises:
        DrkitError: another process did not release the lock in time.
    """
    return exclusive_lock(
        f"lab-{lab}-traffic",
        activity="changing the lab's traffic routing",
        wait=_ROUTING_LOCK_SECONDS,
        make_error=lambda holder: DrkitError(f"the lab {lab} is still locked by {holder}"),
    )


def read_balancer(container: Container) -> HaproxyState:
    """Return a load balancer's current services and targets."""
    text = containers.read_file(container, routing_config.HAPROXY_CONFIG)
    return routing_config.parse_haproxy_config(text)


def update_balancer(container: Container, state: HaproxyState) -> None:
    """Validate and load a new load balancer configuration. This does not take ``lock_routing``.

    Raises:
        DrkitError: HAProxy rejected the configuration. The old one stays active.
    """
    text = routing_config.render_haproxy_config(state.services, state.targets, state.before)

    containers.write_files(container, [ContainerFile(_STAGED_CONFIG, text)])
    status, output = docker_engine.exec_in(container, "haproxy", "-c", "-f", _STAGED_CONFIG)
    if status != 0:
        raise DrkitError(f"{container.name}: HAProxy rejected the configuration\n{tail(output)}")

    containers.write_files(container, [ContainerFile(routing_config.HAPROXY_CONFIG, text)])
    container.kill(signal=_HAPROXY_RELOAD)


def set_health_check(container: Container, check: HaproxyCheck) -> None:
    """Set the health check of all services. Errors are as for ``update_balancer``."""
    current = read_balancer(container)
    services = tuple(replace(service, check=check) for service in current.services)
    update_balancer(container, replace(current, services=services))


def read_health(container: Container) -> dict[tuple[str, int], bool]:
    """Return the health of each target by name and listening port. Unchecked targets are omitted."""
    status, output = docker_engine.exec_in(container, "sh", "-c", _SHOW_STATISTICS)
    if status != 0:
        return {}  # the socket is unavailable while HAProxy starts or reloads

    return routing_config.parse_health(output)


def read_balancer_and_health(
    container: Container,
) -> tuple[HaproxyState, dict[tuple[str, int], bool]]:
    """Combine ``read_balancer`` and ``read_health`` in one command, for frequent polling.

    Raises:
        DrkitError: the configuration was not written by drkit.
    """
    command = f"cat {routing_config.HAPROXY_CONFIG}; {_SHOW_STATISTICS}"
    output = docker_engine.exec_in(container, "sh", "-c", command).output

    config, header, statistics = output.partition(routing_config.STATS_HEADER)
    return routing_config.parse_haproxy_config(config), routing_config.parse_health(header + statistics)


def read_dns(container: Container) -> LabDnsState:
    """Return the DNS records, except the containers' own names."""
    status, output = docker_engine.exec_in(container, "cat", routing_config.RECORDS_FILE)
    if status != 0:
        return LabDnsState()  # the file is missing until the first update

    return routing_config.parse_records(output)


def update_dns(container: Container, state: LabDnsState) -> None:
    """Replace the DNS records. This does not take ``lock_routing``.

    Raises:
        DrkitError: a record's value is not an IP address.
    """
    try:
        text = routing_config.render_records(state)
    except ValueError as error:
        raise DrkitError(f"the lab's DNS supports only address records: {error}") from error

    containers.write_files(container, [ContainerFile(routing_config.RECORDS_FILE, text)])
    # dnsmasq watches the file, but can miss changes in quick succession.
    container.kill(signal=_DNSMASQ_RELOAD)
