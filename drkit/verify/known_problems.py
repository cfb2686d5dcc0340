"""The problems that verifications on this machine have found. Each stays on record until its subject passes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime

from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.vault.points.archive_names import slug

_SHALLOW = "verification"
_DEEP = "deep-verification"


def known_problems(cluster: str) -> StateFile[dict[str, Finding]]:
    """Return the record of the open problems, by subject."""
    return StateFile(state.state_dir() / "verify" / f"{slug(cluster)}.json", dict[str, Finding], default={})


def merge_known_problems(
    before: Mapping[str, Finding], findings: Iterable[Finding], at: datetime, *, deep: bool, point: str = ""
) -> dict[str, Finding]:
    """Return the known problems after a verification of all points, or of only ``point``."""
    checked: dict[str, list[str]] = {}
    for finding in findings:
        messages = checked.setdefault(f"{point} {finding.subject}".strip(), [])
        if finding.is_failure:
            messages.append(finding.message)
    # Verifying all points also clears the problems of pruned points, but only a deep run clears deep problems.
    problems = {
        subject: problem
        for subject, problem in before.items()
        if subject not in checked and (point or (problem.code == _DEEP and not deep))
    }
    for subject, messages in checked.items():
        if messages:
            message = f"{'; '.join(messages)} (found {format_timestamp(at)})"
            problems[subject] = Finding(code=_DEEP if deep else _SHALLOW, subject=subject, message=message)
    return problems


def update_known_problems(
    cluster: str, findings: Iterable[Finding], at: datetime, *, deep: bool, point: str = ""
) -> None:
    """Record the results of a verification; see ``merge_known_problems``."""
    record = known_problems(cluster)
    before = record.read()
    if (after := merge_known_problems(before, findings, at, deep=deep, point=point)) != before:
        record.write(after)


class FailedTrial(Value):
    """When and why ``verify --deep`` could only read a source."""

    at: Timestamp
    message: str
    hint: str


def failed_trials(cluster: str) -> StateFile[dict[str, FailedTrial]]:
    """Return the record of what this machine has read, but not restored."""
    path = state.state_dir() / "verify" / f"{slug(cluster)}.unrestored.json"
    return StateFile(path, dict[str, FailedTrial], default={})


def update_failed_trials(cluster: str, tried: Mapping[str, Finding | None], at: datetime, *, of_all: bool) -> None:
    """Record the outcomes of a deep verification. One of all sources replaces the record."""
    record = failed_trials(cluster)
    before = record.read()
    after = {name: trial for name, trial in before.items() if not of_all and name not in tried}
    after |= {name: FailedTrial(at=at, message=item.message, hint=item.hint) for name, item in tried.items() if item}
    if after != before:
        record.write(after)
