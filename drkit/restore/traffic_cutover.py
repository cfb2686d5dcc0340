"""The steps that move traffic once the old cluster is off: load balancer, health check and DNS.

Volumes may still be loading when these steps are due. The executor then asks each step for its ``reason_to_wait``, and
starts it early if that is empty. Only the health URLs can tell whether the site works yet. Without one, traffic waits.

A source is *given up* if the restore goes on without it. Its pods stay at the gate, so the site may stay unhealthy.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from enum import StrEnum

from drkit.cluster import health_urls
from drkit.common import process
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.waiting import poll
from drkit.config.sections import DnsName
from drkit.providers.base import DnsRecordSet
from drkit.providers.plugins import default_balancer
from drkit.restore.fencing import CutoverStep, MovedTraffic
from drkit.restore.move_balancers import MoveBalancer
from drkit.restore.site_health import NO_HEALTH_URL, ingress_addresses, patience, unless_data_is_given_up
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.results import OldDnsRecord
from drkit.target.infrastructure import HETZNER, Infrastructure
from drkit.target.machines import ip_family

_COMMAND_SECONDS = 120.0
_RECORD_FAMILIES = {"A": 4, "AAAA": 6}


def traffic_steps(draft: PlanDraft) -> list[Step]:
    """Return the steps for a load balancer that is configured or that the old cluster had, and for health URLs."""
    provider = draft.target.provider
    project = draft.topology.get("hetzner") or {}
    inherits_entry = provider == HETZNER and (project.get("load_balancers") or project.get("floating_ips"))

    steps: list[Step] = []
    if default_balancer(provider) or draft.target.load_balancer or inherits_entry:
        steps.append(MoveBalancer())
    if draft.config.health:
        steps.append(CheckHealth(through_balancer=bool(steps), needs=tuple(step.id for step in steps)))

    return steps


def dns_steps(draft: PlanDraft) -> list[Step]:
    """Return the step for the target's DNS names, if it has any."""
    names = tuple(entry if isinstance(entry, str) else entry.name for entry in draft.target.dns)
    return [UpdateDns(names=names)] if names else []


def describe_unmoved_traffic(context: RestoreContext) -> str:
    """Return why clients would still go to the old cluster after a rebuild; empty if they would not."""
    target = context.target
    if target.creates_machines and context.plan.steps_of(MoveBalancer):
        return ""
    if not target.dns:
        return "the target has no load balancer and no DNS names"

    project = (context.topology.get("hetzner") or {}) if target.provider == HETZNER else {}
    zones = tuple(f".{zone['name']}" for zone in project.get("zones", ()))

    # A name without a command of its own has to be in one of the provider's zones.
    names = (name for name in target.dns if isinstance(name, str))
    manual = [name for name in names if not f".{name.rstrip('.').lower()}".endswith(zones)]
    return f"drkit knows no DNS zone and no command for {', '.join(manual)}" if manual else ""


class CheckHealth(Step):
    """Waits until every health URL responds at the addresses that DNS will point to."""

    action = "health"
    title = "check every health endpoint"
    category = StepCategory.VERIFICATION

    through_balancer: bool

    def describe(self) -> str:
        return f"{self.title} through the new load balancer" if self.through_balancer else self.title

    def reason_to_wait(self, call: StepCall) -> str:
        return "; ".join(_find_problems(call.context))

    def run(self, call: StepCall) -> None:
        problems = poll(lambda: _find_problems(call.context), until=lambda found: not found, seconds=patience(call))
        if problems:
            with unless_data_is_given_up(call):
                raise RestoreFailed(
                    "\n".join([f"not healthy after {patience(call):.0f} s:", *problems]),
                    "investigate with kubectl; DNS records were not changed",
                )


def _find_problems(context: RestoreContext) -> list[str]:
    addresses = ingress_addresses(context)
    problems = [health_urls.check_any_address(check, addresses) for check in context.config.health]
    return [problem for problem in problems if problem]


