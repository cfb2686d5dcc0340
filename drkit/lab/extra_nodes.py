"""Changes to a running lab: extra nodes, their power, load balancers and DNS records.

Extra nodes serve as restore targets, so k3s is not started on them. They carry the lab's label, and ``drkit lab down``
removes them too.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.state import exclusive_lock
from drkit.lab import container_files, containers
from drkit.lab.container_files import ContainerFile
from drkit.lab.containers import HOST_KEY, RUNNING, check_inotify
from drkit.lab.image_build import ensure_lab_node, k3s_capabilities
from drkit.lab.topology import SPARE_OCTETS, SSH_PORT, ContainerRole, LabSpec, docker_name, extra_container

if TYPE_CHECKING:
    from collections.abc import Mapping
    from contextlib import AbstractContextManager

    from docker import DockerClient
    from docker.models.containers import Container

    from drkit.common.progress import Reporter
    from drkit.lab.topology import LabTopology


_BOOT_SECONDS = 120.0
_LOCK_SECONDS = 300.0
_thread_lock = threading.Lock()


@dataclass(frozen=True)
class ExtraNode:
    """A node to add to a lab.

    Attributes:
        member: the node's name within the lab.
        volume_id: distinguishes the node's volumes from those of an earlier node with the same name.
        authorized_keys: the public keys that may log in as root.
        address: the IP address, or empty to choose a free one.
        host_key: the private and public SSH host key, or None to generate them at boot.
    """

    member: str
    volume_id: str
    authorized_keys: tuple[str, ...]
    address: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    host_key: tuple[str, str] | None = field(default=None, repr=False)


def require_lab(engine: DockerClient, name: str) -> LabTopology:
    """Return a lab's topology.

    Raises:
        PreflightFailed: the lab does not exist.
    """
    lab = containers.find_lab(engine, name)
    if lab is None:
        raise PreflightFailed(f"there is no lab {name}", f"create it: drkit lab up --name {name}")
    return lab


def find_member(engine: DockerClient, lab: LabTopology, member: str) -> Container | None:
    """Return a container by its name within the lab, or None."""
    return containers.get(engine, docker_name(lab.spec.name, member))


def create_node(engine: DockerClient, lab: LabTopology, node: ExtraNode, reporter: Reporter) -> Container:
    """Create a node without starting it.

    Raises:
        PreflightFailed: the host has too few inotify instances, or the node image cannot be determined.
        DrkitError: the lab has no free address.
    """
    check_inotify(LabSpec(lab.spec.name, servers=1, agents=0))
    image, capabilities = _node_image_and_capabilities(engine, lab, reporter)
    # Keep other threads and processes from choosing the same address.
    with _thread_lock, _lock_addresses(lab):
        address = node.address or find_free_address(engine, lab)
        spec = extra_container(lab, ContainerRole.SERVER, node.member, address, node.volume_id, node.labels)
        container = containers.create_container(engine, lab, spec, image, capabilities)
    provision_node(container, lab, node)
    return container


def provision_node(container: Container, lab: LabTopology, node: ExtraNode) -> None:
    """Write a node's SSH keys and resolver configuration before its first start."""
    files = [
        ContainerFile(container_files.AUTHORIZED_KEYS, "".join(f"{key}\n" for key in node.authorized_keys), 0o600),
        ContainerFile(container_files.RESOLV_CONF, container_files.render_resolv_conf(lab)),
    ]
    if node.host_key is not None:
        private, public = node.host_key
        files += [ContainerFile(HOST_KEY.removesuffix(".pub"), private, 0o600), ContainerFile(HOST_KEY, f"{public}\n")]
    containers.write_files(container, files)


def _lock_addresses(lab: LabTopology) -> AbstractContextManager[None]:
    return exclusive_lock(
        f"lab-{lab.spec.name}-addresses",
        "creating a node",
        _LOCK_SECONDS,
        lambda holder: DrkitError(f"the lab {lab.spec.name} is still locked by {holder}"),
        lambda _: None,
    )


def _node_image_and_capabilities(engine: DockerClient, lab: LabTopology, reporter: Reporter) -> tuple[str, list[str]]:
    for node in lab.nodes:
        container = containers.get(engine, node.name)
        if container is not None:
            added = {capability.removeprefix("CAP_") for capability in container.attrs["HostConfig"]["CapAdd"] or ()}
            return container.attrs["Config"]["Image"], sorted(added - set(node.capabilities))
    if lab.spec.k3s and lab.spec.k3s_image is None:
        raise PreflightFailed(
            f"cannot find the custom k3s binary of lab {lab.spec.name}: all of its nodes were removed",
            "keep at least one node; it may be powered off",
        )
    return ensure_lab_node(engine, lab.spec, None, reporter), list(k3s_capabilities(lab.spec.k3s_image))


def find_free_address(engine: DockerClient, lab: LabTopology, *reserved: str) -> str:
    """Return an address that is not reserved and not assigned to any container, running or stopped.

    Raises:
        DrkitError: the lab has no free address.
    """
    members = containers.list_members(engine, lab.spec.name)
    used = {container_address(container, lab) for container in members} | set(reserved)
    for number in SPARE_OCTETS:
        if str(lab.subnet[number]) not in used:
            return str(lab.subnet[number])
    raise DrkitError(f"the lab {lab.spec.name} has no address left", "remove unused nodes")


def container_address(container: Container, lab: LabTopology) -> str:
    """Return a container's assigned address, even if it is stopped."""
    network = container.attrs["NetworkSettings"]["Networks"].get(lab.network) or {}
    return str((network.get("IPAMConfig") or {}).get("IPv4Address") or "")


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
    """Wait until a node accepts SSH connections, and return its host key.

    Raises:
        DrkitError: the node did not boot in time.
    """
    containers.wait_until(
        f"{container.name} did not come up",
        lambda: containers.is_listening(address, SSH_PORT, b"SSH-"),
        _BOOT_SECONDS,
    )
    kind, key = containers.read_file(container, HOST_KEY).split()[:2]
    return f"{kind} {key}"
