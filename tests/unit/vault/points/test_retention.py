"""Retention rules, compared with those of ``borg prune``."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

import pytest
from borg.helpers import prune_split
from hypothesis import given
from hypothesis import strategies as st

from drkit.backup.prune.run import day_before_gap, future_points
from drkit.config.sections import RetentionPolicy
from drkit.vault.points import retention
from drkit.vault.points.model import Point
from tests.support.builders import NOON, failed, point, source
from tests.support.vault.retention import only_periods

RULES = ("daily", "weekly", "monthly")
_AGES = st.lists(st.integers(0, 900 * 24), min_size=1, max_size=40, unique=True)
_KEEP = st.fixed_dictionaries({rule: st.integers(0, 6) for rule in RULES}).filter(lambda keep: any(keep.values()))


@dataclass(frozen=True)
class _BorgArchive:
    """The archive fields that ``borg prune`` reads."""

    id: str
    ts: datetime


@pytest.fixture(autouse=True)
def _utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the time zone to UTC, because Borg prunes by local time."""
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def _points(hours_ago: list[int]) -> list[Point]:
    return [point(NOON - timedelta(hours=age), tail=f"{age:06x}") for age in sorted(hours_ago)]


def _borg_keeps(points: list[Point], keep: dict[str, int]) -> dict[str, Any]:
    """Return the rule and number by which ``borg prune`` keeps each archive."""
    archives = [_BorgArchive(backup.id, backup.created) for backup in points]
    reasons: dict[str, Any] = {}
    for rule in RULES:
        prune_split(archives, rule, keep[rule], reasons)
    return reasons


@given(_AGES, _KEEP)
def test_points_that_borg_keeps_are_kept_by_the_same_rule(ages: list[int], keep: dict[str, int]) -> None:
    points = _points(ages)
    retained = retention.points_to_keep(points, only_periods(**keep), "databases")
    for archive, (rule, number) in _borg_keeps(points, keep).items():
        oldest = rule.endswith("[oldest]")
        assert retained[archive] == (f"{rule.removesuffix('[oldest]')} oldest" if oldest else f"{rule} {number}")


@given(_AGES, _KEEP)
def test_extra_points_are_kept_only_to_protect_the_last_good_backup(ages: list[int], keep: dict[str, int]) -> None:
    points = _points(ages)
    for name, reason in retention.points_to_keep(points, only_periods(**keep), "databases").items():
        if name not in _borg_keeps(points, keep):
            assert reason.startswith(("newest complete", "newest verified", "last backup of"))


_RUN_OUTCOMES = st.lists(
    st.tuples(
        st.integers(0, 90 * 24),
        st.dictionaries(st.sampled_from(["database/a", "database/b", "globals/a"]), st.booleans(), min_size=1),
        st.booleans(),
    ),
    min_size=1,
    max_size=20,
    unique_by=lambda run: run[0],
)


@given(_RUN_OUTCOMES, _KEEP)
def test_the_last_good_backup_survives_every_rule(
    runs: list[tuple[int, dict[str, bool], bool]], keep: dict[str, int]
) -> None:
    """The newest complete point, the newest verified point and the last backup of each source are kept."""
    points = [
        point(
            NOON - timedelta(hours=age),
            [source(name) if succeeded else failed(name) for name, succeeded in sources.items()],
            verified="restored" if verified else None,
            tail=f"{age:06x}",
        )
        for age, sources, verified in sorted(runs, key=lambda run: run[0])
    ]

    retained = retention.points_to_keep(points, only_periods(**keep), "databases")

    for good in (
        [backup for backup in points if backup.complete],
        [backup for backup in points if backup.verified],
        *([backup for backup in points if name in {entry.name for entry in backup.complete_sources}]
          for name in ("database/a", "database/b", "globals/a")),
    ):  # fmt: skip
        assert not good or good[0].id in retained


def test_point_counts_as_verified_only_in_vaults_it_was_fully_verified_in() -> None:
    both = [source("database/a"), source("database/b"), source("datastore", vault="cluster")]
    old = point(NOON - timedelta(days=3), both, verified="restored", tail="aaaaaa")
    partly = point(NOON - timedelta(days=2), both, verified="restored", verified_indexes=(0, 2), tail="bbbbbb")
    points = [point(NOON, both, tail="cccccc"), partly, old]
    rules = only_periods(daily=1, weekly=0)
    assert retention.points_to_keep(points, rules, "databases") == {points[0].id: "daily 1", old.id: "newest verified"}
    assert retention.points_to_keep(points, rules, "cluster") == {points[0].id: "daily 1", partly.id: "newest verified"}


