"""Detecting archives that are missing from a vault or were replaced."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from hypothesis import given
from hypothesis import strategies as st

from drkit.config.model import Keep
from drkit.points import pins, retention
from drkit.points.pins import Pins
from drkit.points.prune import not_due
from drkit.points.vanished import CHANGED, GONE, Looked, look
from tests.unit.builders import NOON, point_id
from tests.unit.filled import VERIFIER, Vaults

if TYPE_CHECKING:
    from datetime import datetime

    from drkit.points.catalogue import VaultListing

BOTH = ("cluster", "databases")
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


def looked(box: Vaults, remembered: dict[str, Pins] | None = None, keep: Keep | None = None) -> dict[str, Looked]:
    """Check the vaults against the archives that a machine has recorded (none by default)."""
    records = dict.fromkeys(box.archives, Pins()) | (remembered or {})
    return look("docfast", box.listings(), records, dict.fromkeys(box.archives, keep or Keep()), VERIFIER)


def missed(box: Vaults, remembered: dict[str, Pins] | None = None, keep: Keep | None = None) -> set[tuple[str, str]]:
    """Return the name and problem of each missing or changed archive."""
    return {(entry.archive, entry.what) for found in looked(box, remembered, keep).values() for entry in found.vanished}


def remembered(box: Vaults) -> dict[str, Pins]:
    """Return the records of a machine that lists the vaults now."""
    return {listing.vault: pins.of("docfast", listing) for listing in box.listings()}


def test_nothing_is_missed_where_nothing_is_gone() -> None:
    storage = Vaults()
    for age in range(3):
        storage.seal(NOON - age * DAY, BOTH)
    assert missed(storage) == missed(storage, remembered(storage)) == set()


def test_an_archive_that_a_descriptor_pins_is_missed() -> None:
    storage = Vaults()
    older, newer = storage.seal(NOON - DAY), storage.seal(NOON)
    for point in (older, newer):
        storage.remove("databases", point, "databases-source")
    storage.put("databases", f"docfast.{newer}.databases-source")
    assert missed(storage) == {
        (f"docfast.{older}.databases-source", GONE),
        (f"docfast.{newer}.databases-source", CHANGED),
    }


def test_a_point_that_is_gone_as_a_whole_is_missed_by_who_saw_it() -> None:
    storage = Vaults()
    storage.seal(NOON - DAY)
    point = storage.seal(NOON)
    records = remembered(storage)
    storage.remove("databases", point)
    assert missed(storage) == set()
    assert missed(storage, records) == {(f"docfast.{point}.{name}", GONE) for name in ("databases-source", "point")}


def test_a_part_that_is_gone_from_one_vault_is_missed_for_the_other() -> None:
    storage = Vaults()
    point = storage.seal(NOON, BOTH)
    storage.remove("databases", point)
    assert missed(storage) == {(f"docfast.{point}.databases-source", GONE)}


def test_a_descriptor_that_was_replaced_is_missed() -> None:
    storage = Vaults()
    point = storage.seal(NOON)
    records = remembered(storage)
    name = f"docfast.{point}.point"
    storage.put("databases", name, storage.comments["databases"][name])
    assert missed(storage, records) == {(name, CHANGED)}


def test_a_record_of_a_verification_is_missed() -> None:
    """Without the record, retention might prune the newest verified point."""
    storage = Vaults()
    point = storage.seal(NOON)
    name = f"docfast.{point}.verified-20260301T130000Z"
    storage.put("databases", name)
    records = remembered(storage)
    storage.remove("databases", point, "verified")
    assert missed(storage, records) == {(name, GONE)}


def test_what_was_seen_is_missed_under_a_key_that_is_believed_no_more() -> None:
    """Whether retention would have kept the point is unknown."""
    storage = Vaults()
    point = storage.seal(NOON)
    records = {name: Pins(record.archives) for name, record in remembered(storage).items()}
    storage.remove("databases", point)
    assert {archive for archive, _ in missed(storage, records)} == {
        f"docfast.{point}.databases-source",
        f"docfast.{point}.point",
    }


def test_what_retention_removes_anyway_is_not_missed() -> None:
    """Another machine pruned them, or a prune was interrupted after removing the descriptor."""
    storage = Vaults()
    first, second = storage.seal(NOON - 2 * HOUR, BOTH), storage.seal(NOON - HOUR, BOTH)
    storage.seal(NOON, BOTH)
    records = remembered(storage)
    storage.remove("databases", first)
    storage.remove("databases", second, "point")
    assert missed(storage, records, Keep(daily=1, weekly=0)) == set()


def test_what_is_accepted_is_not_missed_again() -> None:
    storage = Vaults()
    point = storage.seal(NOON)
    name = f"docfast.{point}.databases-source"
    records = {"databases": Pins(accepted={name: storage.archives["databases"][name]})}
    storage.remove("databases", point, "databases-source")
    assert missed(storage, records) == set()
    assert looked(storage, records)["databases"].accepted == records["databases"].accepted
    storage.put("databases", name)
    storage.archives["databases"][name] = records["databases"].accepted[name]
    assert not looked(storage, records)["databases"].accepted


def test_a_part_on_its_way_is_neither_missed_nor_debris() -> None:
    storage = Vaults()
    point = storage.seal(NOON - 3 * DAY, BOTH)
    storage.remove("databases", point, "point")
    assert missed(storage) == set()
    archive, dead = f"docfast.{point}.databases-source", f"docfast.{point_id(NOON - 4 * DAY)}.databases-source"
    assert not_due([archive, dead], looked(storage)["databases"]) == [dead]


def test_other_clusters_and_what_people_made_by_hand_are_their_own() -> None:
    storage = Vaults()
    storage.put("databases", "by hand")
    storage.put("databases", f"other.{point_id(NOON)}.point")
    assert remembered(storage)["databases"].archives == {}


_RUNS = st.lists(
    st.tuples(st.integers(1, 40), st.sampled_from([BOTH, ("databases",), ("cluster",)]), st.booleans(), st.booleans()),
    min_size=2,
    max_size=25,
)
_KEEP = st.builds(Keep, daily=st.integers(0, 3), weekly=st.integers(1, 3), yearly=st.integers(0, 2))


def prune(box: Vaults, keep: Keep) -> None:
    """Prune the vaults as another machine would."""
    points = box.catalogue().points
    for vault in BOTH:
        in_vault = [point for point in points if vault in point.vaults]
        kept = retention.keep(in_vault, keep, vault)
        for point in in_vault:
            if point.id not in kept:
                box.remove(vault, point.id)


def history(runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: Keep) -> tuple[Vaults, dict[str, Pins]]:
    """Replay the runs and return the vaults and a machine's records from its last listing."""
    storage, records, now = Vaults(), dict.fromkeys(BOTH, Pins()), NOON
    for hours, vaults, pruned, seen in runs:
        now += hours * HOUR
        storage.seal(now, vaults)
        if pruned:
            prune(storage, keep)
        if seen:
            records = remembered(storage)
    return storage, records


