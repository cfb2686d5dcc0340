"""Tests for archive names and recovery point IDs."""

from __future__ import annotations

import re
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.vault.points import archive_names

_TEXT = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=150)
_MOMENTS = st.datetimes(datetime(1000, 1, 1), datetime(9999, 1, 1), timezones=st.just(UTC))  # noqa: DTZ001 - the bounds are naive by contract


@given(_TEXT, _TEXT, _MOMENTS)
def test_archive_name_round_trips(cluster: str, part: str, created: datetime) -> None:
    name = archive_names.ArchiveName(
        archive_names.slug(cluster), archive_names.new_point_id(created), archive_names.slug(part)
    )
    assert archive_names.parse_archive_name(str(name)) == name


@given(_TEXT)
def test_slug_has_only_safe_characters(text: str) -> None:
    assert re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_-]*", archive_names.slug(text), re.ASCII)
    assert len(archive_names.slug(text)) <= 69


@pytest.mark.parametrize(
    ("first", "second"),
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
def test_similar_texts_have_different_slugs(first: str, second: str) -> None:
    assert archive_names.slug(first) != archive_names.slug(second)


@given(st.sets(_TEXT.filter(lambda text: not re.fullmatch(r"[A-Za-z0-9_-]*", text)), max_size=30))
def test_slugs_of_unsafe_texts_are_unique(texts: set[str]) -> None:
    assert len({archive_names.slug(text) for text in texts}) == len(texts)


def test_safe_text_is_its_own_slug() -> None:
    assert archive_names.slug("docfast_staging-2") == "docfast_staging-2"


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
def test_foreign_archive_names_do_not_parse(name: str) -> None:
    assert archive_names.parse_archive_name(name) is None


@given(_MOMENTS)
def test_point_id_contains_its_time(created: datetime) -> None:
    assert archive_names.point_time(archive_names.new_point_id(created)) == created.replace(microsecond=0)


@given(_MOMENTS, _MOMENTS)
def test_point_ids_sort_by_time(first: datetime, second: datetime) -> None:
    if first.replace(microsecond=0) < second.replace(microsecond=0):
        assert archive_names.new_point_id(first) < archive_names.new_point_id(second)


@pytest.mark.parametrize("point", ["20260231T000000Z-abc123", "20260101T250000Z-abc123", "x", ""])
def test_invalid_point_id_has_no_time(point: str) -> None:
    assert archive_names.point_time(point) is None


def test_point_ids_from_the_same_second_differ() -> None:
    now = datetime.now(UTC)
    assert len({archive_names.new_point_id(now) for _ in range(50)}) == 50
