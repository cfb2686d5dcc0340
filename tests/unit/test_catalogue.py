"""Tests for building the catalog of recovery points from vault listings."""

from __future__ import annotations

from datetime import timedelta

import pytest

from drkit import state
from drkit.backup import sealing
from drkit.errors import NoSuchPoint, VerificationFailed, WrongKey
from drkit.points import catalogue as catalogues
from drkit.points.descriptor import FAILED, OK, PARTIAL, Verification, encode_verification
from tests.contract.memory_vault import MemoryVault
from tests.unit import builders
from tests.unit.builders import NOON
from tests.unit.filled import Vaults


def test_a_point_in_two_vaults_is_one() -> None:
    store = Vaults()
    point = store.seal(NOON, ("cluster", "databases"))
    (found,) = store.catalogue().points
    assert (found.id, found.complete, set(found.vaults)) == (point, True, {"cluster", "databases"})


def test_points_are_listed_newest_first() -> None:
    store = Vaults()
    ids = [
        store.seal(NOON - timedelta(hours=1)),
        store.seal(NOON, ("cluster",)),
        store.seal(NOON - timedelta(hours=2), ("cluster", "databases")),
    ]
    assert [point.id for point in store.catalogue().points] == [ids[1], ids[0], ids[2]]
    assert store.catalogue().find("latest").id == ids[1]


def test_an_archive_that_is_gone_makes_its_point_incomplete() -> None:
    store = Vaults()
    point = store.seal(NOON, ("cluster", "databases"))
    del store.archives["databases"][f"docfast.{point}.databases-source"]
    (found,) = store.catalogue().points
    assert not found.complete
    assert found.missing == ("database/databases",)
    assert [source.name for source in found.whole_sources] == ["database/cluster"]


@pytest.mark.parametrize(
    ("statuses", "drawn", "complete"),
    [
        ((OK, OK), "cluster", True),
        ((FAILED, OK), "databases", True),
        ((PARTIAL, OK), "databases", True),
        ((OK, FAILED), "cluster", True),
        ((FAILED, PARTIAL), "databases", False),
        ((PARTIAL, PARTIAL), "cluster", False),
    ],
)
def test_the_best_of_several_archives_is_drawn_on(statuses: tuple[str, str], drawn: str, complete: bool) -> None:
    """A complete copy beats a partial one; the first vault wins a tie."""
    store = Vaults()
    sealed = store.seal_twice(*statuses)
    (point,) = store.catalogue().points
    assert [(source.name, source.vault) for source in point.sources] == [("datastore", drawn)]
    assert point.complete is sealed.complete is complete
    incomplete = {vault for vault, status in zip(store.archives, statuses, strict=True) if status != OK}
    assert set(point.incomplete_in) == set(sealed.incomplete_in) == incomplete
    assert [source.vault for source in point.drawn_on(sealed).sources] == [drawn]


def test_a_vault_that_is_gone_or_silent_is_passed_over() -> None:
    """Only the emptied vault counts as incomplete."""
    store = Vaults()
    store.seal_twice(OK, OK)
    store.archives["cluster"].clear()
    (point,) = store.catalogue().points
    assert (point.complete, point.missing, point.incomplete_in) == (True, (), ("cluster",))
    assert [source.vault for source in point.whole_sources] == ["databases"]
    (point,) = store.catalogue("databases").points
    assert (point.complete, point.incomplete_in, point.silent) == (True, (), frozenset({"cluster"}))
    assert [source.vault for source in point.whole_sources] == ["databases"]
    assert [source.vault for source in point.part("databases")] == ["databases"]


def test_an_archive_under_the_same_name_does_not_stand_in() -> None:
    store = Vaults()
    point = store.seal(NOON)
    store.archives["databases"][f"docfast.{point}.databases-source"] = "another"
    assert store.catalogue().points[0].missing == ("database/databases",)


def test_a_vault_that_did_not_answer_proves_nothing_missing() -> None:
    store = Vaults()
    store.seal(NOON, ("cluster", "databases"))
    assert store.catalogue("cluster").points[0].complete


def test_a_changed_comment_is_a_problem_and_no_point() -> None:
    store = Vaults()
    good, bad = store.seal(NOON), store.seal(NOON - timedelta(hours=1))
    store.comments["databases"][f"docfast.{bad}.point"] = "drkit1.AAAA.BBBB"
    catalog = store.catalogue()
    assert [point.id for point in catalog.points] == [good]
    (problem,) = catalog.problems
    assert isinstance(problem, VerificationFailed)
    assert bad in problem.message
    assert "vault databases" in problem.message


def test_the_other_vault_still_gives_the_point() -> None:
    store = Vaults()
    point = store.seal(NOON, ("cluster", "databases"))
    store.comments["cluster"][f"docfast.{point}.point"] = ""
    catalog = store.catalogue()
    assert [set(listed.vaults) for listed in catalog.points] == [{"databases"}]
    assert len(catalog.problems) == 1


def test_a_summary_under_another_points_name_is_refused() -> None:
    store = Vaults()
    old, new = store.seal(NOON - timedelta(hours=1)), builders.point_id(NOON)
    store.put("databases", f"docfast.{new}.point", store.comments["databases"][f"docfast.{old}.point"])
    catalog = store.catalogue()
    assert [point.id for point in catalog.points] == [old]
    assert isinstance(catalog.problems[0], VerificationFailed)


