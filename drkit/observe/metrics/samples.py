"""Samples from what is known. Pure."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from drkit import __version__
from drkit.clock import from_text
from drkit.drill.verdict import EXIT_CODES
from drkit.observe.metrics.families import FAMILIES
from drkit.observe.standing.judge import AT_RISK, VERDICTS, WOULD_BE_LOST, proof_limit
from drkit.observe.text import printable
from drkit.points import names
from drkit.points.descriptor import FAILED, OK, PARTIAL, RESTORED

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from drkit.drill.verdict import Verdict
    from drkit.observe.standing.judge import Standing
    from drkit.observe.standing.known import JobSeen, RestoreSeen
    from drkit.points.status import SourceStatus

MOST = {"sources": 1000, "restores": 50, "drills": 100, "jobs": 100}
"""Label values come from the cluster, so their number is limited to protect Prometheus."""
_MOST_PROBES = 50
_LONGEST_LABEL = 200
_ANY = "any"


class Sample(NamedTuple):
    """A metric value. Labels are in the order of the family's labels, without ``cluster``."""

    name: str
    value: float
    labels: tuple[str, ...] = ()


def samples(standing: Standing) -> Iterator[Sample]:
    """Yield all samples for a status assessment."""
    facts = standing.known
    yield Sample("drkit_build_info", 1, (__version__,))
    yield Sample("drkit_collected_timestamp_seconds", facts.now.timestamp())
    yield from _one_of("drkit_standing", VERDICTS, standing.verdict)
    for weight in (AT_RISK, WOULD_BE_LOST):
        yield Sample("drkit_findings", sum(finding.weight == weight for finding in standing.findings), (weight,))
    yield from _points(standing)
    for vault in facts.vaults:
        yield Sample("drkit_vault_up", vault.answers or vault.busy, (vault.name,))
        if vault.answers:
            yield Sample("drkit_vault_points", vault.points, (vault.name,))
            shrunk = {loss.source for _, loss in facts.shrinkage if loss.vault == vault.name}
            yield Sample("drkit_vault_shrunk_sources", len(shrunk), (vault.name,))
            yield Sample("drkit_vault_unsealed_archives", vault.unsealed, (vault.name,))
    sources = [source for source in facts.status.sources if not source.gone and source.source not in standing.unknown]
    for source in islice(sources, MOST["sources"]):
        yield from _source(source, standing.limits[source.source])
    for restore in islice(facts.restores, MOST["restores"]):
        yield from _restore(restore)
    for drill in islice(facts.drills, MOST["drills"]):
        yield from _drill(drill)
    for job in islice(facts.jobs, MOST["jobs"]):
        yield from _job(job)
    if facts.escrow is not None:
        yield Sample("drkit_escrow_timestamp_seconds", _time(facts.escrow.made) or 0)
        yield Sample("drkit_escrow_outdated", bool(facts.escrow.newer))
    collections: dict[str, Collection[object]] = {
        "sources": sources,
        "restores": facts.restores,
        "drills": facts.drills,
        "jobs": facts.jobs,
    }
    for kind, items in collections.items():
        yield Sample("drkit_left_out", max(len(items) - MOST[kind], 0), (kind,))


def _points(standing: Standing) -> Iterator[Sample]:
    facts = standing.known
    yield Sample("drkit_uncovered_volumes", len(facts.status.volumes))
    if not any(vault.answers for vault in facts.vaults):
        return  # the counts are unknown, and 0 would mean that there are no points
    yield Sample("drkit_points", len(facts.points))
    yield Sample("drkit_points_incomplete", sum(not point.complete for point in facts.points))
    if facts.points:
        yield from _when("drkit_point_newest_timestamp_seconds", facts.points[0].created)
        yield Sample("drkit_point_newest_complete", facts.points[0].complete)
    for level, verified in ((_ANY, standing.verified), (RESTORED, standing.deep)):
        if verified is not None:
            yield from _when("drkit_point_verified_timestamp_seconds", verified.created, (level,))
        yield Sample("drkit_verification_timestamp_seconds", _time(verified.at if verified else None) or 0, (level,))
    yield Sample("drkit_proof_age_limit_seconds", proof_limit(facts))


