"""Assessment of status facts: the findings and the overall verdict."""

from __future__ import annotations

import hashlib
import re
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any

from drkit.backup.shrinkage import shrinkage_findings
from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding, Severity, worst_severity
from drkit.common.text_format import format_age
from drkit.common.values import Ref
from drkit.config.sections import WAL
from drkit.drill.verdict import EXCEEDED, INVALID, LOST
from drkit.interfaces.trial_restore import READ_NOT_RESTORED
from drkit.restore.assess_plan import NO_REBUILD
from drkit.service.monitor.cluster_status import (
    OVERDUE,
    SAFE,
    VAULTS_BUSY,
    VERDICT_BY_SEVERITY,
    AssessedSource,
    ClusterStatus,
    LastVerification,
)
from drkit.service.monitor.copy_status import check_copies
from drkit.service.monitor.job_events import DRILLS, REHEARSAL, WAL_LAG
from drkit.service.monitor.status_facts import EscrowFacts, JobFacts, PointFacts, RestoreFacts, StatusFacts
from drkit.vault.points import archive_names
from drkit.vault.points.descriptor import RESTORED
from drkit.verify.recoverability import (
    DEEP_VERIFY_SECONDS,
    INCOMPLETE,
    LATE_SECONDS,
    UNSCHEDULED_SECONDS,
    UNSEALED,
    max_age,
)

_KEY_DIGEST_LENGTH = 12


def assess_status(facts: StatusFacts) -> ClusterStatus:
    """Derive the findings and the verdict from the facts."""
    sources = tuple(_assess_sources(facts))
    is_only_copied = not facts.points and any(copy.points for copy in facts.copies)
    known_sources = [source for source in sources if not (source.unknown or is_only_copied)]
    deep = _last_verification([point for point in facts.points if point.level == RESTORED])
    findings = [  # most important first
        *_check_adoption(facts),
        *_check_vaults(facts),
        *_check_sources(known_sources),
        *_check_points(facts),
        *_check_verification_failures(facts),
        *_check_deep_verification(facts, deep, known_sources),
        *_check_wal_archiving(facts),
        *_check_targets(facts),
        *_check_local_records(facts),
        *_check_setup(facts),
        *facts.one_account,
        *check_copies(facts.copies, facts.now),
        *facts.deliveries,
        *_check_unread_archives(facts),
        *_check_storage_boxes(facts),
    ]
    return ClusterStatus(
        **dict(facts.status, sources=sources),
        **_judge(findings),
        at=facts.now,
        recovery_points=facts.points,
        vaults=facts.vaults,
        copies=facts.copies,
        verified=_last_verification([point for point in facts.points if point.level]),
        verified_by_a_restore=deep,
        verification_age_limit=_verification_age_limit(facts),
        drills=facts.drills,
        restores=facts.restores,
        full_restores=facts.full_restores,
        continuous=facts.continuous,
        jobs=facts.jobs,
        escrow=facts.escrow,
        history=facts.history,
    )


def add_local_facts(status: ClusterStatus, escrow: EscrowFacts, restores: Sequence[RestoreFacts]) -> ClusterStatus:
    """Complete the status from inside the cluster with what only this machine knows.

    Args:
        restores: the verified restores of everything that this machine has run.
    """
    findings = {finding.subject: finding for finding in (check_escrow_facts(escrow) if escrow.exported_at else ())}
    merged = [*(finding for finding in status.findings if finding.subject not in findings), *findings.values()]
    newest_first = sorted((*status.full_restores, *restores), key=lambda restore: restore.started, reverse=True)
    return status.replace(**_judge(merged), full_restores=tuple(newest_first))


def _judge(findings: list[Finding]) -> dict[str, Any]:
    # A user works from the top. Most fixes change drkit.yaml, which would outdate a bundle that was already moved.
    findings = sorted(findings, key=lambda finding: (-finding.severity.rank, finding.subject.startswith("escrow")))
    return {
        "verdict": VERDICT_BY_SEVERITY.get(worst_severity(findings), SAFE),
        "reasons": tuple(finding.message for finding in findings if finding.is_failure),
        "findings": tuple(findings),
    }


