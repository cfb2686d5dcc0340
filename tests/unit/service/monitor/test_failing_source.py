"""A source that keeps failing is one problem, although both its job and the status see it."""

from __future__ import annotations

from drkit.service.monitor.alerts import SentAlert, alerts_from_status
from drkit.service.status.assess import assess_status
from drkit.service.status.facts import JobFacts
from tests.support.builders import NOON
from tests.support.monitor.facts import GOOD_POINT, make_facts

JOB = "job/backup"
REPORTED = {JOB: SentAlert("the job failed; incomplete: database/shop-2, globals/shop-2", NOON, NOON)}


def alerts(*, is_job_failing: bool) -> set[str]:
    jobs = (JobFacts("backup", "backup", failing=is_job_failing),)
    status = assess_status(make_facts(GOOD_POINT, names=("billing", "shop", "shop-2"), jobs=jobs))
    return {alert.subject for alert in alerts_from_status(status, REPORTED).active}


def test_only_a_source_that_the_job_has_not_named_gets_another_message() -> None:
    assert alerts(is_job_failing=True) == {JOB, "source/database/shop"}
    assert alerts(is_job_failing=False) == {"source/database/shop", "source/database/shop-2"}
