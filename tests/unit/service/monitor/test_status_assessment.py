"""``drkit status``: assessing whether the cluster could be restored, and rendering the result."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common import state
from drkit.common.clock import parse_timestamp
from drkit.common.findings import Severity
from drkit.common.progress import TextLog
from drkit.common.values import to_document
from drkit.config.model import Config
from drkit.interfaces.continuous_archive import ContinuousStatus
from drkit.service.monitor import status_report
from drkit.service.monitor.alerts import alerts_from_status
from drkit.service.monitor.cluster_status import (
    AT_RISK,
    SAFE,
    VAULTS_BUSY,
    VERDICT_BY_SEVERITY,
    VERDICTS,
    WOULD_BE_LOST,
)
from drkit.service.monitor.job_events import JobHealth, JobOutcome
from drkit.service.monitor.status_assessment import assess_status
from drkit.service.monitor.status_facts import EscrowFacts, JobFacts, RestoreFacts, VaultFacts
from drkit.service.schedule import job_records
from drkit.service.schedule.job_records import FinishedRun, JobStore, lock_name
from drkit.service.schedule.jobs import CronSchedule
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import UncoveredVolume
from drkit.verify import recoverability
from drkit.verify.recoverability import assess_recoverability
from tests.support import html_checks
from tests.support.builders import NOON, failed, point, source
from tests.support.monitor.facts import EVIL, GOOD_POINT, HOUR, config, finding_keys, make_facts


def test_recent_verified_backup_is_safe() -> None:
    result = assess_status(make_facts(GOOD_POINT))
    assert (result.verdict, result.reasons, result.findings) == (SAFE, (), ())
    assert to_document(result)["sources"][0]["age_limit"] == 7 * 3600


def test_failed_verification_is_a_risk() -> None:
    result = assess_status(make_facts(GOOD_POINT, verification_failures={"database/billing": "the dump ends early"}))
    assert (result.verdict, finding_keys(result, AT_RISK)) == (AT_RISK, ["verification-failed/database/billing"])


def test_newer_database_point_does_not_hide_incomplete_cluster_point() -> None:
    incomplete = point(NOON - HOUR, [source("topology", vault="cluster"), failed("topology").replace(vault="offsite")])
    newer = point(NOON, verified="restored")
    problems = assess_recoverability(config("billing"), Catalog((newer, incomplete)), NOON + HOUR, None).problems
    assert problems == (f"the newest recovery point {incomplete.id} is incomplete in vault offsite",)


def test_cluster_without_a_usable_backup_would_be_lost() -> None:
    unreachable = (VaultFacts("databases", reachable=False, error="no route to host"),)
    for case, key in (
        (make_facts(), "points"),
        (make_facts(GOOD_POINT, names=("billing", "new")), "source/database/new"),
        (make_facts(GOOD_POINT, vaults=unreachable), "vaults"),
    ):
        result = assess_status(case)
        assert result.verdict == WOULD_BE_LOST
        assert key in finding_keys(result, WOULD_BE_LOST)
        assert all(finding.hint for finding in result.findings)


def test_one_unreachable_vault_is_a_risk_but_not_a_loss() -> None:
    vaults = (VaultFacts("databases", reachable=False, error="down"), VaultFacts("cluster", reachable=True, points=1))
    result = assess_status(make_facts(GOOD_POINT, names=("billing", "new"), vaults=vaults))
    assert result.verdict == AT_RISK
    assert finding_keys(result, AT_RISK) == ["vault/databases"]
    assert any("not known" in line for line in status_report.render_status_text(result))


@pytest.mark.parametrize(
    ("hours", "verdict"), [(7, SAFE), (8, AT_RISK)], ids=["within its schedule and an hour", "beyond"]
)
def test_age_limit_follows_the_vault_schedule(hours: int, verdict: str) -> None:
    """A six-hour schedule allows seven hours, to cover the run itself."""
    assert assess_status(make_facts(point(NOON + HOUR - hours * HOUR, verified="restored"))).verdict == verdict


def test_age_limit_allows_for_long_runs() -> None:
    first = source(started="2026-03-01T05:00:00Z", ended="2026-03-01T06:00:00Z")
    second = source("database/other", started="2026-03-01T06:00:00Z", ended="2026-03-01T07:00:00Z")
    result = assess_status(make_facts(point(NOON - 7 * HOUR, [first, second], verified="restored")))
    assert result.verdict == SAFE
    assert result.sources[0].age_limit == (6 + 4) * 3600


def test_failed_source_is_a_risk_even_with_a_recent_backup() -> None:
    older = point(NOON - HOUR, verified="restored")
    result = assess_status(make_facts(point(NOON, [failed("database/billing"), source("database/other")]), older))
    assert "source/database/billing" in finding_keys(result, AT_RISK)
    assert any("the server went away" in reason for reason in result.reasons)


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


def test_dropped_database_is_not_a_risk() -> None:
    """A database whose server was unreachable does not count as dropped."""
    before = point(NOON - 30 * HOUR, [source(), source("database/ns/c/old", kind="database")], verified="restored")
    result = assess_status(make_facts(GOOD_POINT, before))
    assert result.verdict == SAFE
    assert finding_keys(result, Severity.NOTE) == ["source/database/ns/c/old"]
    unreachable = point(NOON, [source(), failed("database/ns/c")], verified="restored")
    assert "source/database/ns/c/old" in finding_keys(assess_status(make_facts(unreachable, before)), AT_RISK)


def test_job_and_escrow_problems_are_risks_and_unfinished_restores_notes() -> None:
    jobs = (
        JobFacts("backup/databases", "backup", failing=True, summary="exit 10"),
        JobFacts("prune", "prune", failing=False, due=parse_timestamp("2026-03-01T11:00:00Z")),
        JobFacts("verify-deep", "verify-deep", failing=False, due=parse_timestamp("2026-03-01T12:45:00Z")),
    )
    interrupted = RestoreFacts(
        "spare", "r1", parse_timestamp("2026-03-01T00:00:00Z"), "etcd", 12.0, None, finished=False
    )
    result = assess_status(make_facts(GOOD_POINT, jobs=jobs, escrow=EscrowFacts(None), restores=(interrupted,)))
    assert finding_keys(result, AT_RISK) == ["job/backup/databases", "job/prune/missed", "escrow"]
    assert finding_keys(result, Severity.NOTE) == ["restore/spare"]
    old = assess_status(
        make_facts(GOOD_POINT, escrow=EscrowFacts(parse_timestamp("2026-01-01T00:00:00Z"), ("signing.key",)))
    )
    assert finding_keys(old, AT_RISK) == ["escrow"]


def test_volume_without_a_backup_is_a_risk() -> None:
    volume = UncoveredVolume(namespace="a", claim="data", size="1Gi", storage_class="local-path", used_by=())
    baseline = make_facts(GOOD_POINT)
    result = assess_status(replace(baseline, status=baseline.status.replace(volumes=(volume,))))
    assert finding_keys(result, AT_RISK) == ["volume/a/data"]


@given(
    reachable=st.booleans(),
    ages=st.lists(st.integers(0, 400), max_size=4),
    verified=st.booleans(),
    escrow=st.sampled_from([None, EscrowFacts(None), EscrowFacts(parse_timestamp("2026-02-01T00:00:00Z"))]),
)
def test_verdict_is_the_worst_finding_and_has_a_reason(
    reachable: bool, ages: list[int], verified: bool, escrow: EscrowFacts | None
) -> None:
    points = [point(NOON - age * HOUR, verified="restored" if verified else None) for age in sorted(ages)]
    vaults = (VaultFacts("databases", reachable=reachable, error="" if reachable else "down"),)
    result = assess_status(make_facts(*points, vaults=vaults, escrow=escrow))
    severities = [VERDICT_BY_SEVERITY[finding.severity] for finding in result.findings if finding.is_failure]
    assert result.verdict == max(severities, key=VERDICTS.index, default=SAFE)
    assert bool(result.reasons) == (result.verdict != SAFE)
    assert (result.verdict == SAFE) <= (reachable and verified)
    assert next(status_report.render_status_text(result)).startswith(f"docfast: {result.verdict.upper()}")
    html_checks.self_contained(status_report.render_status_html(result))


@pytest.mark.parametrize(("kind", "method"), [("database", "restored"), ("manifests", "read"), ("datastore", "read")])
def test_only_what_was_loaded_into_a_server_is_called_restored(kind: str, method: str) -> None:
    facts = make_facts(point(NOON, [source()]))
    sources = tuple(item.replace(kind=kind, verified_at=NOON) for item in facts.status.sources)
    result = assess_status(replace(facts, status=facts.status.replace(sources=sources)))
    assert any(line.endswith(f" ago, {method}") for line in status_report.render_status_text(result))


def test_first_line_has_the_verdict_and_output_has_no_escape_codes() -> None:
    lines = list(status_report.render_status_text(assess_status(make_facts(point(NOON, [source(), source(EVIL)])))))
    assert lines[:2] == ["docfast: AT RISK", "  ! no backup has been verified by a restore"]
    assert "\x1b" not in "\n".join(lines)


@pytest.mark.parametrize(
    ("schedule", "longest"),
    [
        ("0 */6 * * *", 6 * 3600),
        ("0 3 * * *", 86400),
        ("0 3 * * 0", 7 * 86400),
        ("* * * * 1-5", 2 * 86400 + 60),
        ("0 0 1 * *", 31 * 86400),
        ("0 0 31 2 *", None),
        ("nonsense", None),
    ],
)
def test_longest_interval_between_runs(schedule: str, longest: float | None) -> None:
    assert recoverability.longest_interval(schedule) == longest


def test_html_page_is_self_contained_and_escapes_names() -> None:
    result = assess_status(make_facts(point(NOON, [source(), source(EVIL)]), names=("billing", "new")))
    visible_text = "".join(html_checks.self_contained(status_report.render_status_html(result)).texts)
    assert "Would be lost" in visible_text
    assert "database/<script>alert(1)</script>" in visible_text
    assert "\x1b" not in visible_text


@html_checks.browser_needed
@pytest.mark.parametrize("width", [400, 1280])
def test_html_page_fits_the_browser_window(width: int, tmp_path: Path) -> None:
    html = status_report.render_status_html(
        assess_status(make_facts(point(NOON, [source(), source(EVIL * 4)]), names=("billing", "new")))
    )
    layout = html_checks.evaluate_in_browser(
        html, "return {over: document.documentElement.scrollWidth - innerWidth}", width, tmp_path
    )
    assert layout["over"] <= 0


def test_locked_vault_is_a_risk_but_sends_no_notification() -> None:
    """A long backup locks its vault in normal operation."""
    busy = VaultFacts("databases", reachable=False, error="it is locked by another process", busy=True)
    result = assess_status(make_facts(vaults=(busy,)))
    assert (result.verdict, finding_keys(result, AT_RISK)) == (AT_RISK, [VAULTS_BUSY])
    assert alerts_from_status(result, ["source/database/billing"]) == ([], [])
    assert any("in use: it is locked" in line for line in status_report.render_status_text(result))
    dead = VaultFacts("cluster", reachable=False, error="no route to host")
    assert finding_keys(assess_status(make_facts(vaults=(busy, dead))), AT_RISK) == [VAULTS_BUSY, "vault/cluster"]


def test_empty_vault_is_reported() -> None:
    """Discovered databases have no configured names, so only the empty vault shows that they are missing."""
    empty = VaultFacts("databases", reachable=True, error="there is no repository yet")
    full = VaultFacts("cluster", reachable=True, points=1)
    assert finding_keys(assess_status(make_facts(GOOD_POINT, vaults=(empty, full))), AT_RISK) == [
        "vault/databases/empty"
    ]
    idle = JobFacts("backup/databases", "backup", failing=False, succeeded=parse_timestamp("2026-03-01T11:00:00Z"))
    assert finding_keys(assess_status(make_facts(GOOD_POINT, vaults=(empty, full), jobs=(idle,))), AT_RISK) == [], (
        "its job finds none to back up"
    )


def test_problem_key_is_independent_of_other_problems() -> None:
    """A changing key would trigger a false recovery notification."""
    single, several = (make_facts(GOOD_POINT) for _ in range(2))
    single = replace(single, status=single.status.replace(problems=("signature",)))
    several = replace(several, status=several.status.replace(problems=("another", "signature")))
    assert set(finding_keys(assess_status(single), AT_RISK)) < set(finding_keys(assess_status(several), AT_RISK))


def test_problem_key_is_independent_of_the_point_id() -> None:
    """The same problem must not cause a new notification every night."""
    texts = (f"the newest recovery point 2026030{day}T040000Z-abc123 is incomplete in vault offsite" for day in (1, 2))
    nights = [make_facts(GOOD_POINT) for _ in range(2)]
    first, second = (
        assess_status(replace(night, status=night.status.replace(problems=(text,))))
        for night, text in zip(nights, texts, strict=True)
    )
    assert finding_keys(first, AT_RISK) == finding_keys(second, AT_RISK)


def test_locked_vault_does_not_make_its_backups_look_stale() -> None:
    """The other vault lists only an old backup of the database."""
    busy = VaultFacts("databases", reachable=False, error="it is locked", every=6 * 3600, busy=True)
    old = point(NOON - 400 * HOUR, [source(), source("datastore", vault="cluster")])
    recent = point(NOON, [source("datastore", vault="cluster")], verified="restored", tail="def456")
    result = assess_status(
        make_facts(recent, old, vaults=(busy, VaultFacts("cluster", reachable=True, every=86400, points=2)))
    )
    assert ({item.source for item in result.sources if item.unknown}, finding_keys(result, AT_RISK)) == (
        {"database/billing"},
        [VAULTS_BUSY],
    )
    assert not any("TOO OLD" in line for line in status_report.render_status_text(result))


def test_job_status_is_read_from_scheduler_records(tmp_path: Path) -> None:
    configuration = config("billing")
    file = tmp_path / "drkit.yaml"
    assert job_records.read_job_facts(configuration, file, NOON) == ()
    store = JobStore("docfast", TextLog())
    run = {"due": NOON, "started": NOON, "ended": NOON + HOUR, "seconds": 3600.0, "summary": "the box is away"}
    last = FinishedRun.model_validate({**run, "outcome": JobOutcome.FAILED, "exit_code": 10})
    fresh = job_records.new_record(CronSchedule("0 */6 * * *"), NOON)
    store.put("backup/databases", fresh.model_copy(update={"health": JobHealth.FAILING, "last": last}))
    [found] = job_records.read_job_facts(configuration, file, NOON + HOUR)
    assert (found.name, found.failing, found.exit_code, found.summary) == (
        "backup/databases",
        True,
        10,
        "the box is away",
    )
    assert (found.due, found.every, found.succeeded) == (parse_timestamp("2026-03-01T18:00:00Z"), 6 * 3600, None)
    late = NOON + 8 * HOUR
    assert finding_keys(
        assess_status(make_facts(GOOD_POINT, now=late, jobs=job_records.read_job_facts(configuration, file, late))),
        AT_RISK,
    ) == ["job/backup/databases"]
    with state.exclusive_lock(lock_name("docfast"), "drkit schedule run", 0, RuntimeError, lambda _: None):
        assert job_records.read_job_facts(configuration, file, late)[0].due == parse_timestamp("2026-03-01T20:00:00Z")


def test_combined_cronjob_backup_is_listed_unless_scheduler_records_exist(tmp_path: Path) -> None:
    vault = {"url": "/srv/vault", "passphrase": {"env": "A"}, "schedule": "0 3 * * *"}
    configuration = Config.model_validate({"cluster": {"name": "docfast"}, "vaults": {"cluster": vault}})
    store = JobStore("docfast", TextLog())
    store.put("backup", job_records.new_record(CronSchedule("0 3 * * *"), NOON))
    assert [job.name for job in job_records.read_job_facts(configuration, tmp_path / "drkit.yaml", NOON)] == ["backup"]
    store.put("backup/cluster", job_records.new_record(CronSchedule("0 3 * * *"), NOON))
    assert [job.name for job in job_records.read_job_facts(configuration, tmp_path / "drkit.yaml", NOON)] == [
        "backup/cluster"
    ]


def test_activity_shows_the_wal_lag_and_an_unknown_rto() -> None:
    failed_restore = RestoreFacts(
        "spare", "r1", parse_timestamp("2026-03-01T00:00:00Z"), "etcd", 12.0, None, finished=False
    )
    streams = (ContinuousStatus(source="database/a", lag_seconds=31), ContinuousStatus(source="database/b"))
    facts = make_facts(GOOD_POINT, restores=(failed_restore,), continuous=streams)
    activity = dict(status_report.summarize_activity(assess_status(facts)))
    assert activity["RTO of a full restore"] == "not measured"
    assert (activity["WAL lag of database/a"], activity["WAL lag of database/b"]) == ("31 s", "unknown")


def test_many_databases_do_not_hide_the_only_volume() -> None:
    sources = [source(), *(source(f"database/{number}") for number in range(30)), source("volumes/wiki/pages")]
    text = "\n".join(status_report.render_status_text(assess_status(make_facts(point(NOON, sources))), brief=True))
    assert "database/… (26 more)" in text
    assert "volumes/wiki/pages" in text


def test_cluster_that_was_not_adopted_comes_first() -> None:
    assert assess_status(make_facts(point(NOON), unadopted="r1")).findings[0].hint == "drkit adopt"