def _assess_sources(facts: StatusFacts) -> Iterator[AssessedSource]:
    intervals = {vault.name: vault.every for vault in facts.vaults}
    unreachable = {vault.name for vault in facts.vaults if not vault.reachable}
    durations: defaultdict[str | None, float] = defaultdict(float)
    for source in facts.status.sources:
        durations[source.point] += source.seconds or 0.0  # a point is sealed after all its sources, in sequence
    for source in facts.status.sources:
        limit = round(max_age(intervals.get(source.group), UNSCHEDULED_SECONDS, durations[source.point]))
        looks_overdue = source.age is None or source.age > limit
        unknown = looks_overdue and (source.vault or source.group) in unreachable
        yield AssessedSource(**dict(source), age_limit=limit, unknown=unknown)


def _finding(severity: Severity, subject: str, message: str, hint: str, *, code: str = "") -> Finding:
    return Finding(severity=severity, code=code, subject=subject, message=message, hint=hint)


_note = partial(_finding, Severity.NOTE)
_risk = partial(_finding, Severity.ERROR)
_loss = partial(_finding, Severity.CRITICAL)


def _last_verification(points: list[PointFacts]) -> LastVerification | None:
    if not points:
        return None
    newest = max(points, key=lambda point: point.created)
    return LastVerification(point=newest.id, created=newest.created, at=max(point.at for point in points if point.at))


def _check_adoption(facts: StatusFacts) -> Iterator[Finding]:
    if facts.unadopted:
        yield _risk("adoption", f"the cluster that restore {facts.unadopted} built is not backed up", "drkit adopt")


def _check_vaults(facts: StatusFacts) -> Iterator[Finding]:
    busy = [vault.name for vault in facts.vaults if vault.busy]
    unreachable = [vault for vault in facts.vaults if not vault.reachable and not vault.busy]
    copied = [copy.name for copy in facts.copies if copy.points]
    if busy:
        text = f"vault {', '.join(busy)} is in use, possibly by a backup, and cannot be read now"
        yield _risk(VAULTS_BUSY, text, "drkit schedule show")
    elif unreachable and len(unreachable) == len(facts.vaults):
        errors = "; ".join(f"{vault.name}: {vault.error}" for vault in unreachable)
        yield (_risk if copied else _loss)("vaults", f"no vault can be read: {errors}", "drkit check")
        return
    for vault in unreachable:
        yield _risk(f"vault/{vault.name}", f"the vault {vault.name} cannot be read: {vault.error}", "drkit check")
    if not facts.points and not busy:
        if copied:
            yield _risk("points", f"only the copy {copied[0]} has recovery points", "drkit runbook account-lost")
        else:
            yield _loss("points", "there is no recovery point", "drkit backup")
    for vault in facts.vaults:
        holds_wal = vault.name == WAL and facts.continuous
        if facts.points and vault.reachable and not (vault.points or holds_wal):
            text = f"the vault {vault.name} has no backups"
            # If the job succeeds and stores nothing, there is nothing to lose.
            job_succeeds = any(
                job.name == f"backup/{vault.name}" and job.succeeded and not job.failing for job in facts.jobs
            )
            severity = Severity.NOTE if job_succeeds or vault.name in facts.unused_vaults else Severity.ERROR
            yield _finding(severity, f"vault/{vault.name}/empty", text, "drkit backup")


def _check_wal_archiving(facts: StatusFacts) -> Iterator[Finding]:
    if any(vault.name == WAL and vault.busy for vault in facts.vaults):
        return
    for status in facts.continuous:
        if status.problem:
            yield _risk(f"wal/{status.source}", f"{status.source}: {status.problem}", status.hint)


