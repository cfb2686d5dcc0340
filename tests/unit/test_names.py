"""Tests for archive names and recovery point IDs."""

from __future__ import annotations

import re
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.points import names

_TEXT = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=150)
_MOMENTS = st.datetimes(datetime(1000, 1, 1), datetime(9999, 1, 1), timezones=st.just(UTC))  # noqa: DTZ001 - the bounds are naive by contract


@given(_TEXT, _TEXT, _MOMENTS)
def test_names_survive_the_way_through_text(cluster: str, part: str, created: datetime) -> None:
    name = names.ArchiveName(names.slug(cluster), names.new_point(created), names.slug(part))
    assert names.parse(str(name)) == name


@given(_TEXT)
def test_slug_has_safe_characters_alone(text: str) -> None:
    assert re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_-]*", names.slug(text), re.ASCII)
    assert len(names.slug(text)) <= 69


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("database/a", "database-a"),
        ("a/b", "a b"),
        ("{a}", "a"),
        ("a\nb", "a b"),
        ("数据", "数库"),
        ("x" * 60 + "1", "x" * 60 + "2"),
        ("/", "-"),
        ("-a", "a"),
    ],
)
def test_texts_that_look_alike_have_different_slugs(one: str, other: str) -> None:
    assert names.slug(one) != names.slug(other)


@given(st.sets(_TEXT.filter(lambda text: not re.fullmatch(r"[A-Za-z0-9_-]*", text)), max_size=30))
def test_slugs_of_unsafe_texts_are_unique(texts: set[str]) -> None:
    assert len({names.slug(text) for text in texts}) == len(texts)


def test_safe_texts_stay_readable() -> None:
    assert names.slug("docfast_staging-2") == "docfast_staging-2"


@pytest.mark.parametrize(
    "name",
    [
        "",
        "docfast",
        "docfast-2026-03-01",
        "a.20260301T120000Z-abc123.point.checkpoint",
        "a.20260301T120000Z-abc123.point\n",
        "a.20260301T120000Z-ABC123.point",
        "a/b.20260301T120000Z-abc123.point",
        ".20260301T120000Z-abc123.point",
    ],
)
def test_foreign_archives_are_not_taken_for_ours(name: str) -> None:
    assert names.parse(name) is None


@given(_MOMENTS)
def test_point_ids_tell_their_time(created: datetime) -> None:
    assert names.time_of(names.new_point(created)) == created.replace(microsecond=0)


@given(_MOMENTS, _MOMENTS)
def test_point_ids_sort_by_time(one: datetime, other: datetime) -> None:
    if one.replace(microsecond=0) < other.replace(microsecond=0):
        assert names.new_point(one) < names.new_point(other)


@pytest.mark.parametrize("point", ["20260231T000000Z-abc123", "20260101T250000Z-abc123", "x", ""])
def test_an_impossible_time_is_none(point: str) -> None:
    assert names.time_of(point) is None


def test_two_points_in_one_second_differ() -> None:
    now = datetime.now(UTC)
    assert len({names.new_point(now) for _ in range(50)}) == 50
