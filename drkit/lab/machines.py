"""Nodes added to a running lab, for example as restore targets. k3s is not started on them.

They carry the lab's label, so ``drkit lab down`` removes them too.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from drkit.errors import DrkitError, PreflightFailed
from drkit.lab import cluster, containers
from drkit.lab.engine import LABEL
from drkit.lab.join import RUNNING
from drkit.lab.limits import check_inotify
from drkit.lab.nodes import ensure_lab_node, more_capabilities
from drkit.lab.placed import Placed
from drkit.lab.spec import LabSpec
from drkit.lab.topology import SPARE, SSH_PORT, Role, beside, full_name
from drkit.lab.up import HOST_KEY
from drkit.state import exclusive

if TYPE_CHECKING:
    from collections.abc import Mapping
    from contextlib import AbstractContextManager

    import docker.models.containers
    from docker import DockerClient

    from drkit.lab.topology import Topology
    from drkit.observe.progress import Reporter

AUTHORIZED_KEYS = "/var/lib/lab/authorized_keys"
_BOOT_SECONDS = 120.0
_LOCK_SECONDS = 300.0
_threads = threading.Lock()


@dataclass(frozen=True)
class Fresh:
    """A node to add to a lab.

    Attributes:
        member: the node's name within the lab.
        volume_id: distinguishes the node's volumes from those of an earlier node with the same name.
        authorized_keys: the public keys that may log in as root.
        address: the IP address, or empty to choose a free one.
        host_key: the private and public SSH host key, or None to generate them at boot.
    """

    member: str
    key: str
    authorized_keys: tuple[str, ...]
    address: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    host_key: tuple[str, str] | None = field(default=None, repr=False)


def lab_of(engine: DockerClient, name: str) -> Topology:
    """Return a lab's topology.

    Raises:
        PreflightFailed: the lab does not exist.
    """
    lab = containers.find(engine, name)
    if lab is None:
        raise PreflightFailed(f"there is no lab {name}", f"create it: drkit lab up --name {name}")
    return lab


def find(engine: DockerClient, lab: Topology, member: str) -> docker.models.containers.Container | None:
    """Return a container by its name within the lab, or None."""
    return containers.get(engine, full_name(lab.spec.name, member))


def make(engine: DockerClient, lab: Topology, fresh: Fresh, reporter: Reporter) -> docker.models.containers.Container:
    """Create a node without starting it.

    Raises:
        PreflightFailed: the host has too few inotify instances, or the node image cannot be determined.
        DrkitError: the lab has no free address.
    """
    check_inotify(LabSpec(lab.spec.name, servers=1, agents=0))
    image, capabilities = _like_the_others(engine, lab, reporter)
    # Keep other threads and processes from choosing the same address.
    with _threads, _held(lab):
        address = fresh.address or free_address(engine, lab)
        spec = beside(lab, Role.SERVER, fresh.member, address, fresh.key, fresh.labels)
        container = containers.make(engine, lab, spec, image, capabilities)
    place(container, lab, fresh)
    return container


def place(container: docker.models.containers.Container, lab: Topology, fresh: Fresh) -> None:
    """Write a node's SSH keys and resolver configuration before its first start."""
    files = [
        Placed(AUTHORIZED_KEYS, "".join(f"{key}\n" for key in fresh.authorized_keys), 0o600),
        Placed(cluster.RESOLVER, cluster.resolver(lab)),
    ]
    if fresh.host_key is not None:
        private, public = fresh.host_key
        files += [Placed(HOST_KEY.removesuffix(".pub"), private, 0o600), Placed(HOST_KEY, f"{public}\n")]
    containers.place(container, files)


def _held(lab: Topology) -> AbstractContextManager[None]:
    return exclusive(
        f"lab-{lab.spec.name}-addresses",
        "creating a node",
        _LOCK_SECONDS,
        lambda holder: DrkitError(f"the lab {lab.spec.name} is still locked by {holder}"),
        lambda _: None,
    )


def _like_the_others(engine: DockerClient, lab: Topology, reporter: Reporter) -> tuple[str, list[str]]:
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
    return ensure_lab_node(engine, lab.spec, None, reporter), list(more_capabilities(lab.spec.k3s_image))


def free_address(engine: DockerClient, lab: Topology, *promised: str) -> str:
    """Return an address that is not reserved and not assigned to any container, running or stopped.

    Raises:
        DrkitError: the lab has no free address.
    """
    filters: dict[str, str | list[str] | bool] = {"label": f"{LABEL}={lab.spec.name}"}
    members = engine.containers.list(all=True, filters=filters, ignore_removed=True)
    used = {address_of(container, lab) for container in members} | set(promised)
    for number in SPARE:
        if str(lab.subnet[number]) not in used:
            return str(lab.subnet[number])
    raise DrkitError(f"the lab {lab.spec.name} has no address left", "remove unused nodes")


def address_of(container: docker.models.containers.Container, lab: Topology) -> str:
    """Return a container's assigned address, even if it is stopped."""
    network = container.attrs["NetworkSettings"]["Networks"].get(lab.network) or {}
    return str((network.get("IPAMConfig") or {}).get("IPv4Address") or "")


def power_on(container: docker.models.containers.Container) -> None:
    """Start a container unless it is running."""
    container.reload()
    if container.status != RUNNING:
        container.start()


def cut_power(container: docker.models.containers.Container) -> None:
    """Kill a container to simulate a power cut. Its volumes are kept."""
    container.reload()
    if container.status == RUNNING:
        container.kill()


def booted(container: docker.models.containers.Container, address: str) -> str:
    """Wait until a node accepts SSH connections, and return its host key.

    Raises:
        DrkitError: the node did not boot in time.
    """
    containers.wait(
        f"{container.name} did not come up",
        lambda: containers.answers(address, SSH_PORT, b"SSH-"),
        _BOOT_SECONDS,
    )
    kind, key = containers.fetch(container, HOST_KEY).split()[:2]
    return f"{kind} {key}"