def _check_targets(facts: StatusFacts) -> Iterator[Finding]:
    for target in facts.targets:
        if target.severity is not Severity.OK:
            is_risk = target.is_failure or target.code == NO_REBUILD
            yield (_risk if is_risk else _note)(target.subject, target.message, target.hint)


def _check_unread_archives(facts: StatusFacts) -> Iterator[Finding]:
    for vault in facts.vaults:
        if vault.coverage is not None and vault.coverage.overdue:
            text = (
                f"{vault.coverage.overdue} of {vault.coverage.archives} archives in vault {vault.name}"
                f" were not read for more than {format_age(vault.coverage.period)}"
            )
            yield _risk(f"vault/{vault.name}/unread", text, "drkit verify", code=OVERDUE)


def _check_storage_boxes(facts: StatusFacts) -> Iterator[Finding]:
    for box in {vault.storage_box.id: vault.storage_box for vault in facts.vaults if vault.storage_box}.values():
        if box.nearly_full:
            yield _risk(f"storage-box/{box.id}", f"Storage Box {box.name} is {box.fill_level}", "drkit prune")
    for vault in facts.vaults:
        if vault.storage_box_error:
            text = f"the fill level of vault {vault.name} is unknown: {vault.storage_box_error}"
            yield _note(f"vault/{vault.name}/storage-box", text, "drkit check")


def _check_sources(sources: Iterable[AssessedSource]) -> Iterator[Finding]:
    for source in sources:
        key = f"source/{source.source}"
        if source.removed:
            yield _note(
                key, f"{source.source} no longer exists; retention still applies to its backups", "drkit points"
            )
        elif source.age is None:
            detail = f": {source.error}" if source.error else ""
            yield _loss(key, f"{source.source} has no complete backup{detail}", "drkit backup")
        elif source.age > source.age_limit:
            allowed = format_age(source.age_limit)
            detail = f"; the last run failed: {source.error}" if source.error else ""
            text = (
                f"the newest complete backup of {source.source} is "
                f"{format_age(source.age)} old (limit {allowed}){detail}"
            )
            yield _risk(key, text, "drkit backup", code=OVERDUE)
        elif source.result and source.result != "ok":
            text = f"the last backup of {source.source} is incomplete: {source.error or source.result}"
            yield _risk(key, text, "drkit backup")


def _check_points(facts: StatusFacts) -> Iterator[Finding]:
    vault_errors = {vault.error for vault in facts.vaults if not vault.reachable}
    for problem in facts.status.problems:
        if problem not in vault_errors and not _is_redundant(problem, facts):
            # Leave point ids out of the key, so that a recurring problem keeps the same key.
            key = hashlib.sha256(archive_names.strip_point_ids(problem).encode()).hexdigest()[:_KEY_DIGEST_LENGTH]
            yield _risk(f"problem/{key}", problem, "drkit verify")
    for notice in shrinkage_findings(facts.shrinkage):
        hint = f"drkit accept shrinkage/{notice.subject.rpartition('/')[2]}  # or drkit undo"
        yield notice.replace(severity=Severity.ERROR, hint=hint)
    for volume in facts.status.volumes:
        name = Ref(volume.namespace, volume.claim)
        text = f"the volume {volume} is not backed up"
        yield _risk(f"volume/{name}", text, f"drkit init  # or --skip-volume {name}")


def _check_verification_failures(facts: StatusFacts) -> Iterator[Finding]:
    for key, text in facts.verification_failures.items():
        hint = "drkit runbook verification-failed"
        yield _risk(f"verification-failed/{key}", f"verification failed: {key}: {text}", hint)


def _is_redundant(problem: str, facts: StatusFacts) -> bool:
    """Skip unsealed archives, which the next run removes, and gaps that are already reported per source."""
    source_failed = any(source.result not in {"", "ok"} for source in facts.status.sources)
    return problem.endswith(UNSEALED) or (problem.endswith(INCOMPLETE) and source_failed)


