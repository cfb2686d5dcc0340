"""Reading and changing the load balancers and DNS records of a running lab."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from drkit.common.errors import DrkitError
from drkit.common.process import tail
from drkit.common.state import exclusive_lock
from drkit.lab import containers, dnsmasq, docker_engine, haproxy_config
from drkit.lab.container_files import ContainerFile

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from docker.models.containers import Container

    from drkit.lab.dnsmasq import LabDnsState
    from drkit.lab.haproxy_config import HaproxyCheck, HaproxyState


_LOCK_SECONDS = 120.0
_STAGED_CONFIG = f"{haproxy_config.CONFIG_PATH}.next"
_HAPROXY_RELOAD = "SIGUSR2"
"""Reloads the configuration and keeps open connections (HAProxy management guide, chapter 4)."""
_DNSMASQ_RELOAD = "SIGHUP"


def lock_routing(lab: str) -> AbstractContextManager[None]:
    """Lock a lab's load balancers and DNS records for a read-modify-write cycle.

    Raises:
        DrkitError: another process did not release the lock in time.
    """
    return exclusive_lock(
        f"lab-{lab}-traffic",
        "changing the lab's traffic routing",
        _LOCK_SECONDS,
        lambda holder: DrkitError(f"the lab {lab} is still locked by {holder}"),
        lambda _: None,
    )


def read_balancer(container: Container) -> HaproxyState:
    """Return a load balancer's current services and targets."""
    return haproxy_config.parse_config(containers.read_file(container, haproxy_config.CONFIG_PATH))


def update_balancer(container: Container, state: HaproxyState) -> None:
    """Validate and load a new load balancer configuration.

    Raises:
        DrkitError: HAProxy rejected the configuration. The old one stays active.
    """
    text = haproxy_config.render_config(state.services, state.targets, state.before)
    containers.write_files(container, [ContainerFile(_STAGED_CONFIG, text)])
    status, output = docker_engine.exec_in(container, "haproxy", "-c", "-f", _STAGED_CONFIG)
    if status != 0:
        raise DrkitError(f"{container.name}: HAProxy rejected the configuration\n{tail(output)}")
    containers.write_files(container, [ContainerFile(haproxy_config.CONFIG_PATH, text)])
    container.kill(signal=_HAPROXY_RELOAD)


def set_health_check(container: Container, check: HaproxyCheck) -> None:
    """Set the health check of all services. Errors are as for ``update_balancer``."""
    current = read_balancer(container)
    update_balancer(
        container, replace(current, services=tuple(replace(service, check=check) for service in current.services))
    )


def read_health(container: Container) -> dict[tuple[str, int], bool]:
    """Return the health of each target by name and listening port. Unchecked targets are omitted."""
    command = f"echo 'show stat' | socat -t 5 stdio {haproxy_config.ADMIN_SOCKET}"
    status, output = docker_engine.exec_in(container, "sh", "-c", command)
    # The socket is unavailable while HAProxy starts or reloads.
    return haproxy_config.parse_health(output) if status == 0 else {}


def read_balancer_and_health(
    container: Container,
) -> tuple[HaproxyState, dict[tuple[str, int], bool]]:
    """Combine ``read_balancer`` and ``read_health`` in one command, for frequent polling.

    Raises:
        DrkitError: the configuration was not written by drkit.
    """
    command = f"cat {haproxy_config.CONFIG_PATH}; echo 'show stat' | socat -t 5 stdio {haproxy_config.ADMIN_SOCKET}"
    _, output = docker_engine.exec_in(container, "sh", "-c", command)
    config, header, statistics = output.partition(haproxy_config.STATS_HEADER)
    return haproxy_config.parse_config(config), haproxy_config.parse_health(header + statistics)


def read_dns(container: Container) -> LabDnsState:
    """Return the DNS records, except the containers' own names."""
    status, output = docker_engine.exec_in(container, "cat", dnsmasq.RECORDS_FILE)
    return dnsmasq.parse_records(output if status == 0 else "")


def update_dns(container: Container, state: LabDnsState) -> None:
    """Replace the DNS records.

    Raises:
        DrkitError: a record's value is not an IP address.
    """
    try:
        text = dnsmasq.render_records(state)
    except ValueError as error:
        raise DrkitError(f"the lab's DNS supports only address records: {error}") from error
    containers.write_files(container, [ContainerFile(dnsmasq.RECORDS_FILE, text)])
    # dnsmasq watches the file, but can miss changes in quick succession.
    container.kill(signal=_DNSMASQ_RELOAD)
