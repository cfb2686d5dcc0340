"""Detecting archives that are missing from a vault or were replaced."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.backup.prune.run import exclude_retained
from drkit.config.sections import RetentionPolicy
from drkit.vault.base import VaultListing
from drkit.vault.points import retention
from drkit.vault.points.missing_archives import (
    MISSING,
    REPLACED,
    ArchiveCheck,
    RecordedArchives,
    find_missing_archives,
    merge_reported_archives,
    record_from_listing,
    with_sealed_point,
)
from tests.support.builders import NOON, point_id
from tests.support.vault.retention import only_periods
from tests.support.vault.vault_listings import VERIFIER, Vaults

pytestmark = pytest.mark.slow

BOTH = ("cluster", "databases")
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


def inspect_storage(
    storage: Vaults, recorded: dict[str, RecordedArchives] | None = None, keep: RetentionPolicy | None = None
) -> dict[str, ArchiveCheck]:
    """Check the vaults against the archives that a machine has recorded (none by default)."""
    records = dict.fromkeys(storage.archives, RecordedArchives()) | (recorded or {})
    return find_missing_archives(
        "docfast", storage.listings(), records, dict.fromkeys(storage.archives, keep or RetentionPolicy()), VERIFIER
    )


def reported_missing(
    storage: Vaults, recorded: dict[str, RecordedArchives] | None = None, keep: RetentionPolicy | None = None
) -> set[tuple[str, str]]:
    """Return the name and problem of each missing or changed archive."""
    return {
        (entry.archive, entry.problem)
        for found in inspect_storage(storage, recorded, keep).values()
        for entry in found.missing
    }


def current_records(storage: Vaults) -> dict[str, RecordedArchives]:
    """Return the records of a machine that lists the vaults now."""
    return {listing.vault: record_from_listing("docfast", listing) for listing in storage.listings()}


def test_intact_vaults_have_no_missing_archives() -> None:
    storage = Vaults()
    for age in range(3):
        storage.seal(NOON - age * DAY, BOTH)
    assert reported_missing(storage) == reported_missing(storage, current_records(storage)) == set()


def test_archive_referenced_by_a_descriptor_is_reported_without_local_records() -> None:
    storage = Vaults()
    older = storage.seal(NOON - DAY)
    newer = storage.seal(NOON)
    for point in (older, newer):
        storage.remove("databases", point, "databases-source")
    storage.put("databases", f"docfast.{newer}.databases-source")
    assert reported_missing(storage) == {
        (f"docfast.{older}.databases-source", MISSING),
        (f"docfast.{newer}.databases-source", REPLACED),
    }


def test_fully_deleted_point_is_detected_only_from_local_records() -> None:
    storage = Vaults()
    storage.seal(NOON - DAY)
    point = storage.seal(NOON)
    records = current_records(storage)
    storage.remove("databases", point)
    assert reported_missing(storage) == set()
    assert reported_missing(storage, records) == {
        (f"docfast.{point}.{name}", MISSING) for name in ("databases-source", "point")
    }


def test_deletion_in_one_vault_is_detected_from_the_other() -> None:
    storage = Vaults()
    point = storage.seal(NOON, BOTH)
    storage.remove("databases", point)
    assert reported_missing(storage) == {(f"docfast.{point}.databases-source", MISSING)}


def test_replaced_descriptor_is_detected_by_its_id() -> None:
    storage = Vaults()
    point = storage.seal(NOON)
    records = current_records(storage)
    name = f"docfast.{point}.point"
    storage.put("databases", name, storage.comments["databases"][name])
    assert reported_missing(storage, records) == {(name, REPLACED)}


def test_deleted_verification_record_is_reported() -> None:
    """Without the record, retention might prune the newest verified point."""
    storage = Vaults()
    point = storage.seal(NOON)
    name = f"docfast.{point}.verified-20260301T130000Z"
    storage.put("databases", name)
    records = current_records(storage)
    storage.remove("databases", point, "verified")
    assert reported_missing(storage, records) == {(name, MISSING)}


def test_deleted_point_without_a_trusted_summary_is_reported() -> None:
    """Whether retention would have kept the point is unknown."""
    storage = Vaults()
    point = storage.seal(NOON)
    records = {name: RecordedArchives(archives=record.archives) for name, record in current_records(storage).items()}
    storage.remove("databases", point)
    assert {archive for archive, _ in reported_missing(storage, records)} == {
        f"docfast.{point}.databases-source",
        f"docfast.{point}.point",
    }


def test_archives_that_retention_would_prune_are_not_reported() -> None:
    """Another machine pruned them, or a prune was interrupted after removing the descriptor."""
    storage = Vaults()
    first = storage.seal(NOON - 2 * HOUR, BOTH)
    second = storage.seal(NOON - HOUR, BOTH)
    storage.seal(NOON, BOTH)
    records = current_records(storage)
    storage.remove("databases", first)
    storage.remove("databases", second, "point")
    assert reported_missing(storage, records, only_periods(daily=1, weekly=0)) == set()


def test_deleted_point_of_the_last_three_days_is_reported() -> None:
    """No period keeps it: it is neither the oldest point, nor the newest of its day."""
    storage = Vaults()
    _, deleted, _ = (storage.seal(NOON - hours * HOUR) for hours in (2, 1, 0))
    records = current_records(storage)
    storage.remove("databases", deleted)

    assert (f"docfast.{deleted}.point", "is missing") in reported_missing(storage, records)
    assert reported_missing(storage, records, only_periods()) == set()


def test_acknowledgment_of_a_loss_lasts_until_the_archive_reappears() -> None:
    storage = Vaults()
    point = storage.seal(NOON)
    name = f"docfast.{point}.databases-source"
    records = {"databases": RecordedArchives(accepted={name: storage.archives["databases"][name]})}
    storage.remove("databases", point, "databases-source")
    assert reported_missing(storage, records) == set()
    assert inspect_storage(storage, records)["databases"].accepted == records["databases"].accepted
    storage.put("databases", name)
    storage.archives["databases"][name] = records["databases"].accepted[name]
    assert not inspect_storage(storage, records)["databases"].accepted


def test_point_sealed_in_only_one_vault_is_neither_missing_nor_leftover() -> None:
    storage = Vaults()
    point = storage.seal(NOON - 3 * DAY, BOTH)
    storage.remove("databases", point, "point")
    assert reported_missing(storage) == set()
    archive = f"docfast.{point}.databases-source"
    dead = f"docfast.{point_id(NOON - 4 * DAY)}.databases-source"
    assert exclude_retained([archive, dead], inspect_storage(storage)["databases"]) == [dead]


def test_manual_archives_and_other_clusters_are_not_recorded() -> None:
    storage = Vaults()
    storage.put("databases", "by hand")
    storage.put("databases", f"other.{point_id(NOON)}.point")
    assert current_records(storage)["databases"].archives == {}


_RUNS = st.lists(
    st.tuples(st.integers(1, 40), st.sampled_from([BOTH, ("databases",), ("cluster",)]), st.booleans(), st.booleans()),
    min_size=2,
    max_size=25,
)
_KEEP = st.builds(
    RetentionPolicy,
    within=st.sampled_from([0, "3d"]),
    daily=st.integers(0, 3),
    weekly=st.integers(1, 3),
    monthly=st.integers(0, 2),
)


def prune(storage: Vaults, keep: RetentionPolicy) -> None:
    """Prune the vaults as another machine would."""
    points = storage.catalog().points
    for vault in BOTH:
        in_vault = [point for point in points if vault in point.vaults]
        retained = retention.points_to_keep(in_vault, keep, vault)
        for point in in_vault:
            if point.id not in retained:
                storage.remove(vault, point.id)


def history(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: RetentionPolicy
) -> tuple[Vaults, dict[str, RecordedArchives]]:
    """Replay the runs and return the vaults and a machine's records from its last listing."""
    storage = Vaults()
    records = dict.fromkeys(BOTH, RecordedArchives())
    now = NOON
    for hours, vaults, pruned, seen in runs:
        now += hours * HOUR
        storage.seal(now, vaults)
        if pruned:
            prune(storage, keep)
        if seen:
            records = current_records(storage)
    return storage, records


