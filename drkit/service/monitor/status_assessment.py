"""Assessment of status facts: the findings and the overall verdict."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import KW_ONLY, asdict, dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from drkit.backup.recoverability import (
    DEEP_VERIFY_SECONDS,
    INCOMPLETE,
    LATE_SECONDS,
    UNSCHEDULED_SECONDS,
    UNSEALED,
    max_age,
)
from drkit.backup.shrinkage import shrinkage_findings
from drkit.common.clock import format_timestamp, format_timestamp_ms, parse_timestamp
from drkit.common.config.sections import WAL
from drkit.common.text_format import format_age
from drkit.common.values import to_document
from drkit.drill.verdict import EXCEEDED, INVALID, LOST
from drkit.providers.hetzner.storage_box import FULL_HINT
from drkit.vault.points import archive_names
from drkit.vault.points.descriptor import RESTORED

if TYPE_CHECKING:
    from drkit.service.monitor.status_facts import EscrowFacts, JobFacts, PointFacts, StatusFacts


SAFE, AT_RISK, WOULD_BE_LOST = "safe", "at risk", "would be lost"
VERDICTS = (SAFE, AT_RISK, WOULD_BE_LOST)
NOTE = "note"
"""The severity of an informational finding, which does not affect the verdict."""
VAULTS_BUSY = "vaults-in-use"
"""Key of the transient finding about locked vaults. It rules out ``safe`` but sends no notification."""
_LONG_AGO = 1e9
_KEY_DIGEST_LENGTH = 12


@dataclass(frozen=True)
class StatusFinding:
    """One reason for the verdict.

    Attributes:
        key: a stable identifier, such as ``source/database/shop``.
        severity: ``note``, ``at risk`` or ``would be lost``.
        hint: what to do next.
        overdue: whether the finding is about a missed run.
    """

    key: str
    severity: str
    text: str
    hint: str
    _: KW_ONLY
    overdue: bool = False


class LastVerification(NamedTuple):
    """The newest point verified at a given level, and the time of the last such verification (UTC)."""

    point: str
    created: str
    at: str


@dataclass(frozen=True)
class StatusAssessment:
    """The verdict on whether a cluster could be restored, with its reasons.

    Attributes:
        verdict: ``safe``, or the severity of the worst finding.
        findings: worst first.
        limits: the maximum backup age of each source, in seconds.
        verified: the last verification at any level.
        deep: the last verification by a restore.
        unknown: sources whose state is unknown because their vault is unreachable.
    """

    facts: StatusFacts
    verdict: str
    findings: tuple[StatusFinding, ...]
    limits: Mapping[str, float]
    verified: LastVerification | None
    deep: LastVerification | None
    unknown: frozenset[str] = frozenset()

    @property
    def reasons(self) -> tuple[str, ...]:
        """The text of each finding that affects the verdict."""
        return tuple(finding.text for finding in self.findings if finding.severity != NOTE)

    def as_json(self) -> dict[str, Any]:
        facts = self.facts
        document = to_document(facts.status)
        for source in document["sources"]:
            source["age_limit"] = round(self.limits[source["source"]])
        return {
            "verdict": self.verdict,
            "reasons": list(self.reasons),
            "at": format_timestamp(facts.now),
            **document,
            "findings": [asdict(finding) for finding in self.findings],
            "vaults": [to_document(asdict(vault)) for vault in facts.vaults],
            "verified": None if self.verified is None else self.verified._asdict(),
            "verified_by_a_restore": None if self.deep is None else self.deep._asdict(),
            "drills": [
                {
                    "scenario": drill.scenario,
                    "outcome": drill.outcome,
                    "started": format_timestamp_ms(drill.started),
                    "run": drill.run,
                }
                for drill in facts.drills
            ],
            "restores": [asdict(restore) for restore in facts.restores],
            **({"continuous": [to_document(status) for status in facts.continuous]} if facts.continuous else {}),
            "jobs": [asdict(job) for job in facts.jobs],
            "escrow": None if facts.escrow is None else asdict(facts.escrow),
        }


def assess_status(facts: StatusFacts) -> StatusAssessment:
    """Derive the findings and the verdict from the facts."""
    intervals = {vault.name: vault.every for vault in facts.vaults}
    durations: defaultdict[str | None, float] = defaultdict(float)
    for source in facts.status.sources:
        durations[source.point] += source.seconds or 0.0  # a point is sealed after all its sources, in sequence
    age_limits = {
        source.source: max_age(intervals.get(source.group), UNSCHEDULED_SECONDS, durations[source.point])
        for source in facts.status.sources
    }
    verified = _last_verification([point for point in facts.points if point.level])
    deep = _last_verification([point for point in facts.points if point.level == RESTORED])
    unknown = _find_unknown_sources(facts, age_limits)
    findings = [
        *_check_vaults(facts),
        *_check_sources(facts, age_limits, unknown),
        *_check_points(facts),
        *_check_verification_failures(facts),
        *_check_deep_verification(facts, deep, unknown),
        *_check_local_records(facts),
        *_check_unread_archives(facts),
        *_check_storage_boxes(facts),
        *_check_setup(facts),
        *_check_wal_archiving(facts),
    ]
    order = (WOULD_BE_LOST, AT_RISK, NOTE)
    findings.sort(key=lambda finding: order.index(finding.severity))
    verdict = findings[0].severity if findings and findings[0].severity != NOTE else SAFE
    return StatusAssessment(facts, verdict, tuple(findings), age_limits, verified, deep, unknown)


def _last_verification(points: list[PointFacts]) -> LastVerification | None:
    if not points:
        return None
    newest = max(points, key=lambda point: point.created)
    return LastVerification(newest.id, newest.created, max(point.at for point in points))


def _check_vaults(facts: StatusFacts) -> Iterator[StatusFinding]:
    busy = [vault.name for vault in facts.vaults if vault.busy]
    unreachable = [vault for vault in facts.vaults if not vault.reachable and not vault.busy]
    if busy:
        text = f"vault {', '.join(busy)} is in use, possibly by a backup, and cannot be read now"
        yield StatusFinding(VAULTS_BUSY, AT_RISK, text, "try again when the job has finished: drkit schedule show")
    elif unreachable and len(unreachable) == len(facts.vaults):
        errors = "; ".join(f"{vault.name}: {vault.error}" for vault in unreachable)
        yield StatusFinding("vaults", WOULD_BE_LOST, f"no vault can be read: {errors}", "drkit check")
        return
    for vault in unreachable:
        yield StatusFinding(
            f"vault/{vault.name}", AT_RISK, f"the vault {vault.name} cannot be read: {vault.error}", "drkit check"
        )
    if not facts.points and not busy:
        yield StatusFinding("points", WOULD_BE_LOST, "there is no recovery point", "drkit backup")
    for vault in facts.vaults:
        holds_wal = vault.name == WAL and facts.continuous
        if facts.points and vault.reachable and not (vault.points or vault.has_pod_repositories or holds_wal):
            text = f"the vault {vault.name} has no backups"
            # If the job succeeds and stores nothing, there is nothing to lose.
            job_succeeds = any(
                job.name == f"backup/{vault.name}" and job.succeeded and not job.failing for job in facts.jobs
            )
            severity = NOTE if job_succeeds or vault.name in facts.unused_vaults else AT_RISK
            yield StatusFinding(
                f"vault/{vault.name}/empty", severity, text, "drkit backup; or remove the vault from drkit.yaml"
            )


def _check_wal_archiving(facts: StatusFacts) -> Iterator[StatusFinding]:
    if any(vault.name == WAL and vault.busy for vault in facts.vaults):
        return
    for status in facts.continuous:
        if status.problem:
            yield StatusFinding(f"wal/{status.source}", AT_RISK, f"{status.source}: {status.problem}", "drkit check")


def _check_unread_archives(facts: StatusFacts) -> Iterator[StatusFinding]:
    for vault in facts.vaults:
        if vault.coverage is not None and vault.coverage.overdue:
            text = (
                f"{vault.coverage.overdue} of {vault.coverage.archives} archives in vault {vault.name}"
                f" were not read for more than {format_age(vault.coverage.period)}"
            )
            yield StatusFinding(f"vault/{vault.name}/unread", AT_RISK, text, "drkit verify", overdue=True)


def _check_storage_boxes(facts: StatusFacts) -> Iterator[StatusFinding]:
    for box in {vault.storage_box.id: vault.storage_box for vault in facts.vaults if vault.storage_box}.values():
        if box.nearly_full:
            yield StatusFinding(
                f"storage-box/{box.id}", AT_RISK, f"Storage Box {box.name} is {box.fill_level}", FULL_HINT
            )
    for vault in facts.vaults:
        if vault.storage_box_error:
            text = f"the fill level of vault {vault.name} is unknown: {vault.storage_box_error}"
            yield StatusFinding(f"vault/{vault.name}/storage-box", NOTE, text, "drkit check")


def _find_unknown_sources(facts: StatusFacts, age_limits: Mapping[str, float]) -> frozenset[str]:
    """Return the sources that look overdue but may have newer backups in an unreachable vault."""
    unreachable = {vault.name for vault in facts.vaults if not vault.reachable}
    return frozenset(
        source.source
        for source in facts.status.sources
        if (source.age is None or source.age > age_limits[source.source])
        and (source.vault or source.group) in unreachable
    )


def _check_sources(
    facts: StatusFacts, age_limits: Mapping[str, float], unknown: Collection[str]
) -> Iterator[StatusFinding]:
    for source in facts.status.sources:
        key = f"source/{source.source}"
        if source.source in unknown:
            continue
        if source.removed:
            yield StatusFinding(
                key, NOTE, f"{source.source} no longer exists; retention still applies to its backups", "drkit points"
            )
        elif source.age is None:
            detail = f": {source.error}" if source.error else ""
            yield StatusFinding(key, WOULD_BE_LOST, f"{source.source} has no complete backup{detail}", "drkit backup")
        elif source.age > age_limits[source.source]:
            allowed = format_age(age_limits[source.source])
            detail = f"; the last run failed: {source.error}" if source.error else ""
            text = (
                f"the newest complete backup of {source.source} is "
                f"{format_age(source.age)} old (limit {allowed}){detail}"
            )
            yield StatusFinding(key, AT_RISK, text, "drkit backup; to find the cause: drkit check", overdue=True)
        elif source.result and source.result != "ok":
            text = f"the last backup of {source.source} is incomplete: {source.error or source.result}"
            yield StatusFinding(key, AT_RISK, text, "drkit check; then drkit backup")


def _check_points(facts: StatusFacts) -> Iterator[StatusFinding]:
    vault_errors = {vault.error for vault in facts.vaults if not vault.reachable}
    for problem in facts.status.problems:
        if problem not in vault_errors and not _is_redundant(problem, facts):
            # Leave point ids out of the key, so that a recurring problem keeps the same key.
            key = hashlib.sha256(archive_names.strip_point_ids(problem).encode()).hexdigest()[:_KEY_DIGEST_LENGTH]
            yield StatusFinding(f"problem/{key}", AT_RISK, problem, "drkit verify")
    for notice in shrinkage_findings(facts.shrinkage):
        yield StatusFinding(notice.subject, AT_RISK, notice.message, notice.hint)
    for volume in facts.status.volumes:
        name = f"{volume.namespace}/{volume.claim}"
        text = f"the volume {volume} is not backed up"
        yield StatusFinding(f"volume/{name}", AT_RISK, text, "add the claim under volumes in drkit.yaml")


def _check_verification_failures(facts: StatusFacts) -> Iterator[StatusFinding]:
    for key, text in facts.verification_failures.items():
        hint = "do not change the vault until you know the cause; then: drkit verify --deep"
        yield StatusFinding(f"verification-failed/{key}", AT_RISK, f"verification failed: {key}: {text}", hint)


def _is_redundant(problem: str, facts: StatusFacts) -> bool:
    """Skip unsealed archives, which the next run removes, and gaps that are already reported per source."""
    source_failed = any(source.result not in {"", "ok"} for source in facts.status.sources)
    return problem.endswith(UNSEALED) or (problem.endswith(INCOMPLETE) and source_failed)


def verification_age_limit(facts: StatusFacts) -> float:
    """Return the maximum age of the last deep verification in seconds, from local jobs or the configuration."""
    interval = min((job.every for job in facts.jobs if job.kind == "verify-deep" and job.every), default=None)
    if interval is None and facts.deep_verify_interval is not None:
        return max(DEEP_VERIFY_SECONDS, max_age(facts.deep_verify_interval, DEEP_VERIFY_SECONDS))
    return max_age(interval, DEEP_VERIFY_SECONDS)


def _check_deep_verification(
    facts: StatusFacts, deep: LastVerification | None, unknown: Collection[str]
) -> Iterator[StatusFinding]:
    if not facts.points:
        return
    limit = verification_age_limit(facts)
    if deep is None:
        yield StatusFinding(
            "deep-verification", AT_RISK, "no backup has been verified by a restore", "drkit verify --deep"
        )
    elif (elapsed := _seconds_since(facts.now, deep.at)) > limit:
        text = f"the last deep verification was {format_age(elapsed)} ago (limit {format_age(limit)})"
        yield StatusFinding("deep-verification", AT_RISK, text, "drkit verify --deep", overdue=True)
    else:
        for source in facts.status.sources:
            if source.age is None or source.removed or source.source in unknown:
                continue
            if source.verified_at is None:
                text = f"no backup of {source.source} has been verified by a restore"
                yield StatusFinding(f"deep-verification/{source.source}", AT_RISK, text, "drkit verify --deep")
            elif (elapsed := (facts.now - source.verified_at).total_seconds()) > limit:
                text = (
                    f"the last deep verification of {source.source} was "
                    f"{format_age(elapsed)} ago (limit {format_age(limit)})"
                )
                yield StatusFinding(
                    f"deep-verification/{source.source}", AT_RISK, text, "drkit verify --deep", overdue=True
                )


def _check_local_records(facts: StatusFacts) -> Iterator[StatusFinding]:
    for job in facts.jobs:
        yield from _check_job(facts.now, job)
    for drill in facts.drills:
        text, hint = f"the last drill {drill.scenario} ", f"drkit drill report; drkit drill run {drill.scenario}"
        if drill.outcome == LOST:
            yield StatusFinding(f"drill/{drill.scenario}", AT_RISK, f"{text}lost acknowledged writes", hint)
        elif drill.outcome in {EXCEEDED, INVALID}:
            outcome = "exceeded its window" if drill.outcome == EXCEEDED else "was invalid"
            yield StatusFinding(f"drill/{drill.scenario}", NOTE, text + outcome, hint)
    for restore in facts.restores:
        if restore.unrestored:
            text = f"the last restore to {restore.target} ({restore.started}) was partial"
            yield StatusFinding(f"restore/{restore.target}", NOTE, text, f"see the report of restore {restore.restore}")
        elif not (restore.finished or restore.unverified):
            text = f"the last restore to {restore.target} ({restore.started}) did not finish"
            yield StatusFinding(
                f"restore/{restore.target}", NOTE, text, f"drkit restore --to {restore.target} --resume"
            )
    if facts.escrow is not None:
        yield from _check_escrow(facts.escrow)


def _check_escrow(escrow: EscrowFacts) -> Iterator[StatusFinding]:
    hint = "drkit keys export"
    if escrow.exported_at is None:
        text = "there is no escrow bundle (a copy of the keys): if this machine is lost, the vaults cannot be decrypted"
        if not escrow.has_recipients:
            hint = "set escrow.recipients in drkit.yaml to the public half of an SSH key, then: drkit keys export"
    elif escrow.error:
        text, hint = f"the escrow bundle cannot be compared with the keys: {escrow.error}", "drkit check"
    elif escrow.outdated_keys:
        text = f"the escrow bundle is older than {', '.join(escrow.outdated_keys)}"
    elif escrow.missing:
        text = f"the escrow bundle is missing {', '.join(escrow.missing)}"
        hint = "drkit keys export shows the reason; fix that, and export again"
    elif escrow.local_file:
        text = "the escrow bundle is on the same disk as the keys"
        hint = f"copy it off this machine, then delete {escrow.local_file}"
    else:
        if escrow.has_old_config:
            yield StatusFinding("escrow", NOTE, "the escrow bundle has the current keys, but an older drkit.yaml", hint)
        return
    yield StatusFinding("escrow", AT_RISK, text, hint)


def _check_setup(facts: StatusFacts) -> Iterator[StatusFinding]:
    """Report what makes even a fresh, verified backup unsafe."""
    for name, location in facts.onsite_vaults.items():
        hint = f"set vaults.{name}.url to ssh://…; on a dedicated backup machine, set vaults.{name}.offsite: true"
        yield StatusFinding(f"onsite/{name}", AT_RISK, f'the vault "{name}" is on {location}', hint)
    if facts.scheduler is None or facts.scheduler.external:
        return
    if not facts.scheduler.running:
        hint = "install it: drkit schedule unit; if cron or another machine runs drkit, set schedule.external: true"
        yield StatusFinding("scheduler", AT_RISK, "no scheduler is running on this machine", hint)
    for name in facts.scheduler.unscheduled_vaults:
        hint = f'set vaults.{name}.schedule, such as "0 3 * * *"'
        yield StatusFinding(f"scheduler/{name}", AT_RISK, f"the vault {name} has no backup schedule", hint)


def _check_job(now: datetime, job: JobFacts) -> Iterator[StatusFinding]:
    if job.failing:
        detail = f": {job.summary}" if job.summary else ""
        yield StatusFinding(f"job/{job.name}", AT_RISK, f"the job {job.name} is failing{detail}", "drkit schedule show")
    elif job.due is not None and (late := _seconds_since(now, job.due)) > LATE_SECONDS:
        text = f"the job {job.name} should have run {format_age(late)} ago"
        hint = "check that the scheduler is running: drkit schedule show"
        yield StatusFinding(f"job/{job.name}/missed", AT_RISK, text, hint, overdue=True)


def _seconds_since(now: datetime, moment: str) -> float:
    """Treat an invalid timestamp as long ago."""
    try:
        return (now - parse_timestamp(moment)).total_seconds()
    except ValueError:
        return _LONG_AGO
