"""Assessment of status facts: the findings and the overall verdict."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from drkit.clock import from_text, to_text
from drkit.cluster.volumes import shown
from drkit.drill.verdict import EXCEEDED, INVALID, LOST
from drkit.observe.standing import limits
from drkit.observe.text import age
from drkit.points import names, shrinkage
from drkit.points.descriptor import RESTORED
from drkit.points.select import group
from drkit.points.status import INCOMPLETE, UNSEALED
from drkit.providers.hcloud.storage_box import FULL_HINT

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping
    from datetime import datetime

    from drkit.observe.standing.known import JobSeen, Known, PointSeen

SAFE, AT_RISK, WOULD_BE_LOST = "safe", "at risk", "would be lost"
VERDICTS = (SAFE, AT_RISK, WOULD_BE_LOST)
NOTE = "note"
"""The weight of an informational finding, which does not affect the verdict."""
BUSY = "vaults-in-use"
"""Key of the transient finding about locked vaults. It rules out ``safe`` but sends no notification."""
_LONG_AGO = 1e9
_DIGITS = 12


@dataclass(frozen=True)
class Finding:
    """One reason for the verdict.

    Attributes:
        key: a stable identifier, such as ``source/database/shop``.
        weight: ``note``, ``at risk`` or ``would be lost``.
        hint: what to do next.
        overdue: whether the finding is about a missed run.
    """

    key: str
    weight: str
    text: str
    hint: str
    overdue: bool = False


class Verified(NamedTuple):
    """The newest point verified at a given level, and the time of the last such verification (UTC)."""

    point: str
    created: str
    at: str


@dataclass(frozen=True)
class Standing:
    """The verdict on whether a cluster could be restored, with its reasons.

    Attributes:
        verdict: ``safe``, or the weight of the worst finding.
        findings: worst first.
        limits: the maximum backup age of each source, in seconds.
        verified: the last verification at any level.
        deep: the last verification by a restore.
        unknown: sources whose state is unknown because their vault is unreachable.
    """

    known: Known
    verdict: str
    findings: tuple[Finding, ...]
    limits: Mapping[str, float]
    verified: Verified | None
    deep: Verified | None
    unknown: frozenset[str] = frozenset()

    @property
    def why(self) -> tuple[str, ...]:
        """The text of each finding that affects the verdict."""
        return tuple(finding.text for finding in self.findings if finding.weight != NOTE)

    def as_json(self) -> dict[str, Any]:
        facts = self.known
        document = facts.status.as_json()
        for source in document["sources"]:
            source["age_limit"] = round(self.limits[source["source"]])
        return {
            "verdict": self.verdict,
            "why": list(self.why),
            "at": to_text(facts.now),
            **document,
            "findings": [asdict(finding) for finding in self.findings],
            "vaults": [asdict(vault) for vault in facts.vaults],
            "verified": None if self.verified is None else self.verified._asdict(),
            "verified_by_a_restore": None if self.deep is None else self.deep._asdict(),
            "drills": [
                {"scenario": drill.scenario, "outcome": drill.outcome, "started": drill.started, "run": drill.run}
                for drill in facts.drills
            ],
            "restores": [asdict(restore) for restore in facts.restores],
            "jobs": [asdict(job) for job in facts.jobs],
            "escrow": None if facts.escrow is None else asdict(facts.escrow),
        }


def judge(known: Known) -> Standing:
    """Derive the findings and the verdict from the facts."""
    intervals = {vault.name: vault.every for vault in known.vaults}
    durations: defaultdict[str | None, float] = defaultdict(float)
    for source in known.status.sources:
        durations[source.point] += source.seconds or 0.0  # a point is sealed after all its sources, in sequence
    age_limits = {
        source.source: limits.allowed(intervals.get(group(source.kind)), limits.UNSCHEDULED_SECONDS, durations[source.point])
        for source in known.status.sources
    }
    verified = _newest([point for point in known.points if point.level])
    deep = _newest([point for point in known.points if point.level == RESTORED])
    unknown = _unknown(known, age_limits)
    findings = [*_vaults(known), *_sources(known, age_limits, unknown), *_points(known), *_wrong(known)]
    findings += [*_proof(known, deep, unknown), *_rest(known)]
    findings += _unread(known)
    findings += _storage_boxes(known)
    order = (WOULD_BE_LOST, AT_RISK, NOTE)
    findings.sort(key=lambda finding: order.index(finding.weight))
    verdict = findings[0].weight if findings and findings[0].weight != NOTE else SAFE
    return Standing(known, verdict, tuple(findings), age_limits, verified, deep, unknown)


def _newest(points: list[PointSeen]) -> Verified | None:
    if not points:
        return None
    newest = max(points, key=lambda point: point.created)
    return Verified(newest.id, newest.created, max(point.at for point in points))


def _vaults(known: Known) -> Iterator[Finding]:
    busy = [vault.name for vault in known.vaults if vault.busy]
    unreachable = [vault for vault in known.vaults if not vault.answers and not vault.busy]
    if busy:
        text = f"vault {', '.join(busy)} is in use, possibly by a backup, and cannot be read now"
        yield Finding(BUSY, AT_RISK, text, "try again when the job has finished: drkit schedule show")
    elif unreachable and len(unreachable) == len(known.vaults):
        errors = "; ".join(f"{vault.name}: {vault.error}" for vault in unreachable)
        yield Finding("vaults", WOULD_BE_LOST, f"no vault can be read: {errors}", "drkit check")
        return
    for vault in unreachable:
        yield Finding(
            f"vault/{vault.name}", AT_RISK, f"the vault {vault.name} cannot be read: {vault.error}", "drkit check"
        )
    if not known.points and not busy:
        yield Finding("points", WOULD_BE_LOST, "there is no recovery point", "drkit backup")
    for vault in known.vaults:
        if known.points and vault.answers and not (vault.points or vault.in_parts):
            text = f"the vault {vault.name} has no backups"
            # If the job succeeds and stores nothing, there is nothing to lose.
            job_succeeds = any(job.name == f"backup/{vault.name}" and job.succeeded and not job.failing for job in known.jobs)
            weight = NOTE if job_succeeds else AT_RISK
            yield Finding(f"vault/{vault.name}/empty", weight, text, "drkit backup; or remove the vault from drkit.yaml")


def _unread(known: Known) -> Iterator[Finding]:
    for vault in known.vaults:
        if vault.coverage is not None and vault.coverage.overdue:
            text = (
                f"{vault.coverage.overdue} of {vault.coverage.archives} archives in vault {vault.name}"
                f" were not read for more than {age(vault.coverage.period)}"
            )
            yield Finding(f"vault/{vault.name}/unread", AT_RISK, text, "drkit verify", overdue=True)


def _storage_boxes(known: Known) -> Iterator[Finding]:
    for box in {vault.storage_box.id: vault.storage_box for vault in known.vaults if vault.storage_box}.values():
        if box.nearly_full:
            yield Finding(f"storage-box/{box.id}", AT_RISK, f"Storage Box {box.name} is {box.fill_level}", FULL_HINT)
    for vault in known.vaults:
        if vault.storage_box_error:
            text = f"the fill level of vault {vault.name} is unknown: {vault.storage_box_error}"
            yield Finding(f"vault/{vault.name}/storage-box", NOTE, text, "drkit check")


def _unknown(known: Known, bounds: Mapping[str, float]) -> frozenset[str]:
    """Return the sources that look overdue but may have newer backups in an unreachable vault."""
    unreachable = {vault.name for vault in known.vaults if not vault.answers}
    return frozenset(
        source.source
        for source in known.status.sources
        if (source.age is None or source.age > bounds[source.source]) and (source.vault or group(source.kind)) in unreachable
    )


def _sources(known: Known, bounds: Mapping[str, float], unknown: Collection[str]) -> Iterator[Finding]:
    for source in known.status.sources:
        key = f"source/{source.source}"
        if source.source in unknown:
            continue
        if source.gone:
            yield Finding(
                key, NOTE, f"{source.source} no longer exists; retention still applies to its backups", "drkit points"
            )
        elif source.age is None:
            detail = f": {source.error}" if source.error else ""
            yield Finding(key, WOULD_BE_LOST, f"{source.source} has no complete backup{detail}", "drkit backup")
        elif source.age > bounds[source.source]:
            allowed = age(bounds[source.source])
            detail = f"; the last run failed: {source.error}" if source.error else ""
            text = f"the newest complete backup of {source.source} is {age(source.age)} old (limit {allowed}){detail}"
            yield Finding(key, AT_RISK, text, "drkit backup; to find the cause: drkit check", overdue=True)
        elif source.result and source.result != "ok":
            text = f"the last backup of {source.source} is incomplete: {source.error or source.result}"
            yield Finding(key, AT_RISK, text, "drkit check; then drkit backup")


def _points(known: Known) -> Iterator[Finding]:
    vault_errors = {vault.error for vault in known.vaults if not vault.answers}
    for problem in known.status.problems:
        if problem not in vault_errors and not _told_elsewhere(problem, known):
            # Leave point ids out of the key, so that a recurring problem keeps the same key.
            key = hashlib.sha256(names.without_points(problem).encode()).hexdigest()[:_DIGITS]
            yield Finding(f"problem/{key}", AT_RISK, problem, "drkit verify")
    for notice in shrinkage.notices(known.shrinkage):
        yield Finding(notice.key, AT_RISK, notice.message, notice.hint)
    for volume in known.status.volumes:
        name = f"{volume['namespace']}/{volume['claim']}"
        text = f"the volume {shown(volume)} is not backed up"
        yield Finding(f"volume/{name}", AT_RISK, text, "its data would be lost with its node: keep a copy elsewhere")


def _wrong(known: Known) -> Iterator[Finding]:
    for key, text in known.wrong.items():
        hint = "do not change the vault until you know the cause; then: drkit verify --deep"
        yield Finding(f"wrong/{key}", AT_RISK, f"verification failed: {key}: {text}", hint)


def _told_elsewhere(problem: str, known: Known) -> bool:
    """Skip unsealed archives, which the next run removes, and gaps that are already reported per source."""
    source_failed = any(source.result not in {"", "ok"} for source in known.status.sources)
    return problem.endswith(UNSEALED) or (problem.endswith(INCOMPLETE) and source_failed)


def proof_limit(known: Known) -> float:
    """Return the maximum age of the last deep verification in seconds, from local jobs or the configuration."""
    interval = min((job.every for job in known.jobs if job.kind == "verify-deep" and job.every), default=None)
    if interval is None and known.proof_every is not None:
        return max(limits.PROOF_SECONDS, limits.allowed(known.proof_every, limits.PROOF_SECONDS))
    return limits.allowed(interval, limits.PROOF_SECONDS)


def _proof(known: Known, deep: Verified | None, unknown: Collection[str]) -> Iterator[Finding]:
    if not known.points:
        return
    limit = proof_limit(known)
    if deep is None:
        yield Finding("proof", AT_RISK, "no backup has been verified by a restore", "drkit verify --deep")
    elif (elapsed := _since(known.now, deep.at)) > limit:
        text = f"the last deep verification was {age(elapsed)} ago (limit {age(limit)})"
        yield Finding("proof", AT_RISK, text, "drkit verify --deep", overdue=True)
    else:
        for source in known.status.sources:
            if source.age is None or source.gone or source.source in unknown:
                continue
            if source.proven is None:
                text = f"no backup of {source.source} has been verified by a restore"
                yield Finding(f"proof/{source.source}", AT_RISK, text, "drkit verify --deep")
            elif (elapsed := _since(known.now, source.proven)) > limit:
                text = f"the last deep verification of {source.source} was {age(elapsed)} ago (limit {age(limit)})"
                yield Finding(f"proof/{source.source}", AT_RISK, text, "drkit verify --deep", overdue=True)


def _rest(known: Known) -> Iterator[Finding]:
    for job in known.jobs:
        yield from _job(known.now, job)
    for drill in known.drills:
        text, hint = f"the last drill {drill.scenario} ", f"drkit drill report; drkit drill run {drill.scenario}"
        if drill.outcome == LOST:
            yield Finding(f"drill/{drill.scenario}", AT_RISK, f"{text}lost acknowledged writes", hint)
        elif drill.outcome in {EXCEEDED, INVALID}:
            outcome = "exceeded its window" if drill.outcome == EXCEEDED else "was invalid"
            yield Finding(f"drill/{drill.scenario}", NOTE, text + outcome, hint)
    for restore in known.restores:
        if not restore.finished:
            text = f"the last restore to {restore.target} ({restore.started}) did not finish"
            yield Finding(f"restore/{restore.target}", NOTE, text, f"drkit restore --to {restore.target} --resume")
    if known.escrow is not None:
        if known.escrow.made is None:
            text = "there is no escrow bundle: if this machine is lost, the vaults cannot be decrypted"
            yield Finding("escrow", AT_RISK, text, "drkit keys export")
        elif known.escrow.newer:
            text = f"the escrow bundle is older than {', '.join(known.escrow.newer)}"
            yield Finding("escrow", AT_RISK, text, "drkit keys export")


def _job(now: datetime, job: JobSeen) -> Iterator[Finding]:
    if job.failing:
        detail = f": {job.summary}" if job.summary else ""
        yield Finding(f"job/{job.name}", AT_RISK, f"the job {job.name} is failing{detail}", "drkit schedule show")
    elif job.due is not None and (late := _since(now, job.due)) > limits.LATE_SECONDS:
        text = f"the job {job.name} should have run {age(late)} ago"
        hint = "check that the scheduler is running: drkit schedule show"
        yield Finding(f"job/{job.name}/missed", AT_RISK, text, hint, overdue=True)


def _since(now: datetime, moment: str) -> float:
    """Treat an invalid timestamp as long ago."""
    try:
        return (now - from_text(moment)).total_seconds()
    except ValueError:
        return _LONG_AGO
