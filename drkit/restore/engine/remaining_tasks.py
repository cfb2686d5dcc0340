"""What is left for the user after a rebuild. The report shows it first.

*Adoption* (``drkit restore protect``) makes the new cluster the one that drkit backs up. The other tasks need the
user's hands.
"""

from __future__ import annotations

from collections.abc import Iterator

from drkit.common.findings import Finding, Severity
from drkit.restore.cutover.fencing import FencedCluster
from drkit.steps.base import RestorePlan
from drkit.steps.recovered_points import RECOVERED
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.results import GivenUp, Reminder, StepMessage
from drkit.target.machines import CreatedMachine
from drkit.target.providers.naming import retired_name

NOT_ADOPTED = Finding(subject="protection", message="the new cluster has no backups yet", hint="drkit restore protect")


def pending_adoption(plan: RestorePlan, history: RestoreHistory) -> tuple[Finding, ...]:
    """Return ``NOT_ADOPTED`` if a finished restore can be adopted at once, or else what the user has to do first.

    The result is empty if the restore replaces no cluster, as in a rehearsal.
    """
    if not (plan.takes_over or plan.policies.fills_new_cluster):
        return ()

    # A database that the restore has gone on without is empty. If it was to come from the archived WAL, no recovery
    # point has that state. After an adoption, archiving would make the empty database the newest state to restore.
    given_up = {source for result in history.results_of(GivenUp) for source in result.sources}
    waiting = sorted(source for source in given_up if history.source_vaults.get(source) == RECOVERED)
    if waiting:
        return (NOT_ADOPTED.replace(hint=f"restore {', '.join(waiting)}, then: drkit restore protect"),)

    return (NOT_ADOPTED,)


def manual_tasks(plan: RestorePlan, history: RestoreHistory) -> Iterator[Finding]:
    """Yield what drkit cannot do, most urgent first."""
    if not plan.policies.succeeds_old_cluster:  # nothing may be pointed at a rehearsal
        return

    for step_result in history.results.values():
        yield from step_result.tasks

    # Their hints say how to avoid them the next time.
    for step in plan.manual_steps:
        yield Finding(severity=Severity.WARNING, message=step.message)

    for reminder in _merge_reminders(history):
        yield Finding(severity=Severity.NOTE, message=f"update {reminder}")

    fenced = [name for result in history.results_of(FencedCluster) for name in result.powered_off]
    if fenced:
        replaced = {machine.name for machine in plan.all_machines}
        names = [retired_name(name, history.restore_id) if name in replaced else name for name in fenced]
        message = f"keep the old {', '.join(names)} powered off, and delete them once you do not need their disks"
        yield Finding(severity=Severity.NOTE, message=message)

    created = []
    for result in history.results_of(CreatedMachine):
        if result.server.provider_id:
            _, _, number = result.server.provider_id.rpartition("/")  # such as hcloud://42
            created.append(f"{result.server.name} (id {number})")
    if created:
        yield Finding(
            severity=Severity.NOTE,
            message=f"before you run hetzner-k3s, kube-hetzner or Terraform again, hand it {', '.join(created)}",
            hint="drkit restore runbook after-a-restore",
        )


def _merge_reminders(history: RestoreHistory) -> list[Reminder]:
    """Return one reminder for each thing to update, with the details from all steps."""
    details: dict[str, list[str]] = {}
    for message in history.entries_of(StepMessage):
        if isinstance(message.value, Reminder):
            details.setdefault(message.value.what, []).append(message.value.detail)

    return [Reminder(what, "; ".join(dict.fromkeys(texts))) for what, texts in details.items()]
