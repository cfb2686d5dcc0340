"""The idempotent plan actions that move traffic once the old cluster is fenced: ``balancer``, ``health``, ``dns``."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from operator import not_
from typing import Any

from drkit.common import process
from drkit.common.config.sections import DnsName
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.waiting import poll
from drkit.providers.provider import HEALTHY, DnsRecordSet, TargetHealth
from drkit.restore import fencing, old_cluster
from drkit.restore.plan import cluster_plan
from drkit.restore.provision import Infrastructure
from drkit.sources.k3s.restore.node_replacement import ip_family
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.step_graph import DnsDetails

_HEALTHY_SECONDS = 300.0
"""Several times the load balancer's retries times its check interval, 45 s with Hetzner's defaults."""
_COMMAND_SECONDS = 120.0
_POLL_SECONDS = 1.0
_RECORD_FAMILIES = {"A": 4, "AAAA": 6}


class CutoverSteps:
    """The actions that fence the old cluster and send traffic to the new one.

    Args:
        timeout: how many seconds to wait for load balancer targets and health URLs to become healthy.
    """

    def __init__(self, infra: Infrastructure, timeout: float = _HEALTHY_SECONDS) -> None:
        self._infra, self._timeout = infra, timeout

    def actions(self) -> Mapping[str, StepAction]:
        """Return the actions by name."""
        return {
            fencing.FENCE: StepAction(self._infra.fence.run, always_run=True),
            cluster_plan.BALANCER: StepAction(self.balancer),
            cluster_plan.REATTACH: StepAction(lambda _: self._infra.provider.take_over_volumes(self._infra.desired)),
            cluster_plan.HEALTH: StepAction(self.health),
            cluster_plan.DNS: StepAction(self.dns),
        }

    def balancer(self, call: StepCall) -> dict[str, Any]:
        """Point the load balancer at the new machines and wait for its targets to become healthy.

        Raises:
            RestoreFailed: a port has no healthy target after the timeout.
            PreflightFailed: the old cluster is alive again.
        """
        infra = self._infra
        infra.fence.require_still_dead(call.results)
        load_balancer = infra.provider.ensure_load_balancer(infra.desired)
        for floating in infra.desired.floating_ips:
            # Hetzner routes the packets to the server, but its OS accepts them only if the address is configured.
            call.warn(
                f"the floating IP {floating.name} now points to {floating.server}: on that server, run as root"
                " ip address add ADDRESS/32 dev eth0, and add the address to the network configuration"
            )
        if load_balancer is None:
            return {}
        statuses = poll(
            lambda: infra.provider.target_health(infra.desired),
            until=lambda current: not unhealthy_targets(current, load_balancer.targets),
            seconds=self._timeout,
            interval=_POLL_SECONDS,
        )
        if unhealthy := unhealthy_targets(statuses, load_balancer.targets):
            _require_healthy_ports(load_balancer.name, statuses, unhealthy, self._timeout)
            call.warn(f"load balancer {load_balancer.name}: {', '.join(unhealthy)}")
        return {
            "name": load_balancer.name,
            "addresses": list(load_balancer.addresses),
            "outcome": load_balancer.outcome,
            "targets": list(load_balancer.targets),
        }

    def health(self, call: StepCall) -> dict[str, Any]:
        """Wait until every health URL responds at the addresses that DNS will point to.

        Raises:
            RestoreFailed: a URL is still unhealthy after the timeout.
        """
        addresses = self._ingress_addresses(call)
        urls = [check.url for check in self._infra.context.config.health]

        def find_problems() -> list[str]:
            return [problem for url in urls if (problem := _check_any_address(url, addresses))]

        if problems := poll(find_problems, until=not_, seconds=self._timeout, interval=_POLL_SECONDS):
            raise RestoreFailed(
                "\n".join([f"not healthy after {self._timeout:.0f} s:", *problems]),
                "investigate with kubectl; DNS records were not changed",
            )
        return {"healthy": urls, "addresses": list(addresses)}

    def dns(self, call: StepCall) -> dict[str, Any]:
        """Point the DNS names at the new cluster, recording the old values first.

        Raises:
            RestoreFailed: a configured DNS command failed.
            PreflightFailed: the old cluster is alive again.
        """
        self._infra.fence.require_still_dead(call.results)
        addresses = self._ingress_addresses(call)
        outcomes: dict[str, str] = {}
        commands = {entry.name: entry.command for entry in self._configured_names() if isinstance(entry, DnsName)}
        by_type = _group_by_record_type(addresses)
        for name in call.step.details_as(DnsDetails).names:
            for kind, values in by_type.items():
                outcomes[f"{name} {kind}"] = self._update_record(
                    call, DnsRecordSet(name, kind, values), commands.get(name)
                )
            for kind in _RECORD_FAMILIES.keys() - by_type.keys():
                self._warn_of_stale_record(call, name, kind)
        return {"records": outcomes, "addresses": list(addresses)}

    def _configured_names(self) -> Sequence[str | DnsName]:
        context = self._infra.context
        return context.config.targets[context.plan.target].dns

    def _update_record(self, call: StepCall, record: DnsRecordSet, command: Sequence[str] | None) -> str:
        """Update one record and return how it was handled."""
        if command is not None:
            _run_dns_command([*command, record.name, record.kind, *record.values])
            return "by command"
        provider = self._infra.provider
        try:
            before = provider.get_dns_record(record.name, record.kind)
        except PreflightFailed as error:
            call.note(error.message)
            call.note(f"update this DNS record manually: {record.name} {record.kind} {' '.join(record.values)}")
            return "by hand"
        call.record_old_dns(record.name, record.kind, [] if before is None else list(before.values))
        provider.set_dns_record(call.restore, record)
        return "changed"

    def _warn_of_stale_record(self, call: StepCall, name: str, kind: str) -> None:
        """Warn about an existing record of an IP family for which the new cluster has no address."""
        with suppress(PreflightFailed):  # a missing zone has already been reported
            stale = self._infra.provider.get_dns_record(name, kind)
            if stale is not None:
                old = " ".join(stale.values)
                call.warn(f"{name} {kind} still points to {old}, and the new cluster has no such address: remove it")

    def _ingress_addresses(self, call: StepCall) -> tuple[str, ...]:
        """Return the load balancer's addresses, else those of the agents, else those of the servers."""
        balancer_addresses = call.results.get(cluster_plan.BALANCER, {}).get("addresses")
        if balancer_addresses:
            return tuple(balancer_addresses)
        machines = [self._infra.machines.machine(name, call) for name in self._infra.machines.planned]
        ingress_nodes = [machine for machine in machines if machine.role == "agent"] or machines
        return tuple(address for machine in ingress_nodes for address in machine.external or machine.internal)


