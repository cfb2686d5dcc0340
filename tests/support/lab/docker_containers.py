"""Containers that tests start themselves, with testcontainers.

Ryuk is off, because its image needs a registry. Tests remove their containers, and those of killed sessions, by label.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from testcontainers.core.container import DockerContainer

from drkit_lab.topology import CAPABILITIES

_ENGINE_TIMEOUT_SECONDS = 600


def labeled_container(image: str, labels: Mapping[str, str], **options: Any) -> DockerContainer:
    """Return a container that is not started yet. Unknown ``options`` go to docker-py."""
    from testcontainers.core.config import testcontainers_config  # noqa: PLC0415 - slow import
    from testcontainers.core.container import DockerContainer  # noqa: PLC0415 - slow import

    testcontainers_config.ryuk_disabled = True
    return DockerContainer(image, {"timeout": _ENGINE_TIMEOUT_SECONDS}, labels=dict(labels), **options)


def server_container(
    image: str,
    labels: Mapping[str, str],
    *,
    name: str,
    network: str,
    address: str,
    disks: Mapping[str, str],
    **options: Any,
) -> DockerContainer:
    """Return a container with a fixed address, and a labeled volume for each name and mount point in ``disks``."""
    endpoints = {network: {"IPAMConfig": {"IPv4Address": address}}}
    container = labeled_container(image, labels, name=name)
    # with_network cannot set an address, and with_kwargs replaces the earlier options.
    container.with_kwargs(labels=dict(labels), network=network, networking_config=endpoints, **options)
    for disk, path in disks.items():
        container.get_docker_client().client.volumes.create(f"{name}-{disk}", labels=dict(labels))
        container.with_volume_mapping(f"{name}-{disk}", path, "rw")
    return container


def node_container(
    image: str, labels: Mapping[str, str], *, capabilities: Sequence[str] = (), **options: Any
) -> DockerContainer:
    """Return a ``server_container`` that can run systemd and k3s. Unlike ``K3SContainer``, it is not privileged."""
    container = server_container(
        image,
        labels,
        cap_add=[*CAPABILITIES, *capabilities],
        security_opt=["seccomp=unconfined", "apparmor=unconfined"],
        cgroupns="private",
        **options,
    )
    return container.with_tmpfs_mount("/run", "exec").with_tmpfs_mount("/run/lock").with_tmpfs_mount("/tmp")