def test_last_backup_that_passed_its_test_is_kept_until_a_later_one_passes() -> None:
    good = point(NOON - timedelta(days=20), verified="restored", tail="aaaaaa")
    damaged = point(NOON - timedelta(days=10), verified="failed", tail="bbbbbb")
    only_read = point(NOON, verified="checksums", tail="cccccc")
    repaired = point(NOON + timedelta(days=1), verified="restored", tail="dddddd")
    rules = only_periods(daily=1, weekly=0)

    kept = retention.points_to_keep([only_read, damaged, good], rules, "databases")
    assert kept.keys() == {only_read.id, damaged.id, good.id}

    kept = retention.points_to_keep([repaired, only_read, damaged, good], rules, "databases")
    assert kept.keys() == {repaired.id}


def test_database_points_do_not_displace_cluster_points() -> None:
    points = [
        point(NOON - timedelta(days=day, hours=hours), [source(name, vault="offsite")], tail=f"{day:03x}{hours:03x}")
        for day in range(10)
        for hours, name in ((1, "database/billing"), (7, "database/billing"), (9, "manifests"))
    ]
    rules = only_periods(daily=7, weekly=0)
    retained = [backup for backup in points if backup.id in retention.points_to_keep(points, rules, "offsite")]
    assert [backup.summary.sources[0].kind for backup in retained] == ["database", "manifests"] * 7
    assert list(retention.points_to_keep(points, rules, "elsewhere")) == [points[0].id]


def _retained_days(points: list[Point], name: str, rules: RetentionPolicy) -> list[str]:
    """Return the days for which retention keeps a complete copy of the source."""
    retained = retention.points_to_keep(points, rules, "databases")
    return [
        f"{backup.created:%m-%d}"
        for backup in points
        if backup.id in retained and name in {s.name for s in backup.complete_sources}
    ]


def test_single_source_backup_does_not_displace_other_sources() -> None:
    night = [source("datastore"), source("manifests")]
    points = [
        point(NOON - timedelta(days=day, hours=hours), sources, tail=f"{day:03x}{hours:03x}")
        for day in range(9)
        for hours, sources in ((0, [source("manifests")]), (9, night))
    ]
    assert len(_retained_days(points, "datastore", only_periods(daily=7, weekly=0))) == 7


def test_daily_backup_is_kept_if_the_last_run_of_the_day_fails() -> None:
    both = [source("database/a"), source("database/b")]
    points = [
        point(NOON - timedelta(days=day, hours=hours), sources, tail=f"{day:03x}{hours:03x}")
        for day in range(9)
        for hours, sources in ((0, [source("database/a"), failed("database/b")]), (6, both), (9, both))
    ]
    rules = only_periods(daily=7, weekly=0)
    assert len(_retained_days(points, "database/b", rules)) == 7
    assert len(retention.points_to_keep(points, rules, "databases")) == 14


def test_last_backup_of_dropped_database_is_kept_for_half_a_year() -> None:
    points = [
        point(NOON - timedelta(days=day), [source("database/a"), *([source("database/old")] if day > 20 else [])],
              tail=f"{day:06x}")
        for day in range(40)
    ]  # fmt: skip
    assert len(_retained_days(points, "database/old", only_periods(daily=7, weekly=0))) == 1
    later = [point(NOON + timedelta(days=day), [source("database/a")], tail=f"ff{day:04x}") for day in (161, 159)]
    assert len(_retained_days([later[1], *points], "database/old", only_periods(daily=7, weekly=0))) == 1
    assert _retained_days([*later, *points], "database/old", only_periods(daily=7, weekly=0)) == []


def test_cluster_source_no_longer_backed_up_keeps_its_last_backup() -> None:
    """The user may simply have forgotten the cluster backup."""
    old = point(NOON, [source("datastore")], tail="aaaaaa")
    new = [point(NOON + timedelta(days=day), [source("database/a")], tail=f"{day:06x}") for day in range(400, 0, -1)]
    assert len(_retained_days([*new, old], "datastore", only_periods(daily=7, weekly=0))) == 1


def test_points_dated_in_the_future_are_kept() -> None:
    """After a run with a wrong clock, later points are dated just after it, so a month looks like a day."""
    points = [point(NOON + timedelta(days=30, seconds=offset), tail=f"{offset:06x}") for offset in range(9, 0, -1)]
    assert list(future_points(points, NOON)) == [backup.id for backup in points]
    assert future_points(points, NOON + timedelta(days=31)) == {}


@pytest.mark.parametrize(
    ("days_ago", "trusted"),
    [
        ([2, 1, 0], None),
        ([14, 7, 0], None),
        ([], None),
        ([6000, 0], 6000),
        ([6000], None),
        ([40, 6, 0], 40),
        ([40, 7, 0], None),
    ],
)
def test_nothing_expires_in_the_week_after_a_jump_of_the_clock(days_ago: list[int], trusted: int | None) -> None:
    today = NOON.date()
    last_day = day_before_gap([today - timedelta(days=ago) for ago in days_ago], today)

    assert last_day == (today - timedelta(days=trusted) if trusted else None)


