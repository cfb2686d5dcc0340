"""Serialization of drill record entries."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest

from drkit.availability.drill import record
from drkit.availability.drill.record import (
    BeginEntry,
    ClusterEvent,
    EndEntry,
    EventDetails,
    FaultPhase,
    InstanceRows,
    PatchSurvival,
    ProbeResult,
    ProberUsage,
    RecordEntry,
    Recorder,
    SkippedRequest,
    SteadyStateCheck,
    read_record,
)
from drkit.common import redaction
from tests.support.drill.example import DRILL

ENTRIES: tuple[RecordEntry, ...] = (
    BeginEntry(0.0, "run", datetime(2026, 1, 1, tzinfo=UTC), DRILL, "0", "", caveats=("operator",)),
    ProbeResult(0.0, "page", 0, 0.0, 0.0, "ok"),
    ProbeResult(
        1.5, "write", 3, 1.0, 1.1, "unknown", session=True, message="timeout", row=0, server="10.0.0.1", timeline=2
    ),
    SkippedRequest(1.6, "write", 4, 1.6, 3),
    FaultPhase(2.0, 0, "sent"),
    ClusterEvent(
        2.0, "promoted", "postgres/main-db", EventDetails(new_primary="main-db-2"), datetime(2026, 1, 1, tzinfo=UTC)
    ),
    SteadyStateCheck(3.0, "before", healthy=False, problems=("w1",)),
    InstanceRows(4.0, "write", "main-db-1", "primary", ((0, 5), (7, 9)), {4: 2}),
    PatchSurvival(4.5, 2, 1, lost="coredns"),
    ProberUsage(5.0, 0.0, 1.0),
    EndEntry(6.0, "done"),
)


@pytest.mark.parametrize("entry", ENTRIES, ids=lambda entry: type(entry).__name__)
def test_entry_round_trips_through_line(entry: RecordEntry, tmp_path: Path) -> None:
    Recorder(tmp_path / "record", 0.0).write(entry)
    assert read_record(tmp_path / "record") == [entry]


@pytest.mark.parametrize("rest", [b"{", b'{"entry":"requ', b"\0\0\0", b"\xff\n"])
def test_line_that_a_crash_truncated_is_skipped(rest: bytes, tmp_path: Path) -> None:
    path = tmp_path / "record"
    path.write_bytes(rest)
    Recorder(path, 0.0).write(*ENTRIES)
    assert read_record(path) == list(ENTRIES)


@pytest.mark.parametrize("secret", ["second", "1234", "event", "details"])
def test_secret_that_resembles_the_format_does_not_corrupt_the_record(secret: str, tmp_path: Path) -> None:
    """Only the values are masked."""
    redaction.register_secret(secret)
    Recorder(tmp_path / "record", 0.0).write(
        record.ClusterEvent(1234.5, "wait", f"user {secret}", EventDetails(seconds=2))
    )
    assert read_record(tmp_path / "record")[0] == record.ClusterEvent(
        1234.5, "wait", "user ***", EventDetails(seconds=2)
    )
