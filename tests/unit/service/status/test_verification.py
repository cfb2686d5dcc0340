"""``drkit status``: failed and missing verifications."""

from __future__ import annotations

from drkit.service.status.assess import assess_status
from drkit.service.status.facts import JobFacts
from drkit.service.status.model import AT_RISK
from tests.support.builders import NOON, point, source
from tests.support.monitor.facts import GOOD_POINT, HOUR, finding_keys, make_facts


def test_failed_verification_is_a_risk() -> None:
    result = assess_status(make_facts(GOOD_POINT, verification_failures={"database/billing": "the dump ends early"}))
    assert (result.verdict, finding_keys(result, AT_RISK)) == (AT_RISK, ["verification-failed/database/billing"])


def test_new_source_may_wait_for_one_scheduled_verification() -> None:
    jobs = (JobFacts("verify-deep", "verify-deep", failing=False),)
    verified = point(NOON - 5 * HOUR, verified="restored")
    sources = [source(), source("database/new")]

    waiting = assess_status(make_facts(point(NOON, sources), verified, jobs=jobs))
    assert (finding_keys(waiting, AT_RISK), finding_keys(waiting, "note")) == ([], ["deep-verification/database/new"])

    passed_over = assess_status(make_facts(point(NOON, sources), verified, point(NOON - 9 * HOUR, sources), jobs=jobs))
    assert finding_keys(passed_over, AT_RISK) == ["deep-verification/database/new"]


def test_missing_stale_or_partial_verification_is_a_risk() -> None:
    assert finding_keys(assess_status(make_facts(point(NOON))), AT_RISK) == ["deep-verification"]
    assert finding_keys(assess_status(make_facts(point(NOON, verified="checksums"))), AT_RISK) == ["deep-verification"]
    long_ago = point(NOON - 9 * 24 * HOUR, verified="restored")
    assert "deep-verification" in finding_keys(assess_status(make_facts(point(NOON), long_ago)), AT_RISK)
    partly = point(NOON - HOUR, verified="restored")
    both = point(NOON, [source(), source("database/b")])
    assert finding_keys(assess_status(make_facts(both, partly)), AT_RISK) == ["deep-verification/database/b"]
    old_complete = point(NOON - 9 * 24 * HOUR, [source(), source("database/b")], verified="restored", tail="def456")
    result = assess_status(make_facts(both, partly, old_complete))
    assert finding_keys(result, AT_RISK) == ["deep-verification/database/b"], (
        "verifying other sources does not verify this one"
    )
