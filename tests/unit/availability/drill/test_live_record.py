"""Following a record while it is being written."""

from __future__ import annotations

import json
from pathlib import Path

from drkit.availability.drill.phases import RecordFollower, SeriesStatus, unhealthy_series
from drkit.availability.drill.record import FAILED, OK, ProbeResult, Recorder
from drkit.common.values import to_document


def probe_result(number: int, outcome: str = OK, probe: str = "page", *, session: bool = False) -> ProbeResult:
    return ProbeResult(
        number + 0.1, probe, number, float(number), float(number), outcome, session=session, message="timeout"
    )


def test_record_is_read_incrementally_across_partial_lines(tmp_path: Path) -> None:
    path = tmp_path / "record.jsonl"
    recorder = Recorder(path, 0.0)
    live = RecordFollower(path, [("page", False)])

    recorder.write(probe_result(0))
    assert live.poll()["page", False].consecutive_successes == 1

    line = json.dumps(to_document(probe_result(1))).encode() + b"\n"
    with path.open("ab") as file:
        file.write(line[:20])
        file.flush()
        assert live.poll()["page", False].requests == 1
        file.write(line[20:])

    recorder.write(probe_result(2, FAILED))
    recorder.write(probe_result(3))
    status = live.poll()["page", False]
    assert (status.requests, status.consecutive_successes, status.healthy_since) == (4, 1, 3.1)


def test_unexpected_series_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "record.jsonl"
    recorder = Recorder(path, 0.0)
    recorder.write(probe_result(0, session=True))
    assert RecordFollower(path, [("page", False)]).poll() == {("page", False): SeriesStatus()}


def test_series_is_steady_only_after_sustained_and_recent_success() -> None:
    healthy = SeriesStatus(100, 50, 10.0, 20.0)
    series = {
        ("page", False): healthy,
        ("page", True): SeriesStatus(),
        ("read", False): SeriesStatus(3, 0, None, 20.0, "refused"),
        ("write", False): SeriesStatus(30, 3, 17.0, 20.0),
        ("api", False): SeriesStatus(30, 3, 1.0, 12.0),
    }

    assert unhealthy_series(series.items(), 20.2, 10, 5) == [
        "page (session) has not answered yet",
        "read fails: refused",
        "write has been healthy for only 3 s",
        "api has had no answer for 8 s",
    ]
    assert unhealthy_series([(("page", False), healthy)], 20.0, 10, 5) == []
