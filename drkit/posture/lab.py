"""Health check settings of the lab's load balancer, for outage predictions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed
from drkit.posture.reading.balancers import lab_checks

if TYPE_CHECKING:
    from drkit.config.model import Config
    from drkit.posture.settings import Check


def checks(config: Config) -> tuple[Check, ...]:
    """Return the health checks of the lab's load balancer; empty if no lab is configured.

    Raises:
        PreflightFailed: the lab or its Docker engine is unavailable.
    """
    if not config.drills.in_lab:
        return ()
    from docker.errors import DockerException  # noqa: PLC0415 - the Docker client is optional

    from drkit.lab import engine, machines, traffic  # noqa: PLC0415 - the Docker client is optional
    from drkit.lab.topology import Role  # noqa: PLC0415 - the Docker client is optional

    name = config.cluster.name
    try:
        client = engine.connect()
        container = machines.lab_of(client, name).the(Role.BALANCER)
        return lab_checks(traffic.setting(client.containers.get(container.name)), container.member)
    except DockerException as error:
        raise PreflightFailed(f"cannot query the lab {name}: {error}", "drkit lab status") from error
