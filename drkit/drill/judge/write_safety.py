"""Checks that no acknowledged write was lost and that only one primary accepted writes."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter

from drkit.common.findings import Finding
from drkit.common.text_format import join_truncated
from drkit.drill.judge.entries import GroupedEntries, WriteAttempt
from drkit.drill.record import FAILED, OK, UNKNOWN, InstanceRows
from drkit.drill.resolved_scenario import NOTHING_LOST, ONE_PRIMARY, SQL_WRITE, Drill
from drkit.drill.verdict import WriteSummary, exceeded, format_count, format_seconds, invalid, lost, note

PRIMARY = "primary"
_MAX_LISTED_ROWS = 10
_BY_TIME = attrgetter("sent", "at", "row")


@dataclass(frozen=True)
class LedgerCheck:
    """A probe's write ledger with the findings about it."""

    ledger: WriteSummary
    findings: tuple[Finding, ...]


def check_ledgers(drill: Drill, grouped: GroupedEntries) -> list[LedgerCheck]:
    """Check the writes of every writing probe, in the drill's order.

    Two probes may each reach a different primary, for example if one passes through an isolated node. Writes are
    therefore combined per cluster, and a split brain is reported in the ledger of the cluster's first probe.
    """
    writers = {
        probe.name: (probe.options.get("cluster", probe.name), grouped.writes.get(probe.name, ()))
        for probe in drill.probes
        if probe.kind == SQL_WRITE
    }
    acknowledged: dict[str, list[WriteAttempt]] = {}
    for cluster, writes in writers.values():
        acknowledged.setdefault(cluster, []).extend(write for write in writes if write.outcome == OK)
    return [
        _check_ledger(
            drill,
            name,
            writes,
            _latest_rows(grouped.rows, name),
            detect_two_primaries(sorted(acknowledged.pop(cluster, ()), key=_BY_TIME)),
        )
        for name, (cluster, writes) in writers.items()
    ]


def check_has_write_probe(drill: Drill) -> Iterator[Finding]:
    """Yield a finding for each requirement on writes, if the drill has no probe that writes."""
    if not any(probe.kind == SQL_WRITE for probe in drill.probes):
        for invariant in (NOTHING_LOST, ONE_PRIMARY):
            if invariant in drill.invariants:
                yield invalid(f"cannot check '{invariant}': the drill has no sql-write probe")


def _latest_rows(rows: Sequence[InstanceRows], probe: str) -> list[InstanceRows]:
    """Return the last entry of each instance, sorted by instance name."""
    latest = {entry.instance: entry for entry in rows if entry.probe == probe}
    return [latest[name] for name in sorted(latest)]


def _check_ledger(
    drill: Drill, probe: str, writes: Sequence[WriteAttempt], rows: Sequence[InstanceRows], split_brain: str
) -> LedgerCheck:
    # A row counts as acknowledged if any attempt to write it was.
    acknowledged = {write.row for write in writes if write.outcome == OK}
    unknown = {write.row for write in writes if write.outcome == UNKNOWN} - acknowledged
    failed = {write.row for write in writes if write.outcome == FAILED} - acknowledged - unknown
    by_instance = {entry.instance: RowSet(entry.ranges) for entry in rows if not entry.message}
    anywhere = RowSet(pair for entry in rows if not entry.message for pair in entry.ranges)
    attempted = acknowledged | unknown | failed
    missing = {name: sorted(row for row in acknowledged if row not in present) for name, present in by_instance.items()}
    ledger = WriteSummary(
        probe=probe,
        acknowledged=len(acknowledged),
        failed=len(failed),
        unknown=len(unknown),
        # An unreachable primary may still have the rows.
        lost=tuple(sorted(set().union(*missing.values()))) if _primary_names(rows) else (),
        missing=tuple((name, len(absent)) for name, absent in missing.items()),
        duplicated=_duplicated_rows(rows),
        unexpected=len(anywhere) - sum(row in anywhere for row in attempted),
        unknown_committed=sum(row in anywhere for row in unknown),
        two_primaries="; ".join(filter(None, (split_brain, _competing_primaries(rows)))),
        servers_known=any(write.server for write in writes if write.outcome == OK),
        unchecked=_unchecked_instances(rows),
    )
    findings = (
        *(_report_lost_rows(ledger, missing, rows, anywhere) if ledger.lost else ()),
        *_check_verifiable(drill, ledger, rows),
        *_check_single_primary(drill, ledger),
        *_note_anomalies(ledger, sum(row in anywhere for row in failed)),
    )
    return LedgerCheck(ledger, findings)


