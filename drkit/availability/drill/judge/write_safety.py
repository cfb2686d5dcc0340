"""Checks that no acknowledged write was lost and that only one primary accepted writes.

A write probe inserts one numbered row with each request, and records whether PostgreSQL acknowledged it. After the
cluster has recovered, the drill reads the rows from every instance. A probe's *ledger* compares the two:

- An acknowledged row must be on every instance that could be queried. Otherwise it is lost.
- A write with an unknown outcome may or may not have been committed. Both are correct.
- A row whose write failed, or was never attempted, should not exist. If it does, the verdict gets a note.

Lost rows always fail the drill. Two primaries, or a ledger that cannot be checked, fail it only if the scenario lists
the matching invariant. Otherwise they give a note.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter

from drkit.availability.drill.judge.entries import GroupedEntries, WriteAttempt
from drkit.availability.drill.record import FAILED, OK, UNKNOWN, InstanceRows
from drkit.availability.drill.resolved_scenario import NOTHING_LOST, ONE_PRIMARY, SQL_WRITE, Drill
from drkit.availability.drill.verdict import WriteSummary, exceeded, format_count, format_seconds, invalid, lost, note
from drkit.common.findings import Finding
from drkit.common.text_format import join_truncated

PRIMARY = "primary"
_MAX_LISTED_ROWS = 10
_BY_SEND_TIME = attrgetter("sent", "at", "row")
_BY_ACKNOWLEDGEMENT_TIME = attrgetter("at", "sent", "row")


@dataclass(frozen=True)
class LedgerCheck:
    """A probe's write ledger with the findings about it."""

    ledger: WriteSummary
    findings: tuple[Finding, ...]


def check_ledgers(drill: Drill, grouped: GroupedEntries) -> list[LedgerCheck]:
    """Check the writes of every writing probe, in the drill's order.

    Two probes may each reach a different primary, for example if one passes through an isolated node. The search for
    two primaries (a split brain) therefore combines all writes to a PostgreSQL cluster.
    """
    write_probes = [probe for probe in drill.probes if probe.kind == SQL_WRITE]
    cluster_by_probe = {probe.name: str(probe.cluster) or probe.name for probe in write_probes}

    acknowledged_by_cluster: dict[str, list[WriteAttempt]] = {}
    for name, cluster in cluster_by_probe.items():
        acknowledged = [write for write in grouped.writes.get(name, ()) if write.outcome == OK]
        acknowledged_by_cluster.setdefault(cluster, []).extend(acknowledged)

    checks = []
    for name, cluster in cluster_by_probe.items():
        # A split brain is reported once: pop gives all writes to the cluster's first probe, and none to the others.
        cluster_writes = acknowledged_by_cluster.pop(cluster, [])
        split_brain = detect_two_primaries(sorted(cluster_writes, key=_BY_SEND_TIME))

        writes = grouped.writes.get(name, ())
        readings = _latest_readings(grouped.rows, name)
        checks.append(_check_ledger(drill, name, writes, readings, split_brain))

    return checks


def check_has_write_probe(drill: Drill) -> Iterator[Finding]:
    """Yield a finding for each requirement on writes, if the drill has no probe that writes."""
    if any(probe.kind == SQL_WRITE for probe in drill.probes):
        return

    for invariant in (NOTHING_LOST, ONE_PRIMARY):
        if invariant in drill.invariants:
            yield invalid(f"cannot check '{invariant}': the drill has no sql-write probe")


def _latest_readings(readings: Sequence[InstanceRows], probe: str) -> list[InstanceRows]:
    """Return the last attempt to read a probe's rows from each instance, sorted by instance name."""
    latest = {reading.instance: reading for reading in readings if reading.probe == probe}
    return [latest[name] for name in sorted(latest)]


