"""Health check settings of the lab's load balancer, for the audit."""

from __future__ import annotations

from docker.errors import DockerException

from drkit.common.errors import PreflightFailed
from drkit.target.providers.power_control import BalancerCheck
from drkit_lab import docker_engine, routing_config, running
from drkit_lab.topology import ContainerRole


def read_lab_health_checks(name: str) -> tuple[BalancerCheck, ...]:
    """Return the health checks of the lab's load balancer.

    Raises:
        PreflightFailed: the lab or its Docker engine is unavailable.
    """
    try:
        engine = docker_engine.connect()
        balancer = running.require_lab(engine, name).first(ContainerRole.BALANCER)
        state = running.read_balancer(engine.containers.get(balancer.name))
        return to_health_checks(state, balancer.member)
    except DockerException as error:
        raise PreflightFailed(f"cannot query the lab {name}: {error}", "drkit lab status") from error


def to_health_checks(state: routing_config.HaproxyState, balancer: str) -> tuple[BalancerCheck, ...]:
    """Convert the configuration of the lab's load balancer, whose targets are named after nodes."""
    return tuple(
        BalancerCheck(
            balancer=balancer,
            port=service.listen,
            destination=service.destination,
            targets=tuple(sorted(state.targets)),
            interval=service.check.interval,
            timeout=service.check.timeout,
            retries=service.check.retries,
            proxy=service.proxy,
        )
        for service in state.services
    )