def _primary_names(rows: Sequence[InstanceRows]) -> list[str]:
    return [entry.instance for entry in rows if entry.role == PRIMARY and not entry.message]


def _competing_primaries(rows: Sequence[InstanceRows]) -> str:
    names = _primary_names(rows)
    return f"at the end {' and '.join(names)} both claimed to be primary" if len(names) > 1 else ""


def _unchecked_instances(rows: Sequence[InstanceRows]) -> tuple[str, ...]:
    """Return the instances that could not be queried, or ``primary`` if only replicas were found."""
    unreachable = tuple(entry.instance for entry in rows if entry.message)
    return unreachable or (() if _primary_names(rows) else (PRIMARY,))


def _duplicated_rows(rows: Sequence[InstanceRows]) -> tuple[int, ...]:
    counts = (pair for entry in rows if not entry.message for pair in entry.duplicates.items())
    return tuple(sorted({row for row, count in counts if count > 1}))


def _report_lost_rows(
    ledger: WriteSummary, missing: dict[str, list[int]], rows: Sequence[InstanceRows], anywhere: RowSet
) -> Iterator[Finding]:
    """Report rows that are missing everywhere, then on the primary, then only on a replica."""
    of_total = f"of {ledger.acknowledged} acknowledged writes of {ledger.probe}"
    nowhere = {row for row in ledger.lost if row not in anywhere}
    if nowhere:
        yield lost(f"{len(nowhere)} {of_total} are missing on all reachable instances: rows {_format_rows(nowhere)}")
    reported = set(nowhere)
    for entry in sorted(rows, key=lambda entry: entry.role != PRIMARY):
        absent = set(missing.get(entry.instance, ())) - reported
        if not absent:
            continue
        role = PRIMARY if entry.role == PRIMARY else "replica"
        yield lost(f"{len(absent)} {of_total} are missing on the {role} {entry.instance}: rows {_format_rows(absent)}")
        if role == PRIMARY:
            reported |= absent


def _check_verifiable(drill: Drill, ledger: WriteSummary, rows: Sequence[InstanceRows]) -> Iterator[Finding]:
    """Yield a finding for each reason why the loss of writes cannot be ruled out."""
    reasons = [f"{entry.instance} could not be queried: {entry.message}" for entry in rows if entry.message]
    if not ledger.acknowledged:
        reasons.append("no write was acknowledged")
    elif not rows:
        reasons.append("no instance was queried")
    elif not _primary_names(rows):
        behind = max((absent for _, absent in ledger.missing), default=0)
        reasons.append(f"no primary was queried{f', and a replica is missing {behind} rows' if behind else ''}")
    finding = invalid if NOTHING_LOST in drill.invariants else note
    yield from (finding(f"cannot determine whether writes of {ledger.probe} are lost: {reason}") for reason in reasons)


def _check_single_primary(drill: Drill, ledger: WriteSummary) -> Iterator[Finding]:
    required = ONE_PRIMARY in drill.invariants
    finding = exceeded if required else note
    if ledger.two_primaries:
        yield finding(f"two primaries: {ledger.two_primaries}")
    if required and not ledger.servers_known:
        yield invalid(f"cannot rule out two primaries: no write of {ledger.probe} names the acknowledging server")


def _note_anomalies(ledger: WriteSummary, failed_but_committed: int) -> Iterator[Finding]:
    name = ledger.probe
    if failed_but_committed:
        yield note(f"{format_count(failed_but_committed, 'write')} of {name} committed despite an error")
    if ledger.duplicated:
        rows = f"{format_count(len(ledger.duplicated), 'row')} of {name}"
        yield note(f"{rows} stored more than once: {_format_rows(ledger.duplicated)}")
    if ledger.unexpected:
        yield note(f"{format_count(ledger.unexpected, 'row')} found that {name} never tried to write")


