"""The idempotent plan actions that move traffic: ``fence``, ``balancer``, ``health`` and ``dns``."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.config.model import DnsName
from drkit.errors import PreflightFailed, ProviderFailed, RestoreFailed
from drkit.process import DeadlineExceeded
from drkit.providers.port import HEALTHY, Record
from drkit.restore import alive, endpoints, rebuild_plan
from drkit.restore.engine.action import Action
from drkit.restore.etcd.values import family

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from drkit.providers.port import TargetHealth
    from drkit.restore.engine.action import Call
    from drkit.restore.ground import Ground

_HEALTHY_SECONDS = 300.0
"""Several times the load balancer's retries times its check interval, 45 s with Hetzner's defaults."""
_COMMAND_SECONDS = 120.0
_AGAIN_SECONDS = 1.0
_KINDS = {"A": 4, "AAAA": 6}


class Leading:
    """The actions that fence the old cluster and send traffic to the new one.

    Args:
        timeout: how many seconds to wait for load balancer targets and health URLs to become healthy.
    """

    def __init__(self, ground: Ground, patience: float = _HEALTHY_SECONDS) -> None:
        self._ground, self._patience = ground, patience

    def actions(self) -> Mapping[str, Action]:
        """Return the actions by name."""
        return {
            rebuild_plan.FENCE: Action(self.fence, again=True),
            rebuild_plan.BALANCER: Action(self.balancer),
            rebuild_plan.HEALTH: Action(self.health),
            rebuild_plan.DNS: Action(self.dns),
        }

    def fence(self, call: Call) -> dict[str, Any]:
        """Ensure that the old cluster is off. Even without traffic, it would keep running jobs and backups.

        Raises:
            PreflightFailed: the old cluster is alive and cannot be powered off, or its state is unknown.
            ProviderFailed: powering off a server failed.
        """
        infra = self._ground
        if infra.confirmed_dead:
            call.note("the old cluster was not checked or fenced (--old-is-dead)")
            return {"vouched": True}
        # Check before powering anything off: partial fencing would leave users without any working cluster.
        state = infra.see_dead(call.results)
        try:
            fenced = infra.provider.fence(infra.wanted)
        except ProviderFailed as error:
            error.hint = f"{error.hint}; {alive.GONE}" if error.hint else alive.GONE
            raise
        responding = alive.answering(state.doors)
        for endpoint in responding:
            call.warn(f"{endpoint} still answers, although the provider reports it as powered off")
        powered_off = [server.name for server in fenced if server.there and server.off]
        return {"silent": [str(endpoint) for endpoint in state.doors if endpoint not in responding], "held": powered_off}

    def balancer(self, call: Call) -> dict[str, Any]:
        """Point the load balancer at the new machines and wait for its targets to become healthy.

        Raises:
            RestoreFailed: a port has no healthy target after the timeout.
            PreflightFailed: the old cluster is alive again.
        """
        infra = self._ground
        infra.require_still_dead(call.results)
        load_balancer = infra.provider.balancer(infra.wanted)
        for floating in infra.wanted.floating:
            # Hetzner routes the packets to the server, but its OS accepts them only if the address is configured.
            call.warn(
                f"the floating IP {floating.name} now points to {floating.server}: on that server, run as root"
                " ip address add ADDRESS/32 dev eth0, and add the address to the network configuration"
            )
        if load_balancer is None:
            return {}
        deadline = time.monotonic() + self._patience
        while True:
            statuses = infra.provider.health(infra.wanted)
            unhealthy = unwell(statuses, load_balancer.targets)
            if not unhealthy:
                break
            if time.monotonic() > deadline:
                _see_one_healthy(load_balancer.name, statuses, unhealthy, self._patience)
                call.warn(f"load balancer {load_balancer.name}: {', '.join(unhealthy)}")
                break
            process.pause(_AGAIN_SECONDS)
        return {
            "name": load_balancer.name,
            "addresses": list(load_balancer.addresses),
            "became": load_balancer.became,
            "targets": list(load_balancer.targets),
        }

    def health(self, call: Call) -> dict[str, Any]:
        """Wait until every health URL responds at the addresses that DNS will point to.

        Raises:
            RestoreFailed: a URL is still unhealthy after the timeout.
        """
        addresses = self._entrance(call)
        urls = [check.url for check in self._ground.means.config.health]
        deadline = time.monotonic() + self._patience
        while True:
            problems = [problem for url in urls for problem in [_any_answer(url, addresses)] if problem]
            if not problems:
                return {"answered": urls, "addresses": list(addresses)}
            if time.monotonic() > deadline:
                raise RestoreFailed(
                    "\n".join([f"not healthy after {self._patience:.0f} s:", *problems]),
                    "investigate with kubectl; DNS records were not changed",
                )
            process.pause(_AGAIN_SECONDS)

    def dns(self, call: Call) -> dict[str, Any]:
        """Point the DNS names at the new cluster, recording the old values first.

        Raises:
            RestoreFailed: a configured DNS command failed.
            PreflightFailed: the old cluster is alive again.
        """
        self._ground.require_still_dead(call.results)
        addresses = self._entrance(call)
        outcomes: dict[str, str] = {}
        commands = {entry.name: entry.command for entry in self._target_names() if isinstance(entry, DnsName)}
        by_type = dict(_by_kind(addresses))
        for name in call.step.details["names"]:
            for kind, values in by_type.items():
                outcomes[f"{name} {kind}"] = self._lead(call, Record(name, kind, values), commands.get(name))
            for kind in _KINDS.keys() - by_type.keys():
                self._see_left(call, name, kind)
        return {"records": outcomes, "addresses": list(addresses)}

    def _target_names(self) -> Sequence[str | DnsName]:
        context = self._ground.means
        return context.config.clusters[context.plan.target].dns

    def _lead(self, call: Call, record: Record, command: Sequence[str] | None) -> str:
        """Update one record and return how it was handled."""
        if command is not None:
            _run([*command, record.name, record.kind, *record.values])
            return "by command"
        provider = self._ground.provider
        try:
            before = provider.record(record.name, record.kind)
        except PreflightFailed:
            call.note(f"update this DNS record manually: {record.name} {record.kind} {' '.join(record.values)}")
            return "by hand"
        call.old_record(record.name, record.kind, [] if before is None else list(before.values))
        provider.point(call.restore, record)
        return "changed"

    def _see_left(self, call: Call, name: str, kind: str) -> None:
        """Warn about an existing record of an IP family for which the new cluster has no address."""
        with suppress(PreflightFailed):  # a missing zone has already been reported
            stale = self._ground.provider.record(name, kind)
            if stale is not None:
                old = " ".join(stale.values)
                call.warn(f"{name} {kind} still points to {old}, and the new cluster has no such address: remove it")

    def _entrance(self, call: Call) -> tuple[str, ...]:
        """Return the load balancer's addresses, else those of the agents, else those of the servers."""
        balancer_addresses = call.results.get(rebuild_plan.BALANCER, {}).get("addresses")
        if balancer_addresses:
            return tuple(balancer_addresses)
        machines = [self._ground.machines.machine(name, call) for name in self._ground.machines.steps]
        ingress_nodes = [machine for machine in machines if machine.role == "agent"] or machines
        return tuple(address for machine in ingress_nodes for address in machine.external or machine.internal)


