"""Checks that no acknowledged write was lost and that only one primary accepted writes. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING

from drkit.drill.judge.finding import count, exceeded, invalid, lost, note
from drkit.drill.judge.primaries import two_primaries
from drkit.drill.judge.rows import RowSet
from drkit.drill.record import FAILED, OK, UNKNOWN
from drkit.drill.values import NOTHING_LOST, ONE_PRIMARY, SQL_WRITE
from drkit.drill.verdict import Ledger
from drkit.observe.text import few

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from drkit.drill.judge.collected import Collected, Write
    from drkit.drill.judge.finding import Finding
    from drkit.drill.record import Rows
    from drkit.drill.values import Drill

PRIMARY = "primary"
_NAMED = 10
_BY_TIME = attrgetter("sent", "at", "row")


@dataclass(frozen=True)
class Checked:
    """A probe's write ledger with the findings about it."""

    ledger: Ledger
    findings: tuple[Finding, ...]


def ledgers(drill: Drill, collected: Collected) -> list[Checked]:
    """Check the writes of every writing probe, in the drill's order.

    Two probes may each reach a different primary, for example if one passes through an isolated node. Writes are
    therefore combined per cluster, and a split brain is reported in the ledger of the cluster's first probe.
    """
    writers = {
        probe.name: (probe.options.get("cluster", probe.name), collected.writes.get(probe.name, ()))
        for probe in drill.probes
        if probe.kind == SQL_WRITE
    }
    acknowledged: dict[str, list[Write]] = {}
    for cluster, writes in writers.values():
        acknowledged.setdefault(cluster, []).extend(write for write in writes if write.outcome == OK)
    return [
        _checked(
            drill,
            name,
            writes,
            _newest(collected.rows, name),
            two_primaries(sorted(acknowledged.pop(cluster, ()), key=_BY_TIME)),
        )
        for name, (cluster, writes) in writers.items()
    ]


def without(drill: Drill) -> Iterator[Finding]:
    """Yield a finding for each requirement on writes, if the drill has no probe that writes."""
    if not any(probe.kind == SQL_WRITE for probe in drill.probes):
        for invariant in (NOTHING_LOST, ONE_PRIMARY):
            if invariant in drill.hold:
                yield invalid(f"cannot check '{invariant}': the drill has no sql-write probe")


def _newest(rows: Sequence[Rows], probe: str) -> list[Rows]:
    """Return the last entry of each instance, sorted by instance name."""
    latest = {entry.instance: entry for entry in rows if entry.probe == probe}
    return [latest[name] for name in sorted(latest)]


def _checked(drill: Drill, probe: str, writes: Sequence[Write], rows: Sequence[Rows], both: str) -> Checked:
    # A row counts as acknowledged if any attempt to write it was.
    acknowledged = {write.row for write in writes if write.outcome == OK}
    unknown = {write.row for write in writes if write.outcome == UNKNOWN} - acknowledged
    failed = {write.row for write in writes if write.outcome == FAILED} - acknowledged - unknown
    by_instance = {entry.instance: RowSet(entry.ranges) for entry in rows if not entry.said}
    anywhere = RowSet(pair for entry in rows if not entry.said for pair in entry.ranges)
    attempted = acknowledged | unknown | failed
    missing = {name: sorted(row for row in acknowledged if row not in present) for name, present in by_instance.items()}
    ledger = Ledger(
        probe=probe,
        acknowledged=len(acknowledged),
        failed=len(failed),
        unknown=len(unknown),
        # An unreachable primary may still have the rows.
        lost=tuple(sorted(set().union(*missing.values()))) if _primaries(rows) else (),
        missing=tuple((name, len(absent)) for name, absent in missing.items()),
        duplicated=_duplicated(rows),
        strangers=len(anywhere) - sum(row in anywhere for row in attempted),
        unknown_done=sum(row in anywhere for row in unknown),
        two_primaries=both,
        unchecked=_unchecked(rows),
    )
    findings = (
        *(_lost(ledger, missing, rows, anywhere) if ledger.lost else ()),
        *_proven(drill, ledger, rows),
        *_one_primary(drill, ledger, writes, rows),
        *_odd(ledger, sum(row in anywhere for row in failed)),
    )
    return Checked(ledger, findings)