def _verification_age_limit(facts: StatusFacts) -> float:
    """Return the maximum age of the last deep verification in seconds, from local jobs or the configuration."""
    interval = min((job.every for job in facts.jobs if job.kind == "verify-deep" and job.every), default=None)
    if interval is None and facts.deep_verify_interval is not None:
        return max(DEEP_VERIFY_SECONDS, max_age(facts.deep_verify_interval, DEEP_VERIFY_SECONDS))
    return max_age(interval, DEEP_VERIFY_SECONDS)


def _as_command(remedy: str) -> str:
    """Return one line that a shell can run. What only the user can do becomes its comment."""
    if re.fullmatch(r"drkit [\w /-]+", remedy):
        return remedy
    return f"drkit verify --deep  # first: {'; '.join(remedy.splitlines())}"


def _find_unrestored(facts: StatusFacts) -> dict[str, Finding]:
    """Return a finding for each source that was only read, unless another machine has restored it since."""
    sources = {source.source: source for source in facts.status.sources}
    findings = {}
    for name, trial in facts.failed_trials.items():
        source = sources.get(name)
        if not (source and (source.removed or (source.verified_at and source.verified_at > trial.at))):
            text = f"{name} was {READ_NOT_RESTORED}: {trial.message}"
            findings[name] = _risk(f"deep-verification/{name}", text, _as_command(trial.hint))
    for name in sorted(facts.restore_skipped):
        text = f"{name} is {READ_NOT_RESTORED}: verify.skip_restore lists it"
        findings[name] = _note(
            f"deep-verification/{name}", text, f"drkit restore --only {shlex.quote(name)} --to TARGET"
        )
    return findings


def _check_deep_verification(
    facts: StatusFacts, deep: LastVerification | None, sources: Iterable[AssessedSource]
) -> Iterator[Finding]:
    if not facts.points:
        return
    only_read = _find_unrestored(facts)
    yield from only_read.values()
    sources = [source for source in sources if source.source not in only_read]
    if only_read and not sources:
        return
    limit = _verification_age_limit(facts)
    if deep is None:
        yield _risk("deep-verification", "no backup has been verified by a restore", "drkit verify --deep")
    elif (elapsed := (facts.now - deep.at).total_seconds()) > limit:
        text = f"the last deep verification was {format_age(elapsed)} ago (limit {format_age(limit)})"
        yield _risk("deep-verification", text, "drkit verify --deep", code=OVERDUE)
    else:
        for source in sources:
            if source.age is None or source.removed:
                continue
            if source.verified_at is None:
                text = f"no backup of {source.source} has been verified by a restore"
                yield _risk(f"deep-verification/{source.source}", text, "drkit verify --deep")
            elif (elapsed := (facts.now - source.verified_at).total_seconds()) > limit:
                text = (
                    f"the last deep verification of {source.source} was "
                    f"{format_age(elapsed)} ago (limit {format_age(limit)})"
                )
                yield _risk(f"deep-verification/{source.source}", text, "drkit verify --deep", code=OVERDUE)


def _check_local_records(facts: StatusFacts) -> Iterator[Finding]:
    # The job wal-lag measures what the status has just measured again, so its last failure may be over.
    wal_is_current = bool(facts.continuous) and not any(status.problem for status in facts.continuous)
    for job in facts.jobs:
        yield from _check_job(facts.now, replace(job, failing=False) if job.kind == WAL_LAG and wal_is_current else job)
    for drill in facts.drills:
        text = f"the last drill {drill.scenario} "
        hint = f"drkit drill run {drill.scenario}"
        if drill.outcome == LOST:
            yield _risk(f"drill/{drill.scenario}", f"{text}lost acknowledged writes", hint)
        elif drill.outcome in {EXCEEDED, INVALID}:
            outcome = "exceeded its window" if drill.outcome == EXCEEDED else "was invalid"
            yield _note(f"drill/{drill.scenario}", text + outcome, hint)
    if any(drill.needs_baseline for drill in facts.drills):
        yield _note("drills", "the last drills had no baseline to be compared with", "drkit drill baseline")
    for restore in facts.restores:
        if restore.unrestored:
            text = f"the last restore to {restore.target} ({format_timestamp(restore.started)}) was partial"
            yield _note(f"restore/{restore.target}", text, f"xdg-open {shlex.quote(restore.report)}")
        elif not (restore.finished or restore.unverified):
            text = f"the last restore to {restore.target} ({format_timestamp(restore.started)}) did not finish"
            yield _note(f"restore/{restore.target}", text, f"drkit restore --to {restore.target} --resume")
    if facts.escrow is not None:
        yield from check_escrow_facts(facts.escrow)


