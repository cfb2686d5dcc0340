"""What the user reads about the reconcilers that drkit has left paused, after a restore and in ``drkit status``."""

from __future__ import annotations

from drkit.cluster.gitops.pauses import Pause, read_pause, resume_command
from drkit.cluster.gitops.reconcilers import Reconciler, Reconcilers, name_objects, read_reconcilers
from drkit.cluster.kube.api import KubeApi
from drkit.common.findings import Finding, Severity


def list_resume_tasks(reconcilers: Reconcilers) -> tuple[Finding, ...]:
    """Return a task for each reason for which drkit has paused reconcilers. Its hint has one command for each."""
    by_reason: dict[str, list[Reconciler]] = {}
    for _key, reconciler in sorted(reconcilers.items()):
        if pause := read_pause(reconciler.document):
            by_reason.setdefault(_describe_reason(pause), []).append(reconciler)

    tasks = []
    for reason, paused in by_reason.items():
        names = name_objects([reconciler.key for reconciler in paused])
        commands = "\n".join(resume_command(reconciler) for reconciler in paused)
        tasks.append(Finding(message=f"resume {names}, which drkit has left paused: {reason}", hint=commands))

    return tuple(tasks)


def list_pauses(api: KubeApi) -> tuple[Finding, ...]:
    """Return a note for each reconciler that drkit has paused."""
    return tuple(
        Finding(
            severity=Severity.NOTE,
            subject=f"gitops/{key.kind}/{key.namespace}/{key.name}",
            message=f"{key} is paused by drkit: {_describe_reason(pause)}",
            hint=resume_command(reconciler),
        )
        for key, reconciler in sorted(read_reconcilers(api).items())
        if (pause := read_pause(reconciler.document))
    )


def _describe_reason(pause: Pause) -> str:
    if pause.hold:
        return pause.hold
    return f"the restore of namespace {', '.join(pause.namespaces)} has not ended; if it was killed, run it again"