def test_a_foreign_key_is_a_problem_of_its_kind() -> None:
    store = Vaults()
    store.seal(NOON, key=builders.signer(2))
    catalog = store.catalogue()
    assert catalog.points == ()
    assert isinstance(catalog.problems[0], WrongKey)
    with pytest.raises(WrongKey):
        catalog.find("latest")


def test_the_cache_forgets_descriptors_with_their_points() -> None:
    vault = MemoryVault()
    vault.create()
    for created in (NOON, NOON + timedelta(hours=1), NOON + timedelta(hours=2)):
        sealing.store(vault, sealing.sign("docfast", builders.descriptor(created), created, builders.signer()))
    cache = state.cache_dir() / "descriptors"
    assert len(list(cache.iterdir())) == 3
    vault.delete([vault.archives()[0].name])
    catalogues.listing("docfast", vault)
    assert {entry.stem for entry in cache.iterdir()} == {entry.archive_id for entry in vault.archives()}


def test_archives_of_a_run_that_never_sealed_are_no_point() -> None:
    store = Vaults()
    store.seal(NOON)
    leftover = f"docfast.{builders.point_id(NOON + timedelta(hours=1))}.databases-source"
    store.put("databases", leftover)
    store.put("databases", "by hand")
    store.put("databases", f"other.{builders.point_id(NOON)}.databases-source")
    catalog = store.catalogue()
    assert len(catalog.points) == 1
    assert catalog.unsealed == {"cluster": (), "databases": (leftover,)}


def test_the_deepest_and_newest_verification_counts() -> None:
    store = Vaults()
    point = store.seal(NOON)
    for day, level in (("02", "restored"), ("03", "restored"), ("04", "checksums")):
        record = Verification(f"2026-03-{day}T00:00:00Z", level)
        store.put(
            "databases",
            f"docfast.{point}.verified-202603{day}T000000Z",
            encode_verification(point, record, builders.signer()),
        )
    assert store.catalogue().points[0].verified == Verification("2026-03-03T00:00:00Z", "restored")


def test_records_of_verifications_add_up() -> None:
    """A point is verified once all its sources are, as of the oldest of those verifications."""
    store = Vaults()
    point = store.seal(NOON, ("cluster", "databases"))
    for day, level, taken, verified in (
        ("02", "restored", (0,), None),
        ("03", "checksums", (1,), Verification("2026-03-02T00:00:00Z", "checksums")),
        ("04", "restored", (1,), Verification("2026-03-02T00:00:00Z", "restored")),
        ("05", "checksums", None, Verification("2026-03-02T00:00:00Z", "restored")),
    ):
        record = encode_verification(point, Verification(f"2026-03-{day}T00:00:00Z", level, taken), builders.signer())
        for vault in store.archives:
            store.put(vault, f"docfast.{point}.verified-202603{day}T000000Z", record)
        assert store.catalogue().points[0].verified == verified
    assert len(store.catalogue().points[0].verifications) == 4


def test_a_copy_that_nobody_read_is_not_proven_by_another() -> None:
    store = Vaults()
    sealed = store.seal_twice(OK, OK)
    record = (
        store.catalogue()
        .points[0]
        .verification("2026-03-02T00:00:00Z", "restored", store.catalogue().points[0].whole_sources)
    )
    assert record.sources == (0,)
    store.put(
        "databases",
        f"docfast.{sealed.id}.verified-20260302T000000Z",
        encode_verification(sealed.id, record, builders.signer()),
    )
    assert store.catalogue().points[0].verified == Verification("2026-03-02T00:00:00Z", "restored")
    store.archives["cluster"].clear()
    (point,) = store.catalogue().points
    assert (point.complete, point.verified) == (True, None)


@pytest.mark.parametrize("comment", ["", "no JSON", "drkit1-verified.W10=.AAAA", "[" * 200_000])
def test_what_is_no_record_of_a_verification_proves_nothing(comment: str) -> None:
    store = Vaults()
    point = store.seal(NOON)
    store.put("databases", f"docfast.{point}.verified-20260302T000000Z", comment)
    assert store.catalogue().points[0].verified is None


def test_a_verification_of_a_stranger_or_of_another_point_proves_nothing() -> None:
    store = Vaults()
    point, other = store.seal(NOON), store.seal(NOON - timedelta(days=1))
    record = Verification("2026-03-02T00:00:00Z", "restored")
    store.put(
        "databases",
        f"docfast.{point}.verified-20260302T000000Z",
        encode_verification(point, record, builders.signer(9)),
    )
    store.put(
        "databases", f"docfast.{point}.verified-20260303T000000Z", encode_verification(other, record, builders.signer())
    )
    assert all(found.verified is None for found in store.catalogue().points)


def test_a_point_is_found_by_the_beginning_of_its_id() -> None:
    store = Vaults()
    one = store.seal(NOON)
    other = store.seal(NOON - timedelta(days=1))
    catalog = store.catalogue()
    assert catalog.find(one[:9]).id == one
    assert catalog.find(other).id == other
    with pytest.raises(NoSuchPoint, match="2 recovery points"):
        catalog.find("20260")
    with pytest.raises(NoSuchPoint, match="no recovery point"):
        catalog.find("1999")


def test_an_empty_vault_has_no_latest_point() -> None:
    with pytest.raises(NoSuchPoint) as caught:
        Vaults().catalogue().find("latest")
    assert "drkit backup" in caught.value.hint
