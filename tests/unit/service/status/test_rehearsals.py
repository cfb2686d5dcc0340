"""What rehearsals mean for the verdict. The text, the page, the metrics and the notifications must agree."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from drkit.backup.source_history import BackupHistory, DayMark
from drkit.common import unreadable_records
from drkit.common.findings import Finding
from drkit.common.values import from_document, to_document
from drkit.restore.engine.rehearsal_record import Check, RehearsalRecord, group_checks, save_record
from drkit.restore.rehearsal.proof import read_results
from drkit.service.monitor.alerts import SentAlert, alerts_from_status
from drkit.service.monitor.prometheus import render_metrics
from drkit.service.status.accepted_risks import record_acceptance, risk_name
from drkit.service.status.assess import assess_status
from drkit.service.status.facts import Answer, ClusterHealth, JobFacts, RehearsalFacts
from drkit.service.status.model import AT_RISK, NOT_REHEARSED, SAFE, ClusterStatus
from drkit.service.status.report import render_status_html, render_status_text, summarize_activity
from tests.support.builders import NOON, point, source
from tests.support.monitor.facts import make_facts
from tests.support.monitor.metrics import parse_metrics
from tests.support.rehearsal_records import BROKEN_WIKI, ISOLATED_WIKI, rehearsed

DAY = timedelta(days=1)
PASSED = rehearsed(NOON - 34 * DAY)
FAILED = rehearsed(NOON, BROKEN_WIKI, rto_seconds=5)


def status_after(*records: RehearsalRecord, scheduled: bool = True, **facts: Any) -> ClusterStatus:
    for record in records:
        save_record(record)

    results = read_results("docfast", NOON)
    rehearsals = RehearsalFacts(required=True, possible=True, scheduled=scheduled, results=results)
    backup = point(NOON, [source(), source("datastore")], verified="restored")
    return assess_status(make_facts(backup, rehearsals=rehearsals, **facts))


@pytest.mark.parametrize(
    ("records", "if_scheduled", "if_declined"),
    [
        pytest.param([], NOT_REHEARSED, NOT_REHEARSED, id="none"),
        pytest.param([PASSED], SAFE, SAFE, id="34 days"),
        pytest.param([rehearsed(NOON - 35 * DAY)], AT_RISK, NOT_REHEARSED, id="over 35 days"),
        pytest.param([PASSED, FAILED], AT_RISK, AT_RISK, id="failed since"),
        pytest.param([FAILED.replace(started=NOON - 90 * DAY)], AT_RISK, AT_RISK, id="failed long ago"),
        pytest.param([PASSED, rehearsed(NOON, error=Finding(message="no k3s"))], AT_RISK, AT_RISK, id="not rebuilt"),
        pytest.param([PASSED, rehearsed(NOON, ended=None)], SAFE, SAFE, id="killed since"),
        pytest.param([rehearsed(NOON, is_proof=False)], NOT_REHEARSED, NOT_REHEARSED, id="older point"),
        pytest.param([FAILED, rehearsed(NOON + 9 * DAY)], AT_RISK, AT_RISK, id="wrong clock"),
        pytest.param(
            [rehearsed(NOON, applications=group_checks([ISOLATED_WIKI]))], AT_RISK, AT_RISK, id="nothing judged"
        ),
    ],
)
def test_all_outputs_agree_on_the_verdict(records: list[RehearsalRecord], if_scheduled: str, if_declined: str) -> None:
    for scheduled, verdict in ((True, if_scheduled), (False, if_declined)):
        status = status_after(*records, scheduled=scheduled)
        metrics = parse_metrics(render_metrics(status))

        assert next(render_status_text(status)).startswith(f"docfast: {verdict.upper()}")
        assert f"<strong>{verdict.capitalize()}</strong>" in render_status_html(status)
        assert metrics["drkit_status", (("verdict", verdict),)] == 1

        alarms = (status.is_alarm, metrics["drkit_rehearsal_risks", ()], alerts_from_status(status, {}).active)
        assert set(map(bool, alarms)) == {verdict == AT_RISK}


def test_failed_application_is_named_and_measures_no_rto() -> None:
    status = status_after(PASSED, FAILED)

    assert status.reasons == ("wiki did not come back in the last rehearsal: Deployment/web: ImagePullBackOff",)
    assert dict(summarize_activity(status))["RTO of a full restore"].startswith("7 min")


@pytest.mark.parametrize(("check", "name"), [(ISOLATED_WIKI, "rehearsal/wiki"), (BROKEN_WIKI, "rehearsal/wiki/failed")])
def test_application_that_has_not_passed_is_a_risk_until_it_is_accepted(check: Check, name: str) -> None:
    as_from_the_chart = from_document(ClusterStatus, to_document(status_after(rehearsed(NOON, check))))
    (finding,) = (finding for finding in as_from_the_chart.findings if finding.is_failure)
    assert (as_from_the_chart.verdict, risk_name(finding)) == (AT_RISK, name)

    record_acceptance("docfast", [name], NOON)
    accepted = status_after(accepted_risks={name: NOON})
    assert next(render_status_text(accepted)) == f"docfast: SAFE (accepted: {name})"
    assert accepted.restorable.answer is Answer.YES


def test_accepted_limit_of_the_rehearsal_does_not_hide_a_failure() -> None:
    record_acceptance("docfast", ["rehearsal/wiki"], NOON)

    assert status_after(FAILED, accepted_risks={"rehearsal/wiki": NOON}).verdict == AT_RISK


@pytest.mark.parametrize(("verified", "word"), [((), "read"), (("datastore",), "restored")])
def test_snapshot_is_only_read_until_a_rehearsal_restores_it(verified: tuple[str, ...], word: str) -> None:
    history = BackupHistory(days=(NOON.date(),), marks={"datastore": (DayMark.VERIFIED,)})
    status = status_after(rehearsed(NOON, verified=verified), history=history)

    _, datastore = status.sources
    (row,) = (line for line in render_status_text(status) if line.startswith("datastore"))
    assert row.endswith(f"ago, {word}")
    assert (datastore.read_at, datastore.verified_at) == (NOON, NOON if verified else None)
    assert status.history.marks["datastore"] == (DayMark.VERIFIED if verified else DayMark.READ,)


def test_own_rehearsal_repairs_the_failed_job() -> None:
    jobs = (JobFacts("rehearsal", "rehearsal", failing=True, ended=NOON - DAY),)

    assert status_after(PASSED, jobs=jobs).verdict == AT_RISK
    assert status_after(rehearsed(NOON), jobs=jobs).verdict == SAFE


def test_older_pass_does_not_decide_in_place_of_an_unreadable_record() -> None:
    save_record(FAILED)
    file = FAILED.page.with_suffix(".json")
    file.write_text("{")

    assert status_after(PASSED).rehearsal is None
    assert status_after(unreadable_records=unreadable_records.list_reported()).verdict == AT_RISK

    unreadable_records.accept(file)
    assert status_after().verdict == NOT_REHEARSED
    assert status_after(rehearsed(NOON + timedelta(hours=1))).verdict == SAFE


@pytest.mark.parametrize(
    ("answer", "headline"),
    [
        (Answer.YES, "docfast: SAFE"),
        (Answer.PARTLY, "docfast: PARTLY DOWN; its backups: SAFE"),
        (Answer.NO, "docfast: DOWN; its backups: SAFE"),
    ],
)
def test_first_line_names_an_outage(answer: Answer, headline: str) -> None:
    status = status_after(PASSED).replace(health=ClusterHealth(answer, ""))

    assert next(render_status_text(status)) == headline


def test_accepting_no_rehearsal_is_shown_and_covers_no_failure() -> None:
    accepted = {"no-rehearsal": NOON, "rehearsal/wiki": NOON}

    status = status_after(rehearsed(NOON - 90 * DAY), scheduled=False, accepted_risks=accepted)
    assert next(render_status_text(status)) == "docfast: SAFE (accepted: no-rehearsal)"
    page = render_status_html(status)
    assert "no-rehearsal" in page
    assert "came back on other machines" not in page

    status = status_after(FAILED, accepted_risks=accepted)
    assert (status.verdict, status.accepted_risks) == (AT_RISK, [])


def test_failing_chore_sends_a_message_but_is_no_risk() -> None:
    status = status_after(PASSED, jobs=(JobFacts("reap", "reap", failing=True),))
    alerts = alerts_from_status(status, {"job/reap": SentAlert("failed", NOON, NOON)})

    assert status.verdict == SAFE
    assert ([alert.subject for alert in alerts.active], list(alerts.resolved_keys)) == (["job/reap"], [])