def test_retention_never_removes_everything() -> None:
    for rule in RULES:
        assert retention.points_to_keep(_points([5]), only_periods(**{**dict.fromkeys(RULES, 0), rule: 1}), "databases")


def test_empty_vault_keeps_nothing() -> None:
    assert retention.points_to_keep([], RetentionPolicy(), "databases") == {}


def test_point_is_not_kept_for_its_sources_in_another_vault() -> None:
    mixed = [source("database/a"), source("datastore", vault="cluster")]
    old = point(NOON - timedelta(days=40), mixed, tail="aaaaaa")
    for vault, vault_source in (("databases", mixed[0]), ("cluster", mixed[1])):
        newer = point(NOON, [vault_source], tail="bbbbbb")
        assert set(retention.points_to_keep([newer, old], only_periods(daily=1, weekly=0), vault)) == {newer.id}


def test_seven_days_four_weeks_and_six_months_are_kept_by_default() -> None:
    points = [point(NOON - timedelta(days=number), tail=f"{number:06x}") for number in range(300)]
    retained = retention.points_to_keep(points, RetentionPolicy(within=0), "databases")

    counts = {"daily": 7, "weekly": 4, "monthly": 6}
    assert list(retained.values()) == [f"{rule} {number + 1}" for rule in counts for number in range(counts[rule])]


def test_last_backup_before_a_deletion_stays_although_the_name_is_used_again() -> None:
    def backup(day: int, *names: str) -> Point:
        return point(NOON + timedelta(days=day), [source(f"database/{name}") for name in names], tail=f"{day:06x}")

    before = backup(0, "a", "old")
    points = [backup(1, "a"), before]
    for day in range(2, 200):
        assert (before in points) is (day <= 181), day

        points.insert(0, backup(day, "a", "old"))
        kept = retention.points_to_keep(points, only_periods(daily=2, weekly=0), "databases")
        points = [each for each in points if each.id in kept]


def _by_hand(backup: Point, *, keep_days: int | None = None, note: str = "") -> Point:
    keep_until = None if keep_days is None else backup.created + timedelta(days=keep_days)
    return replace(backup, summary=backup.summary.replace(manual=True, keep_until=keep_until, note=note))


def test_every_point_of_three_days_is_kept_beside_the_configured_periods() -> None:
    points = _points(list(range(0, 240, 6)))
    by_period = retention.points_to_keep(points, only_periods(daily=5, weekly=0), "databases")

    retained = retention.points_to_keep(points, RetentionPolicy(daily=5, weekly=0, monthly=0), "databases")

    assert retained == {backup.id: "within 3 d" for backup in points[:12]} | by_period


@pytest.mark.parametrize(
    ("age_days", "keep_days", "is_kept"),
    [
        (13, None, True),
        (14, None, False),
        (89, 90, True),
        (90, 90, False),
        (6, 5, False),
    ],
)
def test_point_made_by_hand_is_kept_until_it_expires(age_days: int, keep_days: int | None, is_kept: bool) -> None:
    newest, old = _points([0, 24 * age_days])
    rules = RetentionPolicy(daily=1, weekly=0, monthly=0)

    retained = retention.points_to_keep([newest, _by_hand(old, keep_days=keep_days)], rules, "databases")

    assert (old.id in retained) is is_kept


def test_reason_has_the_expiry_and_a_printable_note() -> None:
    backup = _by_hand(point(NOON), note="upgrade\x1b")
    until = f"{NOON + timedelta(days=14):%Y-%m-%dT%H:%M:%SZ}"

    retained = retention.points_to_keep([backup], RetentionPolicy(), "databases")

    assert retained == {backup.id: f"made by hand, until {until}: upgrade\N{REPLACEMENT CHARACTER}"}


def test_date_of_a_database_point_does_not_expire_a_cluster_point() -> None:
    later = _by_hand(point(NOON.replace(year=9999, month=12, day=31)))
    newest = point(NOON, [source("datastore")])
    pinned = _by_hand(point(NOON - timedelta(days=5), [source("datastore")]))

    assert pinned.id in retention.points_to_keep(
        [later, newest, pinned], RetentionPolicy(daily=1, weekly=0), "databases"
    )


@pytest.mark.parametrize("duration", [3, "6m", "2y", -1])
def test_mistaken_duration_is_refused(duration: object) -> None:
    with pytest.raises(ValueError, match=r"expected .*duration"):
        RetentionPolicy.model_validate({"within": duration})
