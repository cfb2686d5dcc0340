"""Selecting the archives that a restore uses."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.backup.browse.inspect_points import describe_state
from drkit.common.errors import NoSuchPoint, PreflightFailed
from drkit.config.model import Config
from drkit.config.sections import CnpgDatabase, Secret, VaultConfig
from drkit.sources.kinds import expected_sources_if_any
from drkit.vault.points.model import Point, superseded_points
from drkit.vault.points.retention import points_to_keep
from drkit.vault.points.selection import ExpectedSources, align_with_source, select_newest, select_point
from tests.support.builders import NOON, descriptor, failed, point, source
from tests.support.vault.retention import only_periods

HOUR = timedelta(hours=1)
A = "database/a"
B = "database/b"


def _selected_points(points: list[Point], hours_ago: int | None = None) -> dict[str, str]:
    at = None if hours_ago is None else NOON - hours_ago * HOUR
    return {choice.source.name: choice.point.id for choice in select_newest(points, at=at).chosen}


def test_each_source_comes_from_its_newest_complete_backup() -> None:
    newest = point(NOON, [source(A)])
    older = point(NOON - HOUR, [source(A), source("manifests")])
    assert _selected_points([newest, older]) == {A: newest.id, "manifests": older.id}


def test_points_after_the_requested_time_are_excluded() -> None:
    points = [point(NOON - number * HOUR, [source(A)]) for number in range(4)]
    assert _selected_points(points, 2) == {A: points[2].id}


def test_sources_read_after_the_requested_time_are_excluded() -> None:
    """A dump reflects the time at which it started; other sources count from the time they ended."""
    times = {"started": "2026-03-01T12:40:00Z", "ended": "2026-03-01T12:50:00Z"}
    newest = point(NOON, [source(A, **times), source("manifests", **times)])
    older = point(NOON - HOUR, [source(A)])

    def selected_at(minutes: int) -> dict[str, str]:
        found = select_newest([newest, older], at=NOON + timedelta(minutes=minutes))
        return {choice.source.name: choice.point.id for choice in found.chosen}

    assert selected_at(20) == {A: older.id}
    assert selected_at(45) == {A: newest.id}
    assert selected_at(55) == {A: newest.id, "manifests": newest.id}


def test_using_an_incomplete_point_causes_a_warning() -> None:
    chosen = select_newest([point(NOON, [source(A), failed(B)])])
    assert any("incomplete" in warning and f"{B} failed" in warning for warning in chosen.warnings)


def test_falling_back_to_an_older_point_causes_a_warning() -> None:
    newest = point(NOON, [source(A), failed(B)])
    older = point(NOON - HOUR, [source(A), source(B)])
    chosen = select_newest([newest, older])
    assert _selected_points([newest, older]) == {A: newest.id, B: older.id}
    assert any(B in warning and older.id in warning and newest.id in warning for warning in chosen.warnings)


def test_missing_archive_falls_back_to_an_older_point() -> None:
    newest = point(NOON, [source(A), source(B)], missing=[B])
    older = point(NOON - HOUR, [source(A), source(B)])
    assert _selected_points([newest, older]) == {A: newest.id, B: older.id}
    assert any("missing or changed" in warning for warning in select_newest([newest, older]).warnings)


def test_dropped_database_is_restored_only_by_name_or_time() -> None:
    older = point(NOON - HOUR, [source(A), source(B)])
    newest = point(NOON, [source(A)])
    selected = select_newest([newest, older], expected=ExpectedSources())
    assert [choice.source.name for choice in selected.chosen] == [A]
    assert any(f"{B} is skipped" in warning for warning in selected.warnings)
    assert _selected_points([newest, older]) == {A: newest.id, B: older.id}
    named = select_newest([newest, older], only=[B], expected=ExpectedSources())
    assert [choice.source.name for choice in named.chosen] == [B]
    by_kind = select_newest([newest, older], only=["databases"], expected=ExpectedSources())
    assert [choice.source.name for choice in by_kind.chosen] == [A]
    assert any(B in warning and "select it by that name" in warning for warning in by_kind.warnings)
    earlier = select_newest([newest, older], at=NOON - HOUR, expected=ExpectedSources())
    assert len(earlier.chosen) == 2


def test_roles_of_an_unreachable_server_do_not_count_as_dropped() -> None:
    unreachable = "globals/postgres/main-db"
    reachable = "globals/shop/shop-db"
    older = point(NOON - HOUR, [source(unreachable), source(reachable)])
    newest = point(NOON, [failed("database/postgres/main-db"), source(reachable)])
    selected = select_newest([newest, older], expected=ExpectedSources())
    assert {choice.source.name for choice in selected.chosen} == {unreachable, reachable}


def test_configuration_without_sources_treats_none_as_dropped() -> None:
    """The verification pod configures only vaults, and each namespace has its own points."""
    vault = {"databases": VaultConfig(url="/srv/vault", passphrase=Secret(env="PASSPHRASE"))}
    assert expected_sources_if_any(Config(vaults=vault)) is None
    assert expected_sources_if_any(Config(vaults=vault, databases=[CnpgDatabase(cnpg="postgres/main-db")])) is not None


def test_complete_points_cause_no_warnings() -> None:
    points = [point(NOON, [source(A)]), point(NOON - HOUR, [source(A), source("manifests")])]
    assert select_newest(points).warnings == ()


@pytest.mark.parametrize(("hours_ago", "message"), [(None, "yet"), (9, "by that time")])
def test_no_matching_backup_is_an_error(hours_ago: int | None, message: str) -> None:
    points = [] if hours_ago is None else [point(NOON, [source(A)])]
    with pytest.raises(NoSuchPoint, match=message):
        _selected_points(points, hours_ago)


_POINTS = st.lists(
    st.tuples(
        st.integers(0, 20),
        st.dictionaries(st.sampled_from("abcd"), st.sampled_from(["complete", "failed", "missing"]), min_size=1),
    ),
    min_size=1,
    max_size=8,
    unique_by=lambda run: run[0],
)


@given(_POINTS, st.integers(-1, 21))
def test_recovery_set_has_the_newest_complete_backups_at_any_time(
    runs: list[tuple[int, dict[str, str]]], hours_ago: int
) -> None:
    points = [
        point(
            NOON - hours * HOUR,
            [
                failed(f"database/{name}") if status == "failed" else source(f"database/{name}")
                for name, status in statuses.items()
            ],
            missing=[f"database/{name}" for name, status in statuses.items() if status == "missing"],
        )
        for hours, statuses in sorted(runs, key=lambda run: run[0])
    ]

    expected: dict[str, int] = {}
    for hours, statuses in runs:
        for name, status in statuses.items():
            if status == "complete" and hours >= hours_ago:
                expected[f"database/{name}"] = min(hours, expected.get(f"database/{name}", 99))

    if not expected:
        with pytest.raises(NoSuchPoint):
            _selected_points(points, hours_ago)
    else:
        expected_times = {name: (NOON - hours * HOUR) for name, hours in expected.items()}
        chosen = select_newest(points, at=NOON - hours_ago * HOUR).chosen
        assert {choice.source.name: choice.point.created for choice in chosen} == expected_times


def test_files_and_manifests_come_from_the_point_of_the_datastore() -> None:
    """The token and object counts must match the snapshot, even if newer ones exist."""
    files = "server-files/mgr"
    new_files = "server-files/new"
    newest = point(NOON, [failed("datastore"), source(files), source(new_files), source("manifests"), source(A)])
    older = point(NOON - HOUR, [source("datastore"), source(files), source("manifests"), source(A)])
    chosen = align_with_source(select_newest([newest, older]), "datastore", {"server-files", "manifests"})
    assert {choice.source.name: choice.point.id for choice in chosen.chosen} == {
        "datastore": older.id,
        files: older.id,
        new_files: newest.id,
        "manifests": older.id,
        A: newest.id,
    }
    without = select_newest([newest])
    assert align_with_source(without, "datastore", {"server-files"}) == without


def test_explicit_point_provides_only_its_own_sources() -> None:
    chosen = select_point(point(NOON, [source(A), source(B)]), allow_data_loss=False)
    assert [choice.source.name for choice in chosen.chosen] == [A, B]
    assert chosen.warnings == ()


def test_incomplete_point_must_be_accepted_explicitly() -> None:
    incomplete = point(NOON, [source(A), failed(B)])
    with pytest.raises(PreflightFailed, match=f"{B} failed") as refused:
        select_point(incomplete, allow_data_loss=False)
    assert "--allow-data-loss" in refused.value.hint
    chosen = select_point(incomplete, allow_data_loss=True)
    assert [choice.source.name for choice in chosen.chosen] == [A]
    assert len(chosen.warnings) == 1


def test_only_requested_sources_must_be_complete() -> None:
    incomplete = point(NOON, [source("manifests"), failed(B)])
    assert [
        choice.source.name for choice in select_point(incomplete, only=["manifests"], allow_data_loss=False).chosen
    ] == ["manifests"]
    with pytest.raises(PreflightFailed, match=f"{B} failed"):
        select_point(incomplete, only=["database"], allow_data_loss=False)


def test_pruned_sources_are_not_reported_as_damage() -> None:
    sources = [source("manifests", vault="cluster"), source(A)]
    nightly = replace(point(NOON, sources, missing=[A]), pruned_vaults=frozenset({"databases"}))
    assert (nightly.complete, nightly.pruned_sources, describe_state(nightly)) == (False, (A,), "partly pruned")
    with pytest.raises(PreflightFailed, match=f"{A} was removed by retention") as refused:
        select_point(nightly, allow_data_loss=False)
    assert "--at 2026-03-01T12:00:00Z" in refused.value.hint
    damaged = replace(nightly, pruned_vaults=frozenset())
    assert (damaged.pruned_sources, describe_state(damaged)) == ((), "INCOMPLETE")


def test_only_option_lists_available_sources_if_none_match() -> None:
    with pytest.raises(NoSuchPoint, match=f"no complete backup of database/x .*available: {A}"):
        select_newest([point(NOON, [source(A)])], only=["database/x"])
    with pytest.raises(NoSuchPoint, match=B):
        select_point(point(NOON, [source(A), failed(B)]), only=[B], allow_data_loss=True)


def test_only_option_selects_exactly_the_named_sources() -> None:
    points = [point(NOON, [source(A), source(B), source("manifests")])]
    chosen = select_newest(points, only=[A, "manifests"]).chosen
    assert [choice.source.name for choice in chosen] == [A, "manifests"]


def test_point_of_an_undo_is_no_backup_and_expires() -> None:
    def sealed(days: float, *names: str, before_undo: bool) -> Point:
        contents = descriptor(NOON - timedelta(days=days), [source(f"database/{name}") for name in names])
        return Point(contents.replace(before_undo=before_undo).summarize(), {})

    backup = sealed(0.1, "a", "b", before_undo=False)
    points = [sealed(0, "a", before_undo=True), backup, *(sealed(days, "c", before_undo=True) for days in (179, 181))]
    selection = select_newest(points, expected=ExpectedSources())
    assert ([choice.point for choice in selection.chosen], selection.warnings) == ([backup, backup], ())
    kept = points_to_keep(points, only_periods(daily=1), backup.sources[0].vault)
    assert [kept.get(point.id) for point in points] == ["saved by an undo", "daily 1", "saved by an undo", None]


@pytest.mark.parametrize(("days", "reason"), [(0.1, "last before a restore"), (31, None)])
def test_first_backups_of_a_restored_cluster_do_not_displace_the_last_of_the_old(days: float, reason: str) -> None:
    points = [
        Point(descriptor(NOON - timedelta(days=age), [source(A)]).replace(restored_by=restore).summarize(), {})
        for age, restore in ((0, "restore"), (days, ""), (days + 0.1, ""))
    ]
    kept = points_to_keep(points, only_periods(daily=1, weekly=0), points[0].sources[0].vault)
    assert [kept.get(point.id) for point in points] == ["daily 1", reason, None]


@pytest.mark.parametrize(("restores", "superseded"), [(("", "a", "", "a"), [0, 2]), (("", ""), []), (("b", "a"), [1])])
def test_last_restore_supersedes_the_earlier_clusters(restores: tuple[str, ...], superseded: list[int]) -> None:
    points = [Point(descriptor().summarize().replace(restored_by=restore), {}) for restore in restores]
    assert superseded_points(points) == [points[number] for number in superseded]