def unwell(known: Iterable[TargetHealth], targets: Iterable[str]) -> list[str]:
    """Describe the load balancer targets that are unhealthy or have no status."""
    checks = list(known)
    unhealthy = [f"{check.target} port {check.port} {check.status}" for check in checks if check.status != HEALTHY]
    reported = {check.target for check in checks}
    return unhealthy + [f"{target} unknown" for target in targets if target not in reported]


def _see_one_healthy(name: str, known: Iterable[TargetHealth], missing: Sequence[str], seconds: float) -> None:
    checks = list(known)
    ports = {check.port for check in checks}
    served = {check.port for check in checks if check.status == HEALTHY}
    if not served or ports - served:
        raise RestoreFailed(
            f"load balancer {name}: no healthy target after {seconds:.0f} s: {', '.join(missing)}",
            "check that the ingress controller runs on these nodes and passes the load balancer's health check",
        )


def _any_answer(url: str, addresses: Sequence[str]) -> str:
    """Return the errors from all addresses, or an empty string if the URL is healthy at any of them."""
    problems = []
    for address in addresses:
        problem = endpoints.problem(url, address)
        if not problem:
            return ""
        problems.append(problem)
    return "; ".join(problems) or f"{url}: no address to connect to"


def _by_kind(addresses: Iterable[str]) -> list[tuple[str, tuple[str, ...]]]:
    candidates = list(addresses)
    groups = [(kind, tuple(address for address in candidates if family(address) == version)) for kind, version in _KINDS.items()]
    return [(kind, values) for kind, values in groups if values]


def _run(argv: Sequence[str]) -> None:
    try:
        result = process.run(argv, deadline=_COMMAND_SECONDS, env=os.environ)  # may need the user's credentials
    except (OSError, DeadlineExceeded) as error:
        raise RestoreFailed(f"{argv[0]}: {error}") from error
    if result.status != 0:
        raise RestoreFailed(f"{argv[0]} exited with status {result.status}: {process.tail(result.stderr)}")
