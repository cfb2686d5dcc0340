"""Tests for the balanced and stable distribution of databases over pods."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from drkit.common.config.shares import assign_shares

NAMES = st.text(st.characters(min_codepoint=33, max_codepoint=0x17F), min_size=1, max_size=8)
SIZES = st.dictionaries(NAMES, st.one_of(st.just(0), st.integers(0, 10**13)), max_size=30)
SHARES = st.integers(1, 12)


def _assignments(shares: tuple[tuple[str, ...], ...]) -> dict[str, int]:
    return {name: index for index, share in enumerate(shares) for name in share}


@given(SIZES, SHARES, st.dictionaries(NAMES, st.integers(-2, 20), max_size=30))
def test_each_database_is_in_one_share_of_bounded_size(
    sizes: dict[str, int], shares: int, before: dict[str, int]
) -> None:
    """No share exceeds the average by more than the largest database."""
    found = assign_shares(sizes, shares, before)
    assert len(found) == shares
    assert sorted(name for share in found for name in share) == sorted(sizes)
    limit = sum(sizes.values()) / shares + max(sizes.values(), default=0)
    assert all(sum(sizes[name] for name in share) <= limit * (1 + 1e-9) for share in found)


@given(SIZES, SHARES, st.randoms(use_true_random=False))
def test_input_order_does_not_matter(sizes: dict[str, int], shares: int, chance: object) -> None:
    names = list(sizes)
    chance.shuffle(names)  # type: ignore[attr-defined]  # hypothesis gives a random.Random
    assert assign_shares({name: sizes[name] for name in names}, shares, {}) == assign_shares(sizes, shares, {})


@given(SIZES, SHARES)
def test_nothing_moves_if_nothing_changed(sizes: dict[str, int], shares: int) -> None:
    found = assign_shares(sizes, shares, {})
    assert assign_shares(sizes, shares, _assignments(found)) == found


@given(st.dictionaries(NAMES, st.just(1000), min_size=1, max_size=30), SHARES, st.sets(NAMES, max_size=5), st.data())
def test_databases_move_only_out_of_oversized_shares(
    sizes: dict[str, int], shares: int, new: set[str], data: st.DataObject
) -> None:
    before = _assignments(assign_shares(sizes, shares, {}))
    removed = data.draw(st.sets(st.sampled_from(sorted(sizes)), max_size=1))
    now = dict.fromkeys({*sizes, *new} - removed, 1000)
    after = _assignments(assign_shares(now, shares, before))
    moved = {name for name in after if name in before and after[name] != before[name]}
    limit = sum(now.values()) / shares + 1000
    crowded = {index for index in range(shares) if sum(1000 for name in now if before.get(name) == index) > limit}
    assert {before[name] for name in moved} <= crowded


def test_databases_of_unknown_size_are_spread_by_count() -> None:
    shares = assign_shares({f"db{number:03}": 0 for number in range(100)}, 10, {})
    assert {len(share) for share in shares} == {10}


def test_oversized_share_gives_up_its_smallest_databases() -> None:
    """The largest would cost the most to upload again."""
    before = {"a": 0, "b": 0, "c": 0, "d": 1}
    shares = assign_shares({"a": 100, "b": 90, "c": 1, "d": 1}, 2, before)
    assert shares == (("a", "b", "c"), ("d",))
    shares = assign_shares({"a": 100, "b": 100, "c": 100, "d": 1}, 3, dict.fromkeys("abcd", 0))
    assert shares[0] == ("a", "b")