def _check_ledger(
    drill: Drill, probe: str, writes: Sequence[WriteAttempt], readings: Sequence[InstanceRows], split_brain: str
) -> LedgerCheck:
    """Compare one probe's writes with the readings. ``split_brain`` is evidence of two primaries, or empty."""
    # A row counts as acknowledged if any attempt to write it was.
    acknowledged = {write.row for write in writes if write.outcome == OK}
    unknown = {write.row for write in writes if write.outcome == UNKNOWN} - acknowledged
    failed = {write.row for write in writes if write.outcome == FAILED} - acknowledged - unknown
    attempted = acknowledged | unknown | failed

    successful_readings = _successful(readings)
    stored_anywhere = RowSet(chain.from_iterable(reading.ranges for reading in successful_readings))
    missing_by_instance = {reading.instance: _missing_rows(acknowledged, reading) for reading in successful_readings}

    # Nothing counts as lost until a primary was queried, because an unreachable primary may still have the rows.
    lost_rows: set[int] = set()
    if _primary_names(readings):
        lost_rows.update(*missing_by_instance.values())

    ledger = WriteSummary(
        probe=probe,
        acknowledged=len(acknowledged),
        failed=len(failed),
        unknown=len(unknown),
        lost=tuple(sorted(lost_rows)),
        missing=tuple((instance, len(rows)) for instance, rows in missing_by_instance.items()),
        duplicated=_duplicated_rows(successful_readings),
        unexpected=len(stored_anywhere) - stored_anywhere.count_of(attempted),
        unknown_committed=stored_anywhere.count_of(unknown),
        two_primaries=_evidence_of_two_primaries(split_brain, readings),
        servers_known=any(write.server for write in writes if write.outcome == OK),
        unchecked=_unchecked_instances(readings),
    )

    findings = (
        *_report_lost_rows(ledger, missing_by_instance, successful_readings, stored_anywhere),
        *_check_verifiable(drill, ledger, readings),
        *_check_single_primary(drill, ledger),
        *_note_anomalies(ledger, failed_but_committed=stored_anywhere.count_of(failed)),
    )
    return LedgerCheck(ledger, findings)


def _successful(readings: Sequence[InstanceRows]) -> list[InstanceRows]:
    """Return the readings of the instances that could be queried. The others have an error as their message."""
    return [reading for reading in readings if not reading.message]


def _missing_rows(acknowledged: Iterable[int], reading: InstanceRows) -> set[int]:
    stored = RowSet(reading.ranges)
    return {row for row in acknowledged if row not in stored}


def _primary_names(readings: Sequence[InstanceRows]) -> list[str]:
    return [reading.instance for reading in _successful(readings) if reading.role == PRIMARY]


def _evidence_of_two_primaries(split_brain: str, readings: Sequence[InstanceRows]) -> str:
    """Combine the evidence from the writes with that from the instances' roles. Empty if there is none."""
    evidence = []
    if split_brain:
        evidence.append(split_brain)

    primaries = _primary_names(readings)
    if len(primaries) > 1:
        evidence.append(f"at the end {' and '.join(primaries)} both claimed to be primary")

    return "; ".join(evidence)


def _unchecked_instances(readings: Sequence[InstanceRows]) -> tuple[str, ...]:
    """Return the instances that could not be queried, or ``primary`` if only replicas were found."""
    unreachable = tuple(reading.instance for reading in readings if reading.message)
    if not unreachable and not _primary_names(readings):
        return (PRIMARY,)
    return unreachable


def _duplicated_rows(readings: Sequence[InstanceRows]) -> tuple[int, ...]:
    duplicated: set[int] = set()
    for reading in readings:
        duplicated.update(row for row, count in reading.duplicates.items() if count > 1)

    return tuple(sorted(duplicated))