def unhealthy_targets(statuses: Iterable[TargetHealth], targets: Iterable[str]) -> list[str]:
    """Describe the load balancer targets that are unhealthy or have no status."""
    checks = list(statuses)
    unhealthy = [f"{check.target} port {check.port} {check.status}" for check in checks if check.status != HEALTHY]
    reported = {check.target for check in checks}
    return unhealthy + [f"{target} unknown" for target in targets if target not in reported]


def _require_healthy_ports(
    name: str, statuses: Iterable[TargetHealth], unhealthy: Sequence[str], seconds: float
) -> None:
    checks = list(statuses)
    ports = {check.port for check in checks}
    served = {check.port for check in checks if check.status == HEALTHY}
    if not served or ports - served:
        raise RestoreFailed(
            f"load balancer {name}: no healthy target after {seconds:.0f} s: {', '.join(unhealthy)}",
            "check that the ingress controller runs on these nodes and passes the load balancer's health check",
        )


def _check_any_address(url: str, addresses: Sequence[str]) -> str:
    """Return the errors from all addresses, or an empty string if the URL is healthy at any of them."""
    problems = []
    for address in addresses:
        problem = old_cluster.check_health_url(url, address)
        if not problem:
            return ""
        problems.append(problem)
    return "; ".join(problems) or f"{url}: no address to connect to"


def _group_by_record_type(addresses: Sequence[str]) -> dict[str, tuple[str, ...]]:
    groups = {
        kind: tuple(address for address in addresses if ip_family(address) == version)
        for kind, version in _RECORD_FAMILIES.items()
    }
    return {kind: values for kind, values in groups.items() if values}


def _run_dns_command(argv: Sequence[str]) -> None:
    try:
        # The command may need the user's credentials.
        result = process.run(argv, deadline=_COMMAND_SECONDS, env=os.environ, log_arguments=False)
    except (OSError, DeadlineExceeded) as error:
        raise RestoreFailed(f"{argv[0]}: {error}") from error
    if result.status != 0:
        raise RestoreFailed(f"{argv[0]} exited with status {result.status}: {process.tail(result.stderr)}")
