"""Reading and changing the load balancers and DNS records of a running lab."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from drkit.errors import DrkitError
from drkit.lab import balancer, containers, inside, names
from drkit.lab.placed import Placed
from drkit.process import tail
from drkit.state import exclusive

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    import docker.models.containers

    from drkit.lab.balancer import Check, Setting
    from drkit.lab.names import Answers

_LOCK_SECONDS = 120.0
_NEXT = f"{balancer.FILE}.next"
_RELOAD = "SIGUSR2"
"""Reloads the configuration and keeps open connections (HAProxy management guide, chapter 4)."""
_READ_AGAIN = "SIGHUP"


def alone(lab: str) -> AbstractContextManager[None]:
    """Lock a lab's load balancers and DNS records for a read-modify-write cycle.

    Raises:
        DrkitError: another process did not release the lock in time.
    """
    return exclusive(
        f"lab-{lab}-traffic",
        "changing the lab's traffic routing",
        _LOCK_SECONDS,
        lambda holder: DrkitError(f"the lab {lab} is still locked by {holder}"),
        lambda _: None,
    )


def setting(container: docker.models.containers.Container) -> Setting:
    """Return a load balancer's current services and targets."""
    return balancer.setting(containers.fetch(container, balancer.FILE))


def change(container: docker.models.containers.Container, wanted: Setting) -> None:
    """Validate and load a new load balancer configuration.

    Raises:
        DrkitError: HAProxy rejected the configuration. The old one stays active.
    """
    text = balancer.configuration(wanted.services, wanted.targets, wanted.before)
    containers.place(container, [Placed(_NEXT, text)])
    status, output = inside.run_in(container, "haproxy", "-c", "-f", _NEXT)
    if status != 0:
        raise DrkitError(f"{container.name}: HAProxy rejected the configuration\n{tail(output)}")
    containers.place(container, [Placed(balancer.FILE, text)])
    container.kill(signal=_RELOAD)


def check_targets(container: docker.models.containers.Container, check: Check) -> None:
    """Set the health check of all services. Errors are as for ``update_balancer``."""
    current = setting(container)
    change(container, replace(current, services=tuple(replace(service, check=check) for service in current.services)))


def health(container: docker.models.containers.Container) -> dict[tuple[str, int], bool]:
    """Return the health of each target by name and listening port. Unchecked targets are omitted."""
    command = f"echo 'show stat' | socat -t 5 stdio {balancer.SOCKET}"
    status, output = inside.run_in(container, "sh", "-c", command)
    # The socket is unavailable while HAProxy starts or reloads.
    return balancer.health(output) if status == 0 else {}


def checked(container: docker.models.containers.Container) -> tuple[Setting, dict[tuple[str, int], bool]]:
    """Combine ``read_balancer`` and ``read_health`` in one command, for frequent polling.

    Raises:
        DrkitError: the configuration was not written by drkit.
    """
    command = f"cat {balancer.FILE}; echo 'show stat' | socat -t 5 stdio {balancer.SOCKET}"
    _, output = inside.run_in(container, "sh", "-c", command)
    config, header, statistics = output.partition(balancer.STATISTICS)
    return balancer.setting(config), balancer.health(header + statistics)


def answers(container: docker.models.containers.Container) -> Answers:
    """Return the DNS records, except the containers' own names."""
    status, output = inside.run_in(container, "cat", names.RECORDS)
    return names.answers(output if status == 0 else "")


def answer(container: docker.models.containers.Container, wanted: Answers) -> None:
    """Replace the DNS records.

    Raises:
        DrkitError: a record's value is not an IP address.
    """
    try:
        text = names.hosts_file(wanted)
    except ValueError as error:
        raise DrkitError(f"the lab's DNS supports only address records: {error}") from error
    containers.place(container, [Placed(names.RECORDS, text)])
    # dnsmasq watches the file, but can miss changes in quick succession.
    container.kill(signal=_READ_AGAIN)
