"""Selecting the archives that a restore uses."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cli.points import state
from drkit.config.model import CnpgDatabase, Config, Secret, VaultConfig
from drkit.errors import NoSuchPoint, PreflightFailed
from drkit.points.gone import Configured, known_by
from drkit.points.select import aligned, exactly, matches, recovery_set
from tests.unit.builders import NOON, failed, point, source

if TYPE_CHECKING:
    from drkit.points.point import Point

HOUR = timedelta(hours=1)
A, B = "database/a", "database/b"


def _drawn(points: list[Point], hours_ago: int | None = None) -> dict[str, str]:
    at = None if hours_ago is None else NOON - hours_ago * HOUR
    return {choice.source.name: choice.point.id for choice in recovery_set(points, at=at).chosen}


def test_each_source_comes_from_its_newest_whole_copy() -> None:
    newest, older = point(NOON, [source(A)]), point(NOON - HOUR, [source(A), source("manifests")])
    assert _drawn([newest, older]) == {A: newest.id, "manifests": older.id}


def test_a_time_excludes_what_came_after_it() -> None:
    points = [point(NOON - number * HOUR, [source(A)]) for number in range(4)]
    assert _drawn(points, 2) == {A: points[2].id}


def test_what_was_read_after_the_time_is_not_drawn_on() -> None:
    """A dump reflects the time at which it started; other sources count from the time they ended."""
    times = {"started": "2026-03-01T12:40:00Z", "ended": "2026-03-01T12:50:00Z"}
    newest, older = point(NOON, [source(A, **times), source("manifests", **times)]), point(NOON - HOUR, [source(A)])

    def selected_at(minutes: int) -> dict[str, str]:
        found = recovery_set([newest, older], at=NOON + timedelta(minutes=minutes))
        return {choice.source.name: choice.point.id for choice in found.chosen}

    assert selected_at(20) == {A: older.id}
    assert selected_at(45) == {A: newest.id}
    assert selected_at(55) == {A: newest.id, "manifests": newest.id}


def test_an_incomplete_point_is_named_where_it_is_drawn_on() -> None:
    chosen = recovery_set([point(NOON, [source(A), failed(B)])])
    assert any("incomplete" in warning and f"{B} failed" in warning for warning in chosen.warnings)


def test_a_source_that_failed_lately_is_named() -> None:
    newest, older = point(NOON, [source(A), failed(B)]), point(NOON - HOUR, [source(A), source(B)])
    chosen = recovery_set([newest, older])
    assert _drawn([newest, older]) == {A: newest.id, B: older.id}
    assert any(B in warning and older.id in warning and newest.id in warning for warning in chosen.warnings)


def test_an_archive_that_is_gone_is_not_drawn_on() -> None:
    newest, older = point(NOON, [source(A), source(B)], missing=[B]), point(NOON - HOUR, [source(A), source(B)])
    assert _drawn([newest, older]) == {A: newest.id, B: older.id}
    assert any("missing or changed" in warning for warning in recovery_set([newest, older]).warnings)


def test_what_was_dropped_does_not_come_back_unasked() -> None:
    older, newest = point(NOON - HOUR, [source(A), source(B)]), point(NOON, [source(A)])
    selected = recovery_set([newest, older], known=Configured())
    assert [choice.source.name for choice in selected.chosen] == [A]
    assert any(f"{B} is skipped" in warning for warning in selected.warnings)
    assert _drawn([newest, older]) == {A: newest.id, B: older.id}
    named = recovery_set([newest, older], only=[B], known=Configured())
    assert [choice.source.name for choice in named.chosen] == [B]
    by_kind = recovery_set([newest, older], only=["databases"], known=Configured())
    assert [choice.source.name for choice in by_kind.chosen] == [A]
    assert any(f"--only {B}" in warning for warning in by_kind.warnings), "whoever meant it is told how"
    earlier = recovery_set([newest, older], at=NOON - HOUR, known=Configured())
    assert len(earlier.chosen) == 2


def test_a_server_that_could_not_be_asked_keeps_its_roles() -> None:
    unreachable, reachable = "globals/postgres/main-db", "globals/shop/shop-db"
    older = point(NOON - HOUR, [source(unreachable), source(reachable)])
    newest = point(NOON, [failed("database/postgres/main-db"), source(reachable)])
    selected = recovery_set([newest, older], known=Configured())
    assert {choice.source.name for choice in selected.chosen} == {unreachable, reachable}


def test_a_configuration_that_names_no_sources_takes_none_for_gone() -> None:
    """The verification pod configures only vaults, and each namespace has its own points."""
    vault = {"databases": VaultConfig(url="/srv/vault", passphrase=Secret(env="PASSPHRASE"))}
    assert known_by(Config(vaults=vault)) is None
    assert known_by(Config(vaults=vault, databases=[CnpgDatabase(cnpg="postgres/main-db")])) is not None


def test_whole_points_give_no_warnings() -> None:
    points = [point(NOON, [source(A)]), point(NOON - HOUR, [source(A), source("manifests")])]
    assert recovery_set(points).warnings == ()


@pytest.mark.parametrize(("hours_ago", "says"), [(None, "yet"), (9, "by that time")])
def test_nothing_backed_up_is_an_error(hours_ago: int | None, says: str) -> None:
    points = [] if hours_ago is None else [point(NOON, [source(A)])]
    with pytest.raises(NoSuchPoint, match=says):
        _drawn(points, hours_ago)


_POINTS = st.lists(
    st.tuples(
        st.integers(0, 20),
        st.dictionaries(st.sampled_from("abcd"), st.sampled_from(["whole", "failed", "gone"]), min_size=1),
    ),
    min_size=1,
    max_size=8,
    unique_by=lambda run: run[0],
)


@given(_POINTS, st.integers(-1, 21))
def test_the_recovery_set_is_the_newest_whole_copy_by_then(
    made: list[tuple[int, dict[str, str]]], hours_ago: int
) -> None:
    points = [
        point(
            NOON - hours * HOUR,
            [
                failed(f"database/{name}") if status == "failed" else source(f"database/{name}")
                for name, status in statuses.items()
            ],
            missing=[f"database/{name}" for name, status in statuses.items() if status == "gone"],
        )
        for hours, statuses in sorted(made, key=lambda run: run[0])
    ]
    expected: dict[str, int] = {}
    for hours, statuses in made:
        for name, status in statuses.items():
            if status == "whole" and hours >= hours_ago:
                expected[f"database/{name}"] = min(hours, expected.get(f"database/{name}", 99))
    if not expected:
        with pytest.raises(NoSuchPoint):
            _drawn(points, hours_ago)
    else:
        expected_times = {name: (NOON - hours * HOUR) for name, hours in expected.items()}
        chosen = recovery_set(points, at=NOON - hours_ago * HOUR).chosen
        assert {choice.source.name: choice.point.created for choice in chosen} == expected_times


def test_what_belongs_to_a_datastore_comes_from_its_point() -> None:
    """The token and object counts must match the snapshot, even if newer ones exist."""
    files, new_files = "server-files/mgr", "server-files/new"
    newest = point(NOON, [failed("datastore"), source(files), source(new_files), source("manifests"), source(A)])
    older = point(NOON - HOUR, [source("datastore"), source(files), source("manifests"), source(A)])
    chosen = aligned(recovery_set([newest, older]), "datastore", {"server-files", "manifests"})
    assert {choice.source.name: choice.point.id for choice in chosen.chosen} == {
        "datastore": older.id,
        files: older.id,
        new_files: newest.id,
        "manifests": older.id,
        A: newest.id,
    }
    without = recovery_set([newest])
    assert aligned(without, "datastore", {"server-files"}) == without


def test_one_point_is_taken_alone() -> None:
    chosen = exactly(point(NOON, [source(A), source(B)]), accept_incomplete=False)
    assert [choice.source.name for choice in chosen.chosen] == [A, B]
    assert chosen.warnings == ()


def test_an_incomplete_point_has_to_be_accepted() -> None:
    incomplete = point(NOON, [source(A), failed(B)])
    with pytest.raises(PreflightFailed, match=f"{B} failed") as refused:
        exactly(incomplete, accept_incomplete=False)
    assert "--accept-incomplete" in refused.value.hint
    chosen = exactly(incomplete, accept_incomplete=True)
    assert [choice.source.name for choice in chosen.chosen] == [A]
    assert len(chosen.warnings) == 1


def test_what_is_asked_for_has_to_be_whole_and_nothing_else() -> None:
    incomplete = point(NOON, [source("manifests"), failed(B)])
    assert [choice.source.name for choice in exactly(incomplete, only=["manifests"], accept_incomplete=False).chosen] == [
        "manifests"
    ]
    with pytest.raises(PreflightFailed, match=f"{B} failed"):
        exactly(incomplete, only=["database"], accept_incomplete=False)


def test_what_retention_removed_is_no_damage() -> None:
    sources = [source("manifests", vault="cluster"), source(A)]
    nightly = replace(point(NOON, sources, missing=[A]), thinned=frozenset({"databases"}))
    assert (nightly.complete, nightly.removed, state(nightly)) == (False, (A,), "partly pruned")
    with pytest.raises(PreflightFailed, match=f"{A} was removed by retention") as refused:
        exactly(nightly, accept_incomplete=False)
    assert "--at 2026-03-01T12:00:00Z" in refused.value.hint
    damaged = replace(nightly, thinned=frozenset())
    assert (damaged.removed, state(damaged)) == ((), "INCOMPLETE")


def test_only_names_what_there_is_when_it_finds_nothing() -> None:
    with pytest.raises(NoSuchPoint, match=f"no complete backup of database/x .*available: {A}"):
        recovery_set([point(NOON, [source(A)])], only=["database/x"])
    with pytest.raises(NoSuchPoint, match=B):
        exactly(point(NOON, [source(A), failed(B)]), only=[B], accept_incomplete=True)


def test_only_keeps_what_it_names() -> None:
    points = [point(NOON, [source(A), source(B), source("manifests")])]
    chosen = recovery_set(points, only=[A, "manifests"]).chosen
    assert [choice.source.name for choice in chosen] == [A, "manifests"]


@pytest.mark.parametrize(
    ("name", "wanted", "meant"),
    [
        ("database/postgres/main-db/docfast", "database/postgres/main-db/docfast", True),
        ("database/postgres/main-db/docfast", "database/main-db/docfast", True),
        ("database/postgres/main-db/docfast", "database/docfast", True),
        ("database/postgres/main-db/docfast", "databases/docfast", True),
        ("database/postgres/main-db/docfast", "database", True),
        ("database/postgres/main-db/docfast", "databases", True),
        ("database/postgres/main-db/docfast_staging", "database/docfast", False),
        ("database/postgres/main-db/docfast", "database/fast", False),
        ("database/postgres/main-db/docfast", "database/main-db", False),
        ("database/postgres/main-db/docfast", "docfast", False),
        ("database/billing", "manifests", False),
        ("globals/billing", "globals", True),
        ("globals/billing", "databases", True),
        ("globals/billing", "globals/billing", True),
        ("globals/billing", "databases/billing", False),
        ("globals/billing", "database/billing", False),
        ("manifests", "manifests", True),
        ("manifests", "databases", False),
        ("database/a b/{x}", "database/{x}", True),
    ],
)
def test_only_means_a_kind_or_a_name_or_its_end(name: str, wanted: str, *, meant: bool) -> None:
    assert matches(source(name), wanted) is meant