def _primaries(rows: Sequence[Rows]) -> list[str]:
    return [entry.instance for entry in rows if entry.role == PRIMARY and not entry.said]


def _unchecked(rows: Sequence[Rows]) -> tuple[str, ...]:
    """Return the instances that could not be queried, or ``primary`` if only replicas were found."""
    unreachable = tuple(entry.instance for entry in rows if entry.said)
    return unreachable or (() if _primaries(rows) else (PRIMARY,))


def _duplicated(rows: Sequence[Rows]) -> tuple[int, ...]:
    return tuple(sorted({int(row) for entry in rows if not entry.said for row, times in entry.twice.items() if times > 1}))


def _lost(ledger: Ledger, missing: dict[str, list[int]], rows: Sequence[Rows], everywhere: RowSet) -> Iterator[Finding]:
    """Report rows that are missing everywhere, then on the primary, then only on a replica."""
    of_total = f"of {ledger.acknowledged} acknowledged writes of {ledger.probe}"
    nowhere = {row for row in ledger.lost if row not in everywhere}
    if nowhere:
        yield lost(f"{len(nowhere)} {of_total} are missing on all reachable instances: rows {_named(nowhere)}")
    reported = set(nowhere)
    for entry in sorted((entry for entry in rows if entry.instance in missing), key=lambda entry: entry.role != PRIMARY):
        absent = set(missing[entry.instance]) - reported
        if absent and entry.role == PRIMARY:
            yield lost(f"{len(absent)} {of_total} are missing on the primary {entry.instance}: rows {_named(absent)}")
            reported |= absent
        elif absent:
            yield lost(f"{len(absent)} {of_total} are missing on the replica {entry.instance}: rows {_named(absent)}")


def _proven(drill: Drill, ledger: Ledger, rows: Sequence[Rows]) -> Iterator[Finding]:
    """Yield a finding for each reason why the loss of writes cannot be ruled out."""
    reasons = [f"{entry.instance} could not be queried: {entry.said}" for entry in rows if entry.said]
    if not ledger.acknowledged:
        reasons.append("no write was acknowledged")
    elif not rows:
        reasons.append("no instance was queried")
    elif not _primaries(rows):
        behind = max((absent for _, absent in ledger.missing), default=0)
        reasons.append(f"no primary was queried{f', and a replica is missing {behind} rows' if behind else ''}")
    finding = invalid if NOTHING_LOST in drill.hold else note
    yield from (finding(f"cannot determine whether writes of {ledger.probe} are lost: {reason}") for reason in reasons)


def _one_primary(drill: Drill, ledger: Ledger, writes: Sequence[Write], rows: Sequence[Rows]) -> Iterator[Finding]:
    required = ONE_PRIMARY in drill.hold
    finding = exceeded if required else note
    if ledger.two_primaries:
        yield finding(f"two primaries: {ledger.two_primaries}")
    primaries = _primaries(rows)
    if len(primaries) > 1:
        yield finding(f"two primaries: at the end {' and '.join(primaries)} both claimed to be primary")
    servers = {write.server for write in writes if write.outcome == OK and write.server}
    if required and not servers:
        yield invalid(f"cannot rule out two primaries: no write of {ledger.probe} names the acknowledging server")


def _odd(ledger: Ledger, failed_done: int) -> Iterator[Finding]:
    name = ledger.probe
    if failed_done:
        yield note(f"{count(failed_done, 'write')} of {name} committed despite an error")
    if ledger.duplicated:
        rows = f"{count(len(ledger.duplicated), 'row')} of {name}"
        yield note(f"{rows} stored more than once: {_named(ledger.duplicated)}")
    if ledger.strangers:
        yield note(f"{count(ledger.strangers, 'row')} found that {name} never tried to write")


def _named(rows: Collection[int]) -> str:
    return few([str(row) for row in sorted(rows)], _NAMED)
