"""Health check settings of the lab's load balancer, for outage predictions."""

from __future__ import annotations

from docker.errors import DockerException

from drkit.audit.settings.timing_model import HealthCheckTiming, TimingValue
from drkit.common.config.model import Config
from drkit.common.errors import PreflightFailed
from drkit_lab import docker_engine, routing_config, running_lab
from drkit_lab.topology import ContainerRole


def read_lab_health_checks(config: Config) -> tuple[HealthCheckTiming, ...]:
    """Return the health checks of the lab's load balancer; empty if no lab is configured.

    Raises:
        PreflightFailed: the lab or its Docker engine is unavailable.
    """
    if not config.drills.in_lab:
        return ()

    name = config.cluster.name
    try:
        client = docker_engine.connect()
        container = running_lab.require_lab(client, name).first(ContainerRole.BALANCER)
        return to_health_checks(running_lab.read_balancer(client.containers.get(container.name)), container.member)
    except DockerException as error:
        raise PreflightFailed(f"cannot query the lab {name}: {error}", "drkit lab status") from error


def to_health_checks(state: routing_config.HaproxyState, balancer: str) -> tuple[HealthCheckTiming, ...]:
    """Convert the configuration of the lab's load balancer, whose targets are named after nodes."""
    origin = f"the lab's load balancer {balancer}"
    return tuple(
        HealthCheckTiming(
            balancer=balancer,
            port=service.listen,
            destination=service.destination,
            targets=tuple(sorted(state.targets)),
            interval=TimingValue(service.check.interval, origin),
            timeout=TimingValue(service.check.timeout, origin),
            retries=TimingValue(service.check.retries, origin),
            proxy=service.proxy,
        )
        for service in state.services
    )
