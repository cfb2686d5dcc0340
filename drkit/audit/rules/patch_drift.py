"""Rules for declared patches that are not in effect."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from drkit.audit.rules.base import HIGH, MEDIUM, AuditFinding, AuditRule, Fix, runbook_path
from drkit.audit.snapshot import PATCHES, AuditSnapshot
from drkit.cluster.declared_patches import CONFLICT, REFUSED, PatchResult, select_drifted
from drkit.cluster.kube.object_diff import ADDED
from drkit.common.text_format import join_truncated

_RUNBOOK: Final = runbook_path("patches")
_MAX_FIELDS_SHOWN: Final = 3
_APPLY_COMMANDS: Final = ("drkit harden --plan", "drkit harden")


def _check_drift(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for result in select_drifted(snapshot.patches):
        if result.state != REFUSED:
            advice = "apply the patches; the plan shows each field"
            if result.state == CONFLICT:
                advice = (
                    f"{result.owners}: check this field manager, then set take_over: true in patches[{result.number}]"
                )
            yield AuditFinding(
                subject=result.subject, message=_describe_drift(result), fix=Fix(advice, commands=_APPLY_COMMANDS)
            )


def _describe_drift(result: PatchResult) -> str:
    if result.change is not None and result.change.change == ADDED:
        return "declared but not found"
    return f"differs from the declared patch: {join_truncated(result.fields, _MAX_FIELDS_SHOWN)}"


def _check_refused(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for result in select_drifted(snapshot.patches):
        if result.state == REFUSED:
            yield AuditFinding(
                subject=result.subject,
                message=f"patches[{result.number}] cannot be applied: {result.reason}",
                fix=Fix(
                    f"correct patches[{result.number}] in drkit.yaml, then check the plan", commands=_APPLY_COMMANDS
                ),
            )


RULES: Final = (
    AuditRule("patches-drifted", HIGH, "A declared patch was lost", _RUNBOOK, _check_drift, (PATCHES,)),
    AuditRule("patches-refused", MEDIUM, "A declared patch cannot be applied", _RUNBOOK, _check_refused, (PATCHES,)),
)
