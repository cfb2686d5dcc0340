"""``drkit status``: assessing whether the cluster could be restored, and rendering the result."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit import state
from drkit.config.model import Config
from drkit.observe.log import TextLog
from drkit.observe.notify.troubles import of_standing
from drkit.observe.standing import jobs, limits, page, text
from drkit.observe.standing.judge import AT_RISK, BUSY, NOTE, SAFE, VERDICTS, WOULD_BE_LOST, Standing, judge
from drkit.observe.standing.known import EscrowSeen, JobSeen, Known, PointSeen, RestoreSeen, VaultSeen
from drkit.points.catalogue import Catalogue
from drkit.points.status import stand
from drkit.schedule import record
from drkit.schedule.events import Health, Outcome
from drkit.schedule.record import Ended
from drkit.schedule.store import Store, lock_name
from drkit.schedule.timing import Times
from tests import pages
from tests.unit.builders import NOON, failed, point, source

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.points.point import Point

HOUR = timedelta(hours=1)
EVIL = 'database/<script>alert(1)</script>&"\x1b[2J'


def config(*names: str) -> Config:
    """Return a configuration that backs up the named databases every six hours."""
    return Config.model_validate(
        {
            "cluster": {"name": "docfast"},
            "vaults": {"databases": {"url": "vault", "passphrase": {"env": "X"}, "schedule": "0 */6 * * *"}},
            "databases": [{"name": name, "dsn": {"env": "X"}} for name in names],
        }
    )


def known(*points: Point, names: tuple[str, ...] = ("billing",), **changed: Any) -> Known:
    """Return the status facts as of one hour after noon."""
    now = NOON + HOUR
    status = stand(config(*names), Catalogue(points), now, None)
    summaries = tuple(
        PointSeen(
            backup.id,
            backup.summary.created,
            backup.complete,
            *((backup.verified.level, backup.verified.at) if backup.verified else ()),
        )
        for backup in points
    )
    vault = VaultSeen("databases", answers=True, schedule="0 */6 * * *", every=6 * 3600, points=len(points))
    return replace(Known(now, status, (vault,), summaries), **changed)


def keys(standing: Standing, *weights: str) -> list[str]:
    """Return the keys of the findings that have one of these weights."""
    return [finding.key for finding in standing.findings if finding.weight in weights]


WELL = point(NOON, verified="restored")


def test_what_is_young_and_proven_is_safe() -> None:
    result = judge(known(WELL))
    assert (result.verdict, result.why, result.findings) == (SAFE, (), ())
    assert result.as_json()["sources"][0]["age_limit"] == 7 * 3600


def test_a_backup_that_a_verification_found_broken_makes_nobody_safe() -> None:
    result = judge(known(WELL, verification_failures={"database/billing": "the dump ends early"}))
    assert (result.verdict, keys(result, AT_RISK)) == (AT_RISK, ["wrong/database/billing"])


def test_a_point_of_databases_hides_nothing_of_the_clusters() -> None:
    incomplete = point(NOON - HOUR, [source("topology", vault="cluster"), replace(failed("topology"), vault="offsite")])
    newer = point(NOON, verified="restored")
    problems = stand(config("billing"), Catalogue((newer, incomplete)), NOON + HOUR, None).problems
    assert problems == (f"the newest recovery point {incomplete.id} is incomplete in vault offsite",)


def test_nothing_to_bring_it_back_from_is_lost() -> None:
    unreachable = (VaultSeen("databases", answers=False, error="no route to host"),)
    for case, key in (
        (known(), "points"),
        (known(WELL, names=("billing", "new")), "source/database/new"),
        (known(WELL, vaults=unreachable), "vaults"),
    ):
        result = judge(case)
        assert result.verdict == WOULD_BE_LOST
        assert key in keys(result, WOULD_BE_LOST)
        assert all(finding.hint for finding in result.findings)


def test_a_vault_that_does_not_answer_is_no_loss_while_another_does() -> None:
    vaults = (VaultSeen("databases", answers=False, error="down"), VaultSeen("cluster", answers=True, points=1))
    result = judge(known(WELL, names=("billing", "new"), vaults=vaults))
    assert result.verdict == AT_RISK
    assert keys(result, AT_RISK) == ["vault/databases"]
    assert any("not known" in line for line in text.of_standing(result))


@pytest.mark.parametrize(
    ("hours", "verdict"), [(7, SAFE), (8, AT_RISK)], ids=["within its schedule and an hour", "beyond"]
)
def test_a_source_is_too_old_by_its_vaults_schedule(hours: int, verdict: str) -> None:
    """A six-hour schedule allows seven hours, to cover the run itself."""
    assert judge(known(point(NOON + HOUR - hours * HOUR, verified="restored"))).verdict == verdict


def test_a_run_that_takes_long_is_waited_for() -> None:
    first = source(started="2026-03-01T05:00:00Z", ended="2026-03-01T06:00:00Z")
    second = source("database/other", started="2026-03-01T06:00:00Z", ended="2026-03-01T07:00:00Z")
    result = judge(known(point(NOON - 7 * HOUR, [first, second], verified="restored")))
    assert result.verdict == SAFE
    assert result.limits["database/billing"] == (6 + 4) * 3600


def test_a_run_that_failed_for_a_source_is_a_risk_while_its_last_backup_is_young() -> None:
    older = point(NOON - HOUR, verified="restored")
    result = judge(known(point(NOON, [failed("database/billing"), source("database/other")]), older))
    assert "source/database/billing" in keys(result, AT_RISK)
    assert any("the server went away" in reason for reason in result.why)


def test_a_backup_that_nothing_proved_is_a_risk() -> None:
    assert keys(judge(known(point(NOON))), AT_RISK) == ["proof"]
    assert keys(judge(known(point(NOON, verified="checksums"))), AT_RISK) == ["proof"]
    long_ago = point(NOON - 9 * 24 * HOUR, verified="restored")
    assert "proof" in keys(judge(known(point(NOON), long_ago)), AT_RISK)
    partly = point(NOON - HOUR, verified="restored")
    both = point(NOON, [source(), source("database/b")])
    assert keys(judge(known(both, partly)), AT_RISK) == ["proof/database/b"]
    old_complete = point(NOON - 9 * 24 * HOUR, [source(), source("database/b")], verified="restored", tail="def456")
    result = judge(known(both, partly, old_complete))
    assert keys(result, AT_RISK) == ["proof/database/b"], "a proof of others proves nothing of this one"


def test_a_database_that_was_dropped_is_no_risk() -> None:
    """A database whose server was unreachable does not count as dropped."""
    before = point(NOON - 30 * HOUR, [source(), source("database/ns/c/old", kind="database")], verified="restored")
    result = judge(known(WELL, before))
    assert result.verdict == SAFE
    assert keys(result, NOTE) == ["source/database/ns/c/old"]
    unreachable = point(NOON, [source(), failed("database/ns/c")], verified="restored")
    assert "source/database/ns/c/old" in keys(judge(known(unreachable, before)), AT_RISK)


def test_jobs_escrow_drills_and_restores_count() -> None:
    jobs = (
        JobSeen("backup/databases", "backup", failing=True, summary="exit 10"),
        JobSeen("prune", "prune", failing=False, due="2026-03-01T11:00:00Z"),
        JobSeen("verify-deep", "verify-deep", failing=False, due="2026-03-01T12:45:00Z"),
    )
    interrupted = RestoreSeen("spare", "r1", "2026-03-01T00:00:00Z", "etcd", 12.0, None, finished=False)
    result = judge(known(WELL, jobs=jobs, escrow=EscrowSeen(None), restores=(interrupted,)))
    assert keys(result, AT_RISK) == ["job/backup/databases", "job/prune/missed", "escrow"]
    assert keys(result, NOTE) == ["restore/spare"]
    old = judge(known(WELL, escrow=EscrowSeen("2026-01-01T00:00:00Z", ("signing.key",))))
    assert keys(old, AT_RISK) == ["escrow"]


def test_a_volume_in_no_source_is_a_risk() -> None:
    volume = {"namespace": "a", "claim": "data", "size": "1Gi", "storage_class": "local-path", "used_by": []}
    baseline = known(WELL)
    result = judge(replace(baseline, status=replace(baseline.status, volumes=(volume,))))
    assert keys(result, AT_RISK) == ["volume/a/data"]


@given(
    answers=st.booleans(),
    ages=st.lists(st.integers(0, 400), max_size=4),
    proven=st.booleans(),
    escrow=st.sampled_from([None, EscrowSeen(None), EscrowSeen("2026-02-01T00:00:00Z")]),
)
def test_the_verdict_is_the_worst_finding_and_says_why(
    answers: bool, ages: list[int], proven: bool, escrow: EscrowSeen | None
) -> None:
    points = [point(NOON - age * HOUR, verified="restored" if proven else None) for age in sorted(ages)]
    vaults = (VaultSeen("databases", answers=answers, error="" if answers else "down"),)
    result = judge(known(*points, vaults=vaults, escrow=escrow))
    weights = [finding.weight for finding in result.findings if finding.weight != NOTE]
    assert result.verdict == max(weights, key=VERDICTS.index, default=SAFE)
    assert bool(result.why) == (result.verdict != SAFE)
    assert (result.verdict == SAFE) <= (answers and proven)
    assert next(text.of_standing(result)).startswith(f"docfast: {result.verdict.upper()}")
    pages.self_contained(page.html(result))


def test_the_first_line_is_the_answer() -> None:
    lines = list(text.of_standing(judge(known(point(NOON, [source(), source(EVIL)])))))
    assert lines[0] == "docfast: AT RISK: no backup has been verified by a restore"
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
def test_the_longest_time_between_two_runs(schedule: str, longest: float | None) -> None:
    assert limits.every(schedule) == longest


def test_the_page_is_whole_and_takes_names_for_text() -> None:
    result = judge(known(point(NOON, [source(), source(EVIL)]), names=("billing", "new")))
    visible_text = "".join(pages.self_contained(page.html(result)).shown)
    assert "Would be lost" in visible_text
    assert "database/<script>alert(1)</script>" in visible_text
    assert "\x1b" not in visible_text


@pages.browser_needed
@pytest.mark.parametrize("width", [400, 1280])
def test_the_page_fits_its_window(width: int, tmp_path: Path) -> None:
    html = page.html(judge(known(point(NOON, [source(), source(EVIL * 4)]), names=("billing", "new"))))
    layout = pages.measured(html, "return {over: document.documentElement.scrollWidth - innerWidth}", width, tmp_path)
    assert layout["over"] <= 0


def test_a_vault_that_is_in_use_is_not_lost() -> None:
    """A long backup locks its vault in normal operation."""
    busy = VaultSeen("databases", answers=False, error="it is locked by another process", busy=True)
    result = judge(known(vaults=(busy,)))
    assert (result.verdict, keys(result, AT_RISK)) == (AT_RISK, [BUSY])
    assert of_standing(result, ["source/database/billing"]) == ([], [])
    assert any("in use: it is locked" in line for line in text.of_standing(result))
    dead = VaultSeen("cluster", answers=False, error="no route to host")
    assert keys(judge(known(vaults=(busy, dead))), AT_RISK) == [BUSY, "vault/cluster"]


def test_a_vault_into_which_nothing_ever_went_is_told() -> None:
    """Discovered databases have no configured names, so only the empty vault shows that they are missing."""
    empty = VaultSeen("databases", answers=True, error="there is no repository yet")
    full = VaultSeen("cluster", answers=True, points=1)
    assert keys(judge(known(WELL, vaults=(empty, full))), AT_RISK) == ["vault/databases/empty"]
    assert keys(judge(known(WELL, vaults=(replace(empty, in_parts=True), full))), AT_RISK) == []
    idle = JobSeen("backup/databases", "backup", failing=False, succeeded="2026-03-01T11:00:00Z")
    assert keys(judge(known(WELL, vaults=(empty, full), jobs=(idle,))), AT_RISK) == [], "its job finds none to back up"


def test_a_problem_keeps_its_name() -> None:
    """A changing key would trigger a false recovery notification."""
    single, several = (known(WELL) for _ in range(2))
    single = replace(single, status=replace(single.status, problems=("signature",)))
    several = replace(several, status=replace(several.status, problems=("another", "signature")))
    assert set(keys(judge(single), AT_RISK)) < set(keys(judge(several), AT_RISK))


def test_the_same_trouble_of_each_backup_is_one() -> None:
    """The same problem must not cause a new notification every night."""
    texts = (f"the newest recovery point 2026030{day}T040000Z-abc123 is incomplete in vault offsite" for day in (1, 2))
    nights = [known(WELL) for _ in range(2)]
    first, second = (
        judge(replace(night, status=replace(night.status, problems=(text,))))
        for night, text in zip(nights, texts, strict=True)
    )
    assert keys(first, AT_RISK) == keys(second, AT_RISK)


def test_a_vault_that_is_in_use_makes_no_old_backup_of_a_young_one() -> None:
    """The other vault lists only an old backup of the database."""
    busy = VaultSeen("databases", answers=False, error="it is locked", every=6 * 3600, busy=True)
    old = point(NOON - 400 * HOUR, [source(), source("datastore", vault="cluster")])
    recent = point(NOON, [source("datastore", vault="cluster")], verified="restored", tail="def456")
    result = judge(known(recent, old, vaults=(busy, VaultSeen("cluster", answers=True, every=86400, points=2))))
    assert (set(result.unknown), keys(result, AT_RISK)) == ({"database/billing"}, [BUSY])
    assert not any("TOO OLD" in line for line in text.of_standing(result))


def test_the_schedulers_own_records_say_where_its_jobs_stand(tmp_path: Path) -> None:
    configuration, file = config("billing"), tmp_path / "drkit.yaml"
    assert jobs.seen(configuration, file, NOON) == ()
    store = Store("docfast", TextLog())
    run = {"due": NOON, "started": NOON, "ended": NOON + HOUR, "seconds": 3600.0, "summary": "the box is away"}
    last = Ended.model_validate({**run, "outcome": Outcome.FAILED, "exit_code": 10})
    fresh = record.new(Times("0 */6 * * *"), NOON)
    store.put("backup/databases", fresh.model_copy(update={"health": Health.FAILING, "last": last}))
    [found] = jobs.seen(configuration, file, NOON + HOUR)
    assert (found.name, found.failing, found.exit_code, found.summary) == (
        "backup/databases",
        True,
        10,
        "the box is away",
    )
    assert (found.due, found.every, found.succeeded) == ("2026-03-01T18:00:00Z", 6 * 3600, None)
    late = NOON + 8 * HOUR
    assert keys(judge(known(WELL, now=late, jobs=jobs.seen(configuration, file, late))), AT_RISK) == ["job/backup/databases"]
    with state.exclusive(lock_name("docfast"), "drkit schedule run", 0, RuntimeError, lambda _: None):
        assert jobs.seen(configuration, file, late)[0].due == "2026-03-01T20:00:00Z"


def test_a_pod_that_backs_up_everything_is_a_job_too(tmp_path: Path) -> None:
    vault = {"url": "/srv/vault", "passphrase": {"env": "A"}, "schedule": "0 3 * * *"}
    configuration = Config.model_validate({"cluster": {"name": "docfast"}, "vaults": {"cluster": vault}})
    store = Store("docfast", TextLog())
    store.put("backup", record.new(Times("0 3 * * *"), NOON))
    assert [job.name for job in jobs.seen(configuration, tmp_path / "drkit.yaml", NOON)] == ["backup"]
    store.put("backup/cluster", record.new(Times("0 3 * * *"), NOON))
    assert [job.name for job in jobs.seen(configuration, tmp_path / "drkit.yaml", NOON)] == ["backup/cluster"]