def _format_rows(rows: Collection[int]) -> str:
    return join_truncated([str(row) for row in sorted(rows)], _MAX_LISTED_ROWS)


def detect_two_primaries(acknowledged: Sequence[WriteAttempt]) -> str:
    """Return evidence that two primaries accepted writes at once, or an empty string.

    Every promotion increments PostgreSQL's timeline. So there were two primaries if

    - a server acknowledged a write that was sent after another server had acknowledged one on a newer timeline, or
    - two servers alternated on one timeline: first A, then B, then A again.

    Only writes that do not overlap in time count, because the exact commit time is unknown. A single change of server
    within a timeline proves nothing: a restarted primary has a new address.

    Args:
        acknowledged: sorted by send time. Writes that name no server are ignored.
    """
    by_sent = [write for write in acknowledged if write.server]
    by_acknowledgement = sorted(by_sent, key=lambda write: (write.at, write.sent, write.row))
    return _find_stale_timeline(by_sent, by_acknowledgement) or _find_alternation(by_sent, by_acknowledgement)


def _find_stale_timeline(sent: Sequence[WriteAttempt], by_acknowledgement: Sequence[WriteAttempt]) -> str:
    newest: WriteAttempt | None = None
    index = 0
    for write in sent:
        while index < len(by_acknowledgement) and by_acknowledgement[index].at <= write.sent:
            if newest is None or (by_acknowledgement[index].timeline or 0) > (newest.timeline or 0):
                newest = by_acknowledgement[index]
            index += 1
        if write.timeline is not None and newest is not None and write.timeline < (newest.timeline or 0):
            return (
                f"{write.server} acknowledged row {write.row} on timeline {write.timeline}"
                f" at {format_seconds(write.at)},"
                f" after {newest.server} had acknowledged row {newest.row} on timeline {newest.timeline}"
                f" at {format_seconds(newest.at)}"
            )
    return ""


def _find_alternation(sent: Sequence[WriteAttempt], by_acknowledgement: Sequence[WriteAttempt]) -> str:
    first: dict[tuple[int | None, str], WriteAttempt] = {}
    """The first acknowledgement of each server on each timeline."""
    latest: dict[int | None, dict[str, WriteAttempt]] = {}
    """By timeline and server, the most recently sent write among those acknowledged so far."""
    for write in by_acknowledgement:
        first.setdefault((write.timeline, write.server), write)
    index = 0
    for current in sent:
        while index < len(by_acknowledgement) and by_acknowledgement[index].at <= current.sent:
            finished = by_acknowledgement[index]
            by_server = latest.setdefault(finished.timeline, {})
            if finished.server not in by_server or by_server[finished.server].sent < finished.sent:
                by_server[finished.server] = finished
            index += 1
        initial = first[current.timeline, current.server]
        for other in latest.get(current.timeline, {}).values():
            if other.server != current.server and initial.at <= other.sent:
                return (
                    f"{initial.server} and {other.server} acknowledged in turn on timeline {current.timeline}: rows"
                    f" {initial.row}, {other.row} and {current.row} at {format_seconds(initial.at)},"
                    f" {format_seconds(other.at)} and {format_seconds(current.at)}"
                )
    return ""


class RowSet:
    """A set of row numbers, stored as closed ranges.

    The ranges may overlap and come in any order. A range that ends before it starts is empty.
    """

    def __init__(self, ranges: Iterable[tuple[int, int]]) -> None:
        self._firsts: list[int] = []
        self._lasts: list[int] = []
        for first, last in sorted(ranges):
            if last < first:
                continue
            if self._lasts and first <= self._lasts[-1] + 1:
                self._lasts[-1] = max(self._lasts[-1], last)
            else:
                self._firsts.append(first)
                self._lasts.append(last)

    def __contains__(self, row: int) -> bool:
        index = bisect_right(self._firsts, row) - 1
        return index >= 0 and row <= self._lasts[index]

    def __len__(self) -> int:
        return sum(last - first + 1 for first, last in zip(self._firsts, self._lasts, strict=True))