def check_escrow_facts(escrow: EscrowFacts) -> Iterator[Finding]:
    """Yield what keeps the escrow bundle from saving the user."""
    text = ""
    hint = "drkit keys export"
    if escrow.exported_at is None:
        text = "there is no escrow bundle (a copy of the keys): if this machine is lost, the vaults cannot be decrypted"
        hint = "drkit init"
    elif escrow.error:
        text = f"the escrow bundle cannot be compared with the keys: {escrow.error}"
        hint = "drkit check"
    elif escrow.outdated_keys or escrow.has_old_config:
        text = f"the escrow bundle is older than {', '.join(escrow.outdated_keys) or 'drkit.yaml'}"
    elif escrow.missing:
        text = f"the escrow bundle is missing {', '.join(escrow.missing)}"
        hint = "drkit init --ssh-key FILE" if "cluster.ssh.key" in escrow.missing else hint
    elif not escrow.was_opened:
        text = "the escrow bundle was never opened: it may be damaged, or its private key lost"
        bundle = shlex.quote(escrow.local_file or "FILE")
        key = shlex.quote(escrow.local_key or "PRIVATE_KEY")
        hint = f"drkit keys check --bundle {bundle} --identity {key}"
    elif escrow.local_file:
        text = "the escrow bundle is on the same disk as the keys"
        hint = f"mv {shlex.quote(escrow.local_file)} /media/DRIVE/"
    if text:
        yield _risk("escrow", text, hint)
    if escrow.has_other_values:
        text = "the cluster runs with another drkit.yaml than the escrow bundle has"
        yield _risk("escrow/values", text, "drkit init  # then: helm upgrade")
    if escrow.local_key:
        text = "the key that opens the escrow bundle is still on this machine"
        yield _risk("escrow/key", text, f"mv {shlex.quote(escrow.local_key)} /media/OTHER_DRIVE/")


def _check_setup(facts: StatusFacts) -> Iterator[Finding]:
    """Report what makes even a fresh, verified backup unsafe."""
    for name, location in facts.onsite_vaults.items():
        hint = "drkit init --vault ssh://…  # or --offsite"
        yield _risk(f"onsite/{name}", f'the vault "{name}" is on {location}', hint)
    if facts.scheduler is None or facts.scheduler.external:
        return
    if not facts.scheduler.running:
        hint = "drkit schedule install"
        yield _risk("scheduler", "no scheduler is running on this machine", hint)
    for name in facts.scheduler.unscheduled_vaults:
        yield _risk(f"scheduler/{name}", f"the vault {name} has no backup schedule", "drkit init")


def _check_job(now: datetime, job: JobFacts) -> Iterator[Finding]:
    if job.failing:
        detail = f": {job.summary}" if job.summary else ""
        hint = "drkit schedule show" if job.kind in {DRILLS, REHEARSAL} else f"drkit schedule once {job.name}"
        yield _risk(f"job/{job.name}", f"the job {job.name} is failing{detail}", hint)
    elif job.due is not None and (late := (now - job.due).total_seconds()) > LATE_SECONDS:
        text = f"the job {job.name} should have run {format_age(late)} ago"
        hint = "drkit schedule show"
        yield _risk(f"job/{job.name}/missed", text, hint, code=OVERDUE)