@given(_RUNS, _KEEP)
def test_points_pruned_by_another_machine_are_never_reported(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: RetentionPolicy
) -> None:
    storage, records = history(runs, keep)
    assert reported_missing(storage, records, keep) == set()


@given(_RUNS, _KEEP, st.data())
def test_deleting_a_retained_archive_is_always_reported(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: RetentionPolicy, data: st.DataObject
) -> None:
    storage, _ = history(runs, keep)
    prune(storage, keep)
    records = current_records(storage)
    archives = sorted((vault, name) for vault in BOTH for name in storage.archives[vault])
    vault, name = data.draw(st.sampled_from(archives))
    storage.remove(vault, name.split(".")[1], data.draw(st.sampled_from(["", name.split(".")[2]])))
    assert (name, MISSING) in reported_missing(storage, records, keep)


@given(_RUNS, _KEEP)
def test_local_records_are_bounded_by_retention(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: RetentionPolicy
) -> None:
    storage = Vaults()
    now = NOON
    records = RecordedArchives()
    for hours, _, _, _ in runs:
        now += hours * HOUR
        storage.seal(now)
        records = with_sealed_point("docfast", records, storage.listings("databases")[0], keep, VERIFIER)
    retained = retention.points_to_keep(storage.catalog("databases").points, keep, "databases")
    assert {name.split(".")[1] for name in records.archives} == set(retained)