class DnsOutcome(StrEnum):
    """What points a record at the new cluster: the provider's API, the user's command, or the user."""

    CHANGED = "changed"
    BY_COMMAND = "by command"
    BY_HAND = "by hand"


class UpdatedDns(MovedTraffic):
    """The ``DnsOutcome`` of each record, under a key such as ``example.org AAAA``."""

    records: dict[str, str]

    @property
    def by_hand(self) -> list[str]:
        """The records that the user has to set, with their values."""
        values_by_type = _group_by_record_type(self.addresses)

        lines = []
        for record, outcome in self.records.items():
            if outcome == DnsOutcome.BY_HAND:
                _name, _, record_type = record.rpartition(" ")
                lines.append(" ".join((record, *values_by_type.get(record_type, ()))))
        return lines

    @property
    def has_moved(self) -> bool:
        return len(self.by_hand) < len(self.records)


class UpdateDns(CutoverStep):
    """Points the DNS names at the new cluster."""

    action = "dns"
    title = "update DNS records; the report keeps the old values"

    names: tuple[str, ...]

    def reason_to_wait(self, call: StepCall) -> str:
        # The health check may have passed in an earlier attempt.
        return "; ".join(_find_problems(call.context)) if call.context.config.health else NO_HEALTH_URL

    def move_traffic(self, call: StepCall) -> UpdatedDns:
        addresses = ingress_addresses(call.context)
        commands = {entry.name: entry.command for entry in call.context.target.dns if isinstance(entry, DnsName)}
        by_type = _group_by_record_type(addresses)

        outcomes = {}
        for name in self.names:
            for kind, values in by_type.items():
                outcomes[f"{name} {kind}"] = _update_record(call, DnsRecordSet(name, kind, values), commands.get(name))
            for kind in _RECORD_FAMILIES.keys() - by_type.keys():
                _warn_of_stale_record(call, name, kind)

        return UpdatedDns(addresses=addresses, records=outcomes)


def _update_record(call: StepCall, record: DnsRecordSet, command: Sequence[str] | None) -> str:
    """Update one record and return how it was handled."""
    if command is not None:
        _run_dns_command([*command, record.name, record.kind, *record.values])
        return DnsOutcome.BY_COMMAND

    provider = call.context.shared(Infrastructure).provider
    try:
        before = provider.get_dns_record(record.name, record.kind)
    except PreflightFailed as error:  # the provider has no zone for the name, or cannot change this record
        call.note(error.message)
        call.note(f"update this DNS record manually: {record.name} {record.kind} {' '.join(record.values)}")
        return DnsOutcome.BY_HAND

    call.record_old_dns(OldDnsRecord(record.name, record.kind, before.values if before else ()))
    provider.set_dns_record(call.context.restore_id, record)
    return DnsOutcome.CHANGED


def _warn_of_stale_record(call: StepCall, name: str, kind: str) -> None:
    """Warn about an existing record of an IP family for which the new cluster has no address."""
    with suppress(PreflightFailed):  # a missing zone has already been reported
        stale = call.context.shared(Infrastructure).provider.get_dns_record(name, kind)
        if stale is not None:
            old = " ".join(stale.values)
            call.warn(f"{name} {kind} still points to {old}, and the new cluster has no such address: remove it")


def _group_by_record_type(addresses: Sequence[str]) -> dict[str, tuple[str, ...]]:
    groups = {}
    for record_type, family in _RECORD_FAMILIES.items():
        values = tuple(address for address in addresses if ip_family(address) == family)
        if values:
            groups[record_type] = values
    return groups


def _run_dns_command(argv: Sequence[str]) -> None:
    try:
        # The command may need the user's credentials.
        result = process.run(argv, deadline=_COMMAND_SECONDS, env=os.environ, log_arguments=False)
    except (OSError, DeadlineExceeded) as error:
        raise RestoreFailed(f"{argv[0]}: {error}") from error

    if result.status != 0:
        raise RestoreFailed(f"{argv[0]} exited with status {result.status}: {process.tail(result.stderr)}")