@given(_RUNS, _KEEP)
def test_what_another_machine_prunes_is_never_missed(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: Keep
) -> None:
    storage, records = history(runs, keep)
    assert missed(storage, records, keep) == set()


@given(_RUNS, _KEEP, st.data())
def test_what_retention_keeps_is_always_missed(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: Keep, data: st.DataObject
) -> None:
    storage, _ = history(runs, keep)
    prune(storage, keep)
    records = remembered(storage)
    archives = sorted((vault, name) for vault in BOTH for name in storage.archives[vault])
    vault, name = data.draw(st.sampled_from(archives))
    storage.remove(vault, name.split(".")[1], data.draw(st.sampled_from(["", name.split(".")[2]])))
    assert (name, GONE) in missed(storage, records, keep)


@given(_RUNS, _KEEP)
def test_what_a_machine_remembers_does_not_grow(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: Keep
) -> None:
    storage, now, records = Vaults(), NOON, Pins()
    for hours, _, _, _ in runs:
        now += hours * HOUR
        storage.seal(now)
        records = pins.added("docfast", records, storage.listings("databases")[0], keep, VERIFIER)
    kept = retention.keep(storage.catalogue("databases").points, keep, "databases")
    assert {name.split(".")[1] for name in records.archives} == set(kept)


class Machines:
    """Backup jobs that record only their own points, and a prune job that learns of them from descriptors."""

    def __init__(self, keep: Keep) -> None:
        self.box = Vaults()
        self.keep = keep
        self.remembered: dict[tuple[str, ...], dict[str, Pins]] = {
            job: dict.fromkeys(BOTH, Pins()) for job in (BOTH, ("databases",), ("cluster",))
        }
        self.seen = dict.fromkeys(BOTH, Pins())
        self.said: dict[str, list[dict[str, list[str]]]] = {vault: [] for vault in BOTH}

    def seal(self, now: datetime, job: tuple[str, ...]) -> str:
        """Run a backup job, which publishes its records in the descriptor."""
        point, memory = self.box.seal(now, job), self.remembered[job]
        for vault in job:
            recorded = memory[vault]
            self.said[vault].append({name: [recorded.archives[name], comment] for name, comment in recorded.comments.items()})
            memory[vault] = pins.added("docfast", recorded, self.of(vault, point), self.keep, VERIFIER)
        return point

    def of(self, vault: str, point: str) -> VaultListing:
        """Return the listing of one point's archives in a vault."""
        [full] = self.box.listings(vault)
        return replace(full, archives=[archive for archive in full.archives if f".{point}." in archive.name])

    def missed(self) -> set[tuple[str, str]]:
        """Return the archives that the prune job reports as missing."""
        merged = {vault: pins.heard(self.seen[vault], self.said[vault]) for vault in BOTH}
        return missed(self.box, merged, self.keep)

    def prune(self) -> None:
        """Assert that nothing is missing, then prune."""
        assert self.missed() == set()
        prune(self.box, self.keep)
        self.seen, self.said = remembered(self.box), {vault: [] for vault in BOTH}


@given(_RUNS, _KEEP)
def test_what_others_remember_makes_no_alarm(runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: Keep) -> None:
    machines, now = Machines(keep), NOON
    for hours, job, pruned, _ in runs:
        now += hours * HOUR
        machines.seal(now, job)
        if pruned:
            machines.prune()


@given(_RUNS, _KEEP, st.data())
def test_what_vanishes_before_it_was_seen_is_missed(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: Keep, data: st.DataObject
) -> None:
    """The next descriptor of the same backup job reveals the deleted point."""
    machines, now, sealed = Machines(keep), NOON, []
    for hours, job, pruned, _ in runs:
        now += hours * HOUR
        sealed.append((machines.seal(now, job), job))
        if pruned:
            machines.prune()
            sealed = []
    if not sealed:
        return
    point, job = data.draw(st.sampled_from(sealed))
    machines.seal(now + HOUR, job)
    points = machines.box.catalogue().points
    due = {vault for vault in job if point in retention.keep([p for p in points if vault in p.vaults], keep, vault)}
    for vault in job:
        machines.box.remove(vault, point)
    expected = {(f"docfast.{point}.{part}", GONE) for vault in due for part in ("point", f"{vault}-source")}
    assert expected <= machines.missed()
