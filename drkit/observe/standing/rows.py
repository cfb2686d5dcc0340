"""The status report, as text for a terminal and as a self-contained HTML page."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from drkit.clock import from_text
from drkit.observe.progress import size
from drkit.observe.standing.judge import NOTE
from drkit.observe.text import age, duration

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.drill.verdict import Verdict
    from drkit.observe.standing.judge import Standing, Verified
    from drkit.points.status import SourceStatus

NEVER = "never"
MOST_ROWS = 200


class Part(NamedTuple):
    """A table of the report. Each column has a name and a flag that marks it as numeric."""

    heading: str
    columns: tuple[tuple[str, int], ...]
    rows: Sequence[Sequence[str]]


def parts(standing: Standing) -> Iterator[Part]:
    """Yield all non-empty tables, each limited to ``MAX_ROWS`` rows."""
    for build in (_sources, _vaults, _coverage, _storage_boxes, _drills, _restores, _jobs):
        section = build(standing)
        if section.rows:
            omitted = len(section.rows) - MOST_ROWS
            rest = [(f"and {omitted} more: drkit status --json", *[""] * (len(section.columns) - 1))] if omitted > 0 else []
            yield section._replace(rows=[*section.rows[:MOST_ROWS], *rest])


def headline(standing: Standing) -> str:
    """Return the verdict and its main reason as one line."""
    worst = [finding for finding in standing.findings if finding.weight == standing.verdict]
    if not worst:
        return f"{standing.known.status.cluster}: {standing.verdict.upper()}"
    more = sum(finding.weight != NOTE for finding in standing.findings) - 1
    rest = f" (and {more} more)" if more else ""
    return f"{standing.known.status.cluster}: {standing.verdict.upper()}: {worst[0].text}{rest}"


def proofs(standing: Standing) -> list[tuple[str, str]]:
    """Return a label and a value for the last verifications, the last restore and the escrow bundle."""
    facts = standing.known
    last_restore = next((restore for restore in facts.restores if restore.finished), None)
    entries = [
        ("last verification", _verified(standing, standing.verified)),
        ("last deep verification", _verified(standing, standing.deep)),
        (
            "RTO of the last restore",
            NEVER if last_restore is None else f"{duration(last_restore.seconds)} ({last_restore.target}, {ago(standing, last_restore.started)})",
        ),
    ]
    if facts.escrow is not None:
        exported = "none" if facts.escrow.made is None else ago(standing, facts.escrow.made)
        entries.append(("escrow bundle", exported + (", older than the keys" if facts.escrow.newer else "")))
    return entries


def _verified(standing: Standing, verified: Verified | None) -> str:
    return NEVER if verified is None else f"{ago(standing, verified.at)}, of {verified.point}"


def ago(standing: Standing, moment: str | None) -> str:
    """Format a timestamp relative to now. An invalid timestamp is returned unchanged."""
    if moment is None:
        return NEVER
    try:
        return f"{age((standing.known.now - from_text(moment)).total_seconds())} ago"
    except ValueError:
        return moment


def _sources(standing: Standing) -> Part:
    headings = (
        ("source", 0),
        ("newest complete backup", 0),
        ("age", 1),
        ("limit", 1),
        ("size", 1),
        ("verified by a restore", 0),
    )
    rows = [
        (
            source.source,
            _point(standing, source),
            "" if source.age is None else f"{'TOO OLD: ' if _late(standing, source) else ''}{age(source.age)}",
            "removed" if source.gone else age(standing.limits[source.source]),
            size(source.size) if source.point else "",
            ago(standing, source.proven),
        )
        for source in standing.known.status.sources
    ]
    return Part("Sources", headings, rows)


def _point(standing: Standing, source: SourceStatus) -> str:
    if source.source in standing.unknown:
        message = "not known: the vault is unavailable"
        return f"{source.point}; newer ones are {message}" if source.point else message
    return source.point or "NEVER BACKED UP"


def _late(standing: Standing, source: SourceStatus) -> bool:
    comparable = not source.gone and source.source not in standing.unknown
    return comparable and source.age is not None and source.age > standing.limits[source.source]


def _vaults(standing: Standing) -> Part:
    headings = (("vault", 0), ("reachable", 0), ("recovery points", 1), ("schedule", 0))
    rows = [
        (
            vault.name,
            (vault.error or "yes") if vault.answers else f"{'in use' if vault.busy else 'NO'}: {vault.error}",
            str(vault.points),
            vault.schedule or "none",
        )
        for vault in standing.known.vaults
    ]
    return Part("Vaults", headings, rows)


def _coverage(standing: Standing) -> Part:
    headings = (("vault", 0), ("read and intact", 0), ("size", 1), ("within", 1), ("last read", 0), ("oldest read", 0))
    rows = [
        (
            vault.name,
            f"{coverage.read} of {coverage.archives} archives",
            f"{size(coverage.read_size)} of {size(coverage.size)}",
            age(coverage.period),
            ago(standing, coverage.last_read),
            ago(standing, coverage.oldest_read),
        )
        for vault in standing.known.vaults
        if (coverage := vault.coverage) and coverage.archives
    ]
    return Part("Archives read", headings, rows)


def _storage_boxes(standing: Standing) -> Part:
    headings = (("vault", 0), ("Storage Box", 0), ("fill level", 0), ("snapshot plan", 0))
    rows = [
        (vault.name, box.name, box.fill_level, "yes" if box.has_snapshot_plan else "NONE")
        for vault in standing.known.vaults
        if (box := vault.storage_box)
    ]
    return Part("Storage Boxes", headings, rows)


def _drills(standing: Standing) -> Part:
    headings = (("drill", 0), ("last verdict", 0), ("when", 0), ("longest outage", 1), ("window", 1))
    rows = [
        (drill.scenario, drill.outcome, ago(standing, drill.started), *_longest(drill)) for drill in standing.known.drills
    ]
    return Part("Drills", headings, rows)


def _longest(drill: Verdict) -> tuple[str, str]:
    """Return the longest outage among the series that have a window, and that window."""
    with_window = [series for series in drill.series if series.window is not None]
    if not with_window:
        return "", ""
    longest = max(with_window, key=lambda series: series.longest)
    return duration(longest.longest), duration(longest.window or 0.0)


def _restores(standing: Standing) -> Part:
    headings = (("restored to", 0), ("when", 0), ("result", 0), ("measured RTO", 1), ("measured RPO", 1), ("mode", 0))
    rows = [
        (
            restore.target,
            ago(standing, restore.started),
            "verified" if restore.finished else "NOT FINISHED",
            duration(restore.seconds),
            "" if restore.oldest is None else age(restore.oldest),
            restore.mode,
        )
        for restore in standing.known.restores
    ]
    return Part("Restores", headings, rows)


def _jobs(standing: Standing) -> Part:
    headings = (("job", 0), ("status", 0), ("last success", 0), ("next run", 0))
    rows = [
        (job.name, "FAILING" if job.failing else "ok", ago(standing, job.succeeded), job.due or "")
        for job in standing.known.jobs
    ]
    return Part("Jobs", headings, rows)