def _report_lost_rows(
    ledger: WriteSummary,
    missing_by_instance: dict[str, set[int]],
    successful_readings: Sequence[InstanceRows],
    stored_anywhere: RowSet,
) -> Iterator[Finding]:
    """Report rows that are missing everywhere, then on the primary, then only on a replica."""
    if not ledger.lost:
        return

    def missing_on(place: str, rows: set[int]) -> Finding:
        return lost(
            f"{len(rows)} of {ledger.acknowledged} acknowledged writes of {ledger.probe}"
            f" are missing on {place}: rows {_format_rows(rows)}"
        )

    missing_everywhere = {row for row in ledger.lost if row not in stored_anywhere}
    if missing_everywhere:
        yield missing_on("all reachable instances", missing_everywhere)

    reported = set(missing_everywhere)
    primary_first = sorted(successful_readings, key=lambda reading: reading.role != PRIMARY)
    for reading in primary_first:
        missing = missing_by_instance[reading.instance] - reported
        if not missing:
            continue

        if reading.role == PRIMARY:
            yield missing_on(f"the primary {reading.instance}", missing)
            reported |= missing
        else:
            yield missing_on(f"the replica {reading.instance}", missing)


def _check_verifiable(drill: Drill, ledger: WriteSummary, readings: Sequence[InstanceRows]) -> Iterator[Finding]:
    """Yield a finding for each reason why the loss of writes cannot be ruled out."""
    reasons = [f"{reading.instance} could not be queried: {reading.message}" for reading in readings if reading.message]

    if not ledger.acknowledged:
        reasons.append("no write was acknowledged")
    elif not readings:
        reasons.append("no instance was queried")
    elif not _primary_names(readings):
        most_missing = max((count for _, count in ledger.missing), default=0)
        if most_missing:
            reasons.append(f"no primary was queried, and a replica is missing {most_missing} rows")
        else:
            reasons.append("no primary was queried")

    is_required = NOTHING_LOST in drill.invariants
    for reason in reasons:
        message = f"cannot determine whether writes of {ledger.probe} are lost: {reason}"
        yield invalid(message) if is_required else note(message)


def _check_single_primary(drill: Drill, ledger: WriteSummary) -> Iterator[Finding]:
    is_required = ONE_PRIMARY in drill.invariants

    if ledger.two_primaries:
        message = f"two primaries: {ledger.two_primaries}"
        yield exceeded(message) if is_required else note(message)

    if is_required and not ledger.servers_known:
        yield invalid(
            f"cannot rule out two primaries: no write of {ledger.probe} names the acknowledging PostgreSQL server"
        )


def _note_anomalies(ledger: WriteSummary, failed_but_committed: int) -> Iterator[Finding]:
    if failed_but_committed:
        writes = format_count(failed_but_committed, "write")
        yield note(f"{writes} of {ledger.probe} committed despite an error")

    if ledger.duplicated:
        rows = format_count(len(ledger.duplicated), "row")
        yield note(f"{rows} of {ledger.probe} stored more than once: {_format_rows(ledger.duplicated)}")

    if ledger.unexpected:
        rows = format_count(ledger.unexpected, "row")
        yield note(f"{rows} found that {ledger.probe} never tried to write")


def _format_rows(rows: Collection[int]) -> str:
    return join_truncated([str(row) for row in sorted(rows)], _MAX_LISTED_ROWS)


def detect_two_primaries(acknowledged: Sequence[WriteAttempt]) -> str:
    """Return evidence that two PostgreSQL servers accepted writes at once, or an empty string.

    Every promotion increments PostgreSQL's timeline. So there were two primaries if

    - a server acknowledged a write that was sent after another server had acknowledged one on a newer timeline, or
    - two servers alternated on one timeline: first A, then B, then A again.

    Only writes that do not overlap in time count, because the exact commit time is unknown. A single change of server
    within a timeline proves nothing: a restarted primary has a new address.

    Args:
        acknowledged: sorted by send time. Writes that name no server are ignored.
    """
    by_sent = [write for write in acknowledged if write.server]
    by_acknowledgement = sorted(by_sent, key=_BY_ACKNOWLEDGEMENT_TIME)
    return _find_stale_timeline(by_sent, by_acknowledgement) or _find_alternation(by_sent, by_acknowledgement)


