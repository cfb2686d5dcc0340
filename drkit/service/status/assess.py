"""Derive the findings and the verdict from the facts, without any I/O.

The verdict is that of the worst finding: "would be lost" for ``CRITICAL``, and "at risk" for ``ERROR``. Otherwise it is
"safe", unless a note says that the rebuild was not rehearsed. So every other verdict has a reason, and a command.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from drkit.backup.recovery_key.check import RECOVERY_KEY
from drkit.common.findings import Finding, Severity, worst_severity
from drkit.restore.engine.rehearsal_record import Outcome
from drkit.service.status.accepted_risks import with_acceptance
from drkit.service.status.applications import check_applications
from drkit.service.status.copies import check_copies
from drkit.service.status.coverage import check_coverage, list_all_data
from drkit.service.status.drills import check_drills
from drkit.service.status.facts import Answer, RestoreFacts, StatusFacts
from drkit.service.status.findings import topic_of
from drkit.service.status.jobs import check_jobs, check_scheduler
from drkit.service.status.model import (
    NOT_REHEARSED,
    SAFE,
    VERDICT_BY_SEVERITY,
    AssessedSource,
    ClusterStatus,
    Restorable,
)
from drkit.service.status.overview import summarize_applications
from drkit.service.status.points import check_points
from drkit.service.status.records import check_records
from drkit.service.status.rehearsals import (
    check_rehearsals,
    measured_rebuilds,
    with_rehearsed_days,
    without_repaired_failure,
)
from drkit.service.status.restores import check_adoption, check_restores, newest_of_each_target
from drkit.service.status.sources import (
    assess_sources,
    check_sources,
    check_volume_repositories,
    check_wal_archiving,
    select_judgeable_sources,
)
from drkit.service.status.space import check_space
from drkit.service.status.storage_location import check_onsite_vaults
from drkit.service.status.targets import check_targets, with_way_back
from drkit.service.status.vaults import check_storage_boxes, check_vaults
from drkit.service.status.verification import (
    check_unread_archives,
    check_verification,
    last_deep_verification,
    last_verification,
    verification_age_limit,
)
from drkit.vault.points.applications import uncovered_volumes


def assess_status(facts: StatusFacts) -> ClusterStatus:
    """Return the verdict with its findings, worst first, and the facts that reports and metrics show."""
    facts = with_way_back(facts)
    facts = replace(facts, jobs=tuple(without_repaired_failure(facts.jobs, facts.rehearsals)))
    sources = assess_sources(facts)

    # A source whose backups may be in an unreachable vault is not called lost. That vault has a finding instead.
    judgeable = select_judgeable_sources(facts, sources)
    findings = _rank(with_acceptance(_check_subjects(facts, judgeable), facts.accepted_risks))

    status = ClusterStatus(
        **dict(facts.status, sources=sources, applications=list_all_data(facts)),
        verdict=_verdict(findings),
        reasons=_reasons(findings),
        findings=findings,
        at=facts.now,
        health=facts.health,
        running_restores=facts.running_restores,
        restorable=_is_restorable(facts, findings),
        recovery_points=facts.points,
        vaults=facts.vaults,
        storages=facts.storages,
        copies=facts.copies,
        verified=last_verification(facts.points),
        verified_by_a_restore=last_deep_verification(facts.points),
        verification_age_limit=verification_age_limit(facts),
        drills=facts.drills,
        restores=facts.restores,
        full_restores=newest_of_each_target([*facts.full_restores, *measured_rebuilds(facts.rehearsals)]),
        rehearsal=facts.rehearsals.latest,
        continuous=facts.continuous,
        jobs=facts.jobs,
        recovery=facts.recovery,
        history=with_rehearsed_days(facts.history, facts.rehearsals),
    )
    return status.replace(overview=summarize_applications(status))


def _is_restorable(facts: StatusFacts, findings: Sequence[Finding]) -> Restorable:
    """Judge only what would stop a restore today. Most risks, such as a missing scheduler, are about tomorrow."""
    obstacles = [finding.message for finding in findings if finding.severity is Severity.CRITICAL]
    obstacles += [finding.message for finding in facts.targets if finding.is_failure]
    obstacles += [finding.message for finding in check_volume_repositories(facts)]
    obstacles += [f"the volume {item.volume} is not backed up" for item in uncovered_volumes(facts.status.applications)]

    rehearsal = facts.rehearsals.latest
    if rehearsal and rehearsal.outcome is Outcome.FAILED:
        obstacles.append(f"the last {rehearsal.summary}")

    if obstacles:
        return Restorable(answer=Answer.NO, detail=obstacles[0])

    doubts = [f"the vault {vault.name} cannot be read now" for vault in facts.vaults if not vault.reachable]
    doubts += [f"the verification of {subject} has failed" for subject in facts.verification_failures]
    if doubts:
        return Restorable(answer=Answer.UNKNOWN, detail=doubts[0])

    # The data is there, but a rebuild needs a decision, a token or machines first.
    conditions = [finding.message for finding in check_targets(facts.targets) if finding.is_failure]
    if conditions:
        return Restorable(answer=Answer.PARTLY, detail=conditions[0])

    return Restorable(answer=Answer.YES)


def add_local_facts(
    status: ClusterStatus,
    findings_here: Iterable[Finding],
    restores: Sequence[RestoreFacts],
    unreadable_records: Iterable[Path] = (),
) -> ClusterStatus:
    """Complete the status from inside the cluster with what only this machine knows.

    A local finding replaces the cluster's findings with the same subject.

    Args:
        findings_here: those about the files on this machine, such as a recovery key that is still on it.
        restores: the verified restores of everything that this machine has run.
    """
    local_findings = list(findings_here)
    local_findings += check_records(unreadable_records)
    local_subjects = {finding.subject for finding in local_findings}
    remote_findings = [finding for finding in status.findings if finding.subject not in local_subjects]
    findings = _rank([*remote_findings, *local_findings])

    return status.replace(
        verdict=_verdict(findings),
        reasons=_reasons(findings),
        findings=findings,
        full_restores=newest_of_each_target([*status.full_restores, *restores]),
    )


def _check_subjects(facts: StatusFacts, sources: Sequence[AssessedSource]) -> Iterator[Finding]:
    """Yield all findings, the most important subject first."""
    yield from facts.live_cluster
    yield from check_adoption(facts)
    yield from check_vaults(facts)

    # If the live cluster shows why a source cannot be backed up, another backup is the wrong advice.
    explained = {finding.subject for finding in facts.live_cluster}
    for finding in check_sources(sources, facts.status.applications):
        if finding.subject not in explained or finding.severity is Severity.CRITICAL:
            yield finding

    yield from check_volume_repositories(facts)
    yield from check_points(facts)
    yield from check_coverage(facts)
    yield from check_applications(facts)
    yield from check_verification(facts, sources)
    yield from check_wal_archiving(facts)
    yield from check_targets(facts.targets)
    yield from check_rehearsals(facts.rehearsals, facts.now, facts.status.applications)

    yield from check_records(facts.unreadable_records)
    yield from check_jobs(facts)
    yield from facts.expiring
    yield from facts.leftovers
    yield from check_drills(facts.drills)
    yield from check_restores(facts.restores)

    # These make even a fresh, verified backup unsafe.
    if facts.recovery is not None:
        yield from facts.recovery.findings
    yield from check_onsite_vaults(facts.onsite_vaults)
    yield from facts.vault_keys
    yield from facts.deletable
    yield from check_scheduler(facts.scheduler)
    yield from facts.one_account  # backups that would be lost with the nodes' Hetzner account
    yield from check_copies(facts.copies, facts.now)
    yield from facts.deliveries  # reasons why a failure might not reach the user
    yield from check_unread_archives(facts.vaults)
    yield from check_space(facts.storages, facts.now)
    yield from check_storage_boxes(facts)


def _rank(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Sort the worst first, and the recovery key last within its severity.

    A user works from the top, and a fix that moves the vaults makes a new key.
    """
    return tuple(sorted(findings, key=lambda finding: (-finding.severity.rank, topic_of(finding) == RECOVERY_KEY)))


def _verdict(findings: Sequence[Finding]) -> str:
    if alarm := VERDICT_BY_SEVERITY.get(worst_severity(findings)):
        return alarm
    return NOT_REHEARSED if any(finding.code == NOT_REHEARSED for finding in findings) else SAFE


def _reasons(findings: Sequence[Finding]) -> tuple[str, ...]:
    return tuple(finding.message for finding in findings if finding.is_failure)
