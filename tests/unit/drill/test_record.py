"""Serialization of drill record entries."""

from __future__ import annotations

import pytest

from drkit.common import redaction
from drkit.drill import record
from drkit.drill.record import (
    BeginEntry,
    ClusterEvent,
    EndEntry,
    FaultPhase,
    InstanceRows,
    ProbeResult,
    ProberUsage,
    RecordEntry,
    SkippedRequest,
    SteadyStateCheck,
    from_line,
    to_line,
)

ENTRIES: tuple[RecordEntry, ...] = (
    BeginEntry(0.0, "run", "", {"scenario": "x"}, "0", "", stand_ins=("operator",)),
    ProbeResult(0.0, "page", 0, 0.0, 0.0, "ok"),
    ProbeResult(
        1.5, "write", 3, 1.0, 1.1, "unknown", session=True, message="timeout", row=0, server="10.0.0.1", timeline=2
    ),
    SkippedRequest(1.6, "write", 4, 1.6, 3),
    FaultPhase(2.0, 0, "sent"),
    ClusterEvent(2.0, "promoted", "postgres/main-db", {"to": "main-db-2"}, "2026-01-01T00:00:00Z"),
    SteadyStateCheck(3.0, "before", holds=False, message="w1"),
    InstanceRows(4.0, "write", "main-db-1", "primary", ((0, 5), (7, 9)), {"4": 2}),
    ProberUsage(5.0, 0.0, 1.0),
    EndEntry(6.0, "done"),
)


@pytest.mark.parametrize("entry", ENTRIES, ids=lambda entry: type(entry).__name__)
def test_entry_round_trips_through_line(entry: RecordEntry) -> None:
    assert from_line(to_line(entry)) == entry


@pytest.mark.parametrize("line", [b"", b"{", b"[]", b"null", b'{"entry":"new"}', b'{"entry":"request"}', b"\xff\n"])
def test_truncated_or_unknown_line_parses_as_none(line: bytes) -> None:
    assert from_line(line) is None


@pytest.mark.parametrize("secret", ["second", "1234", "event", "details"])
def test_secret_that_resembles_the_format_does_not_corrupt_the_record(secret: str) -> None:
    """Only the values are masked."""
    redaction.register_secret(secret)
    line = record.to_line(record.ClusterEvent(1234.5, "wait", f"user {secret}", {"seconds": "2"}))
    assert record.from_line(line) == record.ClusterEvent(1234.5, "wait", "user ***", {"seconds": "2"})