def _source(source: SourceStatus, limit: float) -> Iterator[Sample]:
    labels = (_label(source.source), _label(source.kind), _label(source.vault))
    yield Sample("drkit_source_age_limit_seconds", limit, labels)
    yield Sample("drkit_source_copies", source.copies, labels)
    # Use the time in the point's id. The age is rounded, so now minus age would differ between runs.
    created = names.time_of(source.point or "")
    yield Sample("drkit_source_last_success_timestamp_seconds", created.timestamp() if created else 0, labels)
    yield Sample("drkit_source_proven_timestamp_seconds", _time(source.proven) or 0, labels)
    if source.point is not None:
        yield Sample("drkit_source_size_bytes", source.size, labels)
        yield Sample("drkit_source_added_bytes", source.added, labels)
    if source.seconds is not None:
        yield Sample("drkit_source_duration_seconds", source.seconds, labels)
    if source.result:
        yield from _one_of("drkit_source_result", (OK, PARTIAL, FAILED), source.result, labels)


def _restore(restore: RestoreSeen) -> Iterator[Sample]:
    labels = (_label(restore.target),)
    yield from _when("drkit_restore_timestamp_seconds", restore.started, labels)
    yield Sample("drkit_restore_success", restore.finished, labels)
    if restore.finished:
        yield Sample("drkit_restore_rto_seconds", restore.seconds, labels)
        if restore.oldest is not None:
            yield Sample("drkit_restore_rpo_seconds", restore.oldest, labels)


def _drill(drill: Verdict) -> Iterator[Sample]:
    scenario = _label(drill.scenario)
    yield from _when("drkit_drill_timestamp_seconds", drill.started, (scenario,))
    yield from _one_of("drkit_drill_outcome", tuple(EXIT_CODES), drill.outcome, (scenario,))
    lost = sum(len(ledger.lost) for ledger in drill.ledgers)
    yield Sample("drkit_drill_lost_writes", lost, (scenario,))
    longest: dict[str, float] = {}
    windows: dict[str, float] = {}
    for series in (entry for entry in drill.series if entry.window is not None):
        # A probe's series for new and persistent connections share one window. Report the longer outage.
        longest[series.probe] = max(longest.get(series.probe, 0.0), series.longest)
        windows[series.probe] = series.window or 0.0
    for probe in islice(longest, _MOST_PROBES):
        yield Sample("drkit_drill_window_seconds", windows[probe], (scenario, _label(probe)))
        yield Sample("drkit_drill_outage_seconds", longest[probe], (scenario, _label(probe)))


def _job(job: JobSeen) -> Iterator[Sample]:
    labels = (_label(job.name), _label(job.kind))
    yield Sample("drkit_job_failing", job.failing, labels)
    yield Sample("drkit_job_last_success_timestamp_seconds", _time(job.succeeded) or 0, labels)
    if job.exit_code is not None:
        yield Sample("drkit_job_last_exit_code", job.exit_code, labels)
    for event, moment in (("last_start", job.began), ("last_end", job.ended), ("next_due", job.due)):
        if moment is not None:
            yield from _when(f"drkit_job_{event}_timestamp_seconds", moment, labels)


def _one_of(name: str, words: Iterable[str], holds: str, labels: tuple[str, ...] = ()) -> Iterator[Sample]:
    for value in words:
        yield Sample(name, value == holds, (*labels, value))


def _when(name: str, moment: str, labels: tuple[str, ...] = ()) -> Iterator[Sample]:
    """Skip invalid timestamps, which can come from damaged records on disk."""
    timestamp = _time(moment)
    if timestamp is not None:
        yield Sample(name, timestamp, labels)


def _time(moment: str | None) -> float | None:
    try:
        return from_text(moment).timestamp() if moment else None
    except (ValueError, OverflowError):
        return None


def _label(text: str) -> str:
    return printable(text)[:_LONGEST_LABEL]


def distinct(found: Iterable[Sample]) -> list[Sample]:
    """Keep the first sample of each series. Truncated labels can collide, and a duplicate invalidates the scrape."""
    unique: dict[tuple[str, tuple[str, ...]], Sample] = {}
    for sample in found:
        if len(sample.labels) != len(FAMILIES[sample.name].labels):
            raise ValueError(f"the labels of {sample.name} do not match its family")
        unique.setdefault((sample.name, sample.labels), sample)
    return list(unique.values())