def _find_stale_timeline(by_sent: Sequence[WriteAttempt], by_acknowledgement: Sequence[WriteAttempt]) -> str:
    """Replay the writes, and describe the first one that went to an older timeline than a finished write."""
    unfinished = deque(by_acknowledgement)
    newest: WriteAttempt | None = None  # the first finished write on the highest timeline so far
    newest_timeline = 0

    for write in by_sent:
        while unfinished and unfinished[0].at <= write.sent:
            finished = unfinished.popleft()
            timeline = finished.timeline or 0
            if newest is None or timeline > newest_timeline:
                newest = finished
                newest_timeline = timeline

        is_stale = write.timeline is not None and write.timeline < newest_timeline
        if newest is not None and is_stale:
            return (
                f"{write.server} acknowledged row {write.row} on timeline {write.timeline}"
                f" at {format_seconds(write.at)},"
                f" after {newest.server} had acknowledged row {newest.row} on timeline {newest.timeline}"
                f" at {format_seconds(newest.at)}"
            )

    return ""


def _find_alternation(by_sent: Sequence[WriteAttempt], by_acknowledgement: Sequence[WriteAttempt]) -> str:
    """Replay the writes, and describe three successive ones on one timeline that went to the servers A, B and A.

    Each write is tried as the third. If any two writes fit before it, then so do the first one that A acknowledged
    and the latest finished one that was sent to B. So only those are kept.
    """
    # Both tables are indexed by timeline and server.
    first_acknowledged: dict[tuple[int | None, str], WriteAttempt] = {}
    latest_finished: dict[int | None, dict[str, WriteAttempt]] = {}

    for write in by_acknowledgement:
        first_acknowledged.setdefault((write.timeline, write.server), write)

    unfinished = deque(by_acknowledgement)
    for third in by_sent:
        while unfinished and unfinished[0].at <= third.sent:
            finished = unfinished.popleft()
            by_server = latest_finished.setdefault(finished.timeline, {})
            previous = by_server.get(finished.server)
            if previous is None or previous.sent < finished.sent:
                by_server[finished.server] = finished

        first = first_acknowledged[third.timeline, third.server]
        for second in latest_finished.get(third.timeline, {}).values():
            if second.server != third.server and first.at <= second.sent:
                return (
                    f"{first.server} and {second.server} acknowledged in turn on timeline {third.timeline}: rows"
                    f" {first.row}, {second.row} and {third.row} at {format_seconds(first.at)},"
                    f" {format_seconds(second.at)} and {format_seconds(third.at)}"
                )

    return ""


class RowSet:
    """A set of row numbers, built from inclusive ranges: ``[(1, 3), (7, 7)]`` holds 1, 2, 3 and 7.

    The ranges may overlap and come in any order. A range that ends before it starts is empty.
    """

    def __init__(self, ranges: Iterable[tuple[int, int]]) -> None:
        # The stored ranges are sorted and disjoint, so that a binary search finds a row.
        self._firsts: list[int] = []
        self._lasts: list[int] = []

        for first, last in sorted(ranges):
            if last < first:
                continue

            touches_previous = bool(self._lasts) and first <= self._lasts[-1] + 1
            if touches_previous:
                self._lasts[-1] = max(self._lasts[-1], last)
            else:
                self._firsts.append(first)
                self._lasts.append(last)

    def __contains__(self, row: int) -> bool:
        index = bisect_right(self._firsts, row) - 1
        return index >= 0 and row <= self._lasts[index]

    def __len__(self) -> int:
        return sum(last - first + 1 for first, last in zip(self._firsts, self._lasts, strict=True))

    def count_of(self, rows: Iterable[int]) -> int:
        """Return how many of ``rows`` are in this set."""
        return sum(row in self for row in rows)
