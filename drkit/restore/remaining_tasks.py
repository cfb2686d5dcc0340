"""What is left for the user after a rebuild. The report shows it first."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from drkit.common.findings import Finding, Severity
from drkit.restore.fencing import FencedCluster, MovedTraffic
from drkit.restore.traffic_cutover import UpdatedDns
from drkit.steps.base import RestorePlan
from drkit.steps.recovered_points import RECOVERED
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.results import GivenUp
from drkit.target.machines import CreatedServer

NOT_ADOPTED = Finding(subject="adoption", message="the new cluster has no backups yet", hint="drkit adopt")


def pending_adoption(plan: RestorePlan, history: RestoreHistory) -> tuple[Finding, ...]:
    """Return ``NOT_ADOPTED`` if a finished restore can be adopted at once, or else what the user has to do first."""
    if not plan.takes_over:
        return ()
    results = history.results.values()
    given_up = (source for result in results if isinstance(result, GivenUp) for source in result.sources)
    # Such a source has no point to return to, and archiving would make the empty server its newest state.
    if waiting := sorted({source for source in given_up if history.copies.get(source) == RECOVERED}):
        return (NOT_ADOPTED.replace(hint=f"restore {', '.join(waiting)}, then: drkit adopt"),)
    cutovers = [result for result in results if isinstance(result, MovedTraffic)]
    if not any(cutover.has_moved for cutover in cutovers):
        entry = next((cutover.addresses[0] for cutover in cutovers if cutover.addresses), "it")
        return (NOT_ADOPTED.replace(hint=f"send your users to {entry}, then: drkit adopt"),)
    return (NOT_ADOPTED,)


def manual_tasks(plan: RestorePlan, history: RestoreHistory, reissue: Sequence[str]) -> Iterator[Finding]:
    """Yield what drkit cannot do, most urgent first. ``reissue`` has lines of the form ``WHAT: DETAIL``."""
    if plan.request.is_rehearsal:  # nothing may be pointed at one
        return
    results = history.results.values()
    if records := [record for result in results if isinstance(result, UpdatedDns) for record in result.by_hand]:
        yield Finding(severity=Severity.CRITICAL, message=f"set these DNS records: {'; '.join(records)}")
    details: dict[str, list[str]] = {}
    for line in reissue:
        what, _, detail = line.partition(": ")
        details.setdefault(what, []).append(detail)
    for what, texts in details.items():
        yield Finding(severity=Severity.NOTE, message=f"update {what}: {'; '.join(texts)}".removesuffix(": "))
    if old := [name for result in results if isinstance(result, FencedCluster) for name in result.powered_off]:
        message = f"keep the old {', '.join(old)} powered off, and delete them once you do not need their disks"
        yield Finding(severity=Severity.NOTE, message=message)
    servers = [result.server for result in results if isinstance(result, CreatedServer) and result.server.provider_id]
    if names := ", ".join(f"{server.name} (id {server.provider_id.rpartition('/')[2]})" for server in servers):
        yield Finding(
            severity=Severity.NOTE,
            message=f"before you run hetzner-k3s, kube-hetzner or Terraform again, hand it {names}",
            hint="drkit runbook after-a-restore",
        )