class Machines:
    """Backup jobs that record only their own points, and a prune job that learns of them from descriptors."""

    def __init__(self, keep: RetentionPolicy) -> None:
        self.storage = Vaults()
        self.keep = keep
        self.job_records: dict[tuple[str, ...], dict[str, RecordedArchives]] = {
            job: dict.fromkeys(BOTH, RecordedArchives()) for job in (BOTH, ("databases",), ("cluster",))
        }
        self.prune_records = dict.fromkeys(BOTH, RecordedArchives())
        self.published: dict[str, list[dict[str, list[str]]]] = {vault: [] for vault in BOTH}

    def seal(self, now: datetime, job: tuple[str, ...]) -> str:
        """Run a backup job, which publishes its records in the descriptor."""
        point = self.storage.seal(now, job)
        memory = self.job_records[job]
        for vault in job:
            recorded = memory[vault]
            self.published[vault].append(
                {name: [recorded.archives[name], comment] for name, comment in recorded.comments.items()}
            )
            memory[vault] = with_sealed_point("docfast", recorded, self.listing(vault, point), self.keep, VERIFIER)
        return point

    def listing(self, vault: str, point: str) -> VaultListing:
        """Return the listing of one point's archives in a vault."""
        [full] = self.storage.listings(vault)
        return replace(full, archives=[archive for archive in full.archives if f".{point}." in archive.name])

    def missing(self) -> set[tuple[str, str]]:
        """Return the archives that the prune job reports as missing."""
        merged = {vault: merge_reported_archives(self.prune_records[vault], self.published[vault]) for vault in BOTH}
        return reported_missing(self.storage, merged, self.keep)

    def prune(self) -> None:
        """Assert that nothing is missing, then prune."""
        assert self.missing() == set()
        prune(self.storage, self.keep)
        self.prune_records = current_records(self.storage)
        self.published = {vault: [] for vault in BOTH}


@given(_RUNS, _KEEP)
def test_stale_records_of_other_jobs_cause_no_false_alarm(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: RetentionPolicy
) -> None:
    machines = Machines(keep)
    now = NOON
    for hours, job, pruned, _ in runs:
        now += hours * HOUR
        machines.seal(now, job)
        if pruned:
            machines.prune()


@given(_RUNS, _KEEP, st.data())
def test_point_deleted_before_the_prune_job_saw_it_is_reported(
    runs: list[tuple[int, tuple[str, ...], bool, bool]], keep: RetentionPolicy, data: st.DataObject
) -> None:
    """The next descriptor of the same backup job reveals the deleted point."""
    machines = Machines(keep)
    now = NOON
    sealed = []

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
    points = machines.storage.catalog().points
    due = {
        vault
        for vault in job
        if point in retention.points_to_keep([p for p in points if vault in p.vaults], keep, vault)
    }

    for vault in job:
        machines.storage.remove(vault, point)
    expected = {(f"docfast.{point}.{part}", MISSING) for vault in due for part in ("point", f"{vault}-source")}
    assert expected <= machines.missing()
