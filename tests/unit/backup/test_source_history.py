"""The mark of each source and day."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

from drkit.backup.source_history import (
    DayMark,
    SourceEvent,
    backup_event,
    read_backup_history,
    record_event,
    summarize_events,
)
from drkit.common.findings import Finding, Severity
from drkit.sources.interfaces.finding_log import FindingLog
from tests.support.builders import NOON, failed, point, source

NAME = "database/billing"
DAY = timedelta(days=1)


@pytest.mark.parametrize(
    ("outcomes", "mark"),
    [
        ("", DayMark.NONE),
        ("backed_up", DayMark.BACKED_UP),
        ("verified backed_up", DayMark.VERIFIED),
        ("failed", DayMark.FAILED),
        ("failed verified", DayMark.FAILED),
        ("failed backed_up verified", DayMark.PARTLY_FAILED),
        ("backed_up damaged verified", DayMark.FAILED),
    ],
)
def test_success_never_hides_a_failure(outcomes: str, mark: DayMark) -> None:
    events = [SourceEvent.model_validate({"at": NOON, outcome: [NAME]}) for outcome in outcomes.split()]
    assert summarize_events(events, [NAME], [NOON.date()]).marks == {NAME: (mark,)}


def test_only_the_source_of_a_failure_is_damaged() -> None:
    findings = FindingLog()

    findings.add(NAME, [Finding(severity=Severity.WARNING, message="an object is refused")], sources=[NAME])
    with findings.collect("point 1", sources=[f"{NAME}-eu"]) as problems:
        problems.append(f"the table {NAME} differs")

    assert findings.damaged_sources == {f"{NAME}-eu"}


def test_history_outlives_the_points_and_includes_those_of_other_machines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for age in reversed(range(2, 100)):
        entry = failed(NAME) if age == 2 else source()
        record_event("shop", backup_event(NOON - age * DAY, [entry], {"databases": 1000 - age}))
    history = read_backup_history("shop", [point(NOON, verified="restored")], [NAME], NOON)
    assert history.marks[NAME] == (*[DayMark.BACKED_UP] * 27, DayMark.FAILED, DayMark.NONE, DayMark.VERIFIED)
    assert (history.stored, history.growth, history.growth_since) == (998, 27, NOON - 29 * DAY)
    assert len(list(tmp_path.rglob("*.jsonl"))) == 60
