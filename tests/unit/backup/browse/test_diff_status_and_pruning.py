"""Recovery point diffs, status, pruning order and cleanup of leftover archives."""

from __future__ import annotations

from datetime import timedelta

from drkit.backup.browse import diff_points as diff
from drkit.backup.prepare_vaults import orphaned_archives
from drkit.backup.prune.run import deletion_order
from drkit.backup.verify import recoverability
from drkit.common.errors import VerificationFailed
from drkit.config.model import Config
from drkit.vault.base import Archive
from drkit.vault.points.catalog import Catalog
from tests.support.builders import NOON, descriptor, failed, point, point_id, source

HOUR = timedelta(hours=1)
OLD = point_id(NOON - timedelta(hours=30))
NEW = point_id(NOON)
WEEK = NOON + timedelta(days=6)
"""A time at which ``OLD`` is just over a week old and ``NEW`` is not."""


def _archives(*names: str) -> list[Archive]:
    return [Archive(name, f"{number:064x}") for number, name in enumerate(names)]


def _with_tables(**rows: int) -> dict[str, object]:
    return {"fingerprint": {"tables": {name: {"rows": count} for name, count in rows.items()}}}


def test_point_does_not_differ_from_itself() -> None:
    first = descriptor(sources=[source(details=_with_tables(a=1)), failed("database/x")])
    assert diff.diff_descriptors(first, first) == ()


def test_tables_and_row_counts_are_compared() -> None:
    old = descriptor(sources=[source(details=_with_tables(gone=5, same=1, grown=2))])
    new = descriptor(sources=[source(details=_with_tables(same=1, grown=3, new=0))])
    assert [
        (change.item, change.change, change.before, change.after) for change in diff.diff_descriptors(old, new)
    ] == [
        ("table gone", "removed", 5, None),
        ("table grown", "changed", 2, 3),
        ("table new", "added", None, 0),
    ]


def test_sources_versions_and_sizes_are_compared() -> None:
    old = descriptor(
        sources=[
            source(
                "database/a",
                size=10,
                details={
                    "versions": {"postgresql": "16.1", "extensions": {"citext": "1.5"}},
                    "fingerprint": {"sequences": {"s": [1, True, 1]}, "large_objects": 1},
                },
            ),
            source("database/b"),
            source("database/c"),
        ]
    )
    new = descriptor(
        sources=[
            source(
                "database/a",
                size=20,
                details={
                    "versions": {"postgresql": "17.0", "extensions": {"citext": "1.6"}},
                    "fingerprint": {"sequences": {"s": [9, True, 1]}, "large_objects": 2},
                },
            ),
            failed("database/b"),
            source("database/d"),
        ]
    )

    assert [(change.source, change.item, change.change) for change in diff.diff_descriptors(old, new)] == [
        ("database/a", "sequence s", "changed"),
        ("database/a", "extension citext", "changed"),
        ("database/a", "PostgreSQL", "changed"),
        ("database/a", "bytes", "changed"),
        ("database/a", "large objects", "changed"),
        ("database/b", "status", "changed"),
        ("database/c", "source", "removed"),
        ("database/d", "source", "added"),
    ]


def test_k3s_upgrade_is_a_difference() -> None:
    old, new = (descriptor(sources=[source("datastore", details={"k3s": name})]) for name in ("v1.33.1", "v1.34.1"))
    assert [(change.item, change.after) for change in diff.diff_descriptors(old, new)] == [("k3s", "v1.34.1")]


def test_checksums_are_compared_only_if_both_points_have_them() -> None:

    def details(checksum: str | None) -> dict[str, object]:
        return {"fingerprint": {"tables": {"t": {"rows": 1, **({"checksum": checksum} if checksum else {})}}}}

    first, second, without = (descriptor(sources=[source(details=details(value))]) for value in ("x", "y", None))
    assert [change.item for change in diff.diff_descriptors(first, second)] == ["contents of table t"]
    assert diff.diff_descriptors(first, without) == ()


def _config(*names: str) -> Config:
    return Config.model_validate(
        {
            "vaults": {"databases": {"url": "vault", "passphrase": {"env": "X"}}},
            "databases": [{"name": name, "dsn": {"env": "X"}} for name in names],
        }
    )


def test_status_shows_age_and_last_verification_of_each_source() -> None:
    newest = point(NOON, [source("database/a"), failed("database/b")])
    older = point(NOON - HOUR, [source("database/a"), source("database/b")], verified="restored")
    result = recoverability.assess_recoverability(
        _config("a", "b", "never"), Catalog((newest, older)), NOON + HOUR, None
    )
    assert [(entry.source, entry.point, entry.age, bool(entry.verified_at)) for entry in result.sources] == [
        ("database/a", newest.id, 3600, True),
        ("database/b", older.id, 7200, True),
        ("database/never", None, None, False),
    ]
    assert result.newest == newest.id
    assert result.points == 2
    assert any("incomplete" in problem for problem in result.problems)


def test_source_is_verified_only_if_it_was_restored_itself() -> None:
    partly = point(NOON, [source("database/a"), source("database/b")], verified="restored", verified_indexes=(1,))
    result = recoverability.assess_recoverability(_config(), Catalog((partly,)), NOON, None)
    assert [(entry.source, bool(entry.verified_at)) for entry in result.sources] == [
        ("database/a", False),
        ("database/b", True),
    ]


def test_databases_of_other_backup_jobs_do_not_count_as_dropped() -> None:
    databases = [{"cnpg": "a/x"}, {"cnpg": "b/y"}, {"name": "billing", "dsn": {"env": "X"}}]
    config = Config.model_validate({**_config().model_dump(exclude_unset=True), "databases": databases})
    points = (
        point(NOON, [source("database/billing"), source("globals/billing")]),
        point(NOON - HOUR, [source("database/b/y/app"), source("globals/b/y")]),
        point(NOON - 2 * HOUR, [source("database/a/x/app"), source("globals/a/x")]),
        point(NOON - 8 * HOUR, [source("database/a/x/app"), source("database/a/x/old"), source("globals/a/x")]),
    )

    result = recoverability.assess_recoverability(config, Catalog(points), NOON, None)
    assert len(result.sources) == 7
    assert [entry.source for entry in result.sources if entry.removed] == ["database/a/x/old"]

    unreachable = point(NOON + HOUR, [failed("database/a/x")])
    assert not any(
        entry.removed
        for entry in recoverability.assess_recoverability(config, Catalog((unreachable, *points)), NOON, None).sources
    )


def test_status_reports_point_dated_in_the_future() -> None:
    """Such a point would hide that backups have stopped."""
    for ahead, problems in ((1, 0), (365 * 24, 1)):
        result = recoverability.assess_recoverability(
            _config("billing"), Catalog((point(NOON + ahead * HOUR),)), NOON, None
        )
        assert len(result.problems) == problems


def test_status_reports_catalog_problems_and_unsealed_archives() -> None:
    catalog = Catalog((), (VerificationFailed("tampered"),), {"databases": ("one", "two"), "cluster": ()})
    problems = recoverability.assess_recoverability(_config(), catalog, NOON, None).problems
    assert problems == ("tampered", "databases: 2 archives of unfinished backups")


def test_descriptors_are_removed_first() -> None:
    """An interrupted prune may leave archives without a descriptor, but never the reverse."""
    archives = _archives(f"c.{OLD}.a", f"c.{OLD}.point", f"c.{NEW}.point", f"c.{NEW}.z", f"d.{OLD}.point", "by hand")
    assert deletion_order("c", archives, [OLD]) == [f"c.{OLD}.point", f"c.{OLD}.a"]
    both = deletion_order("c", archives, [OLD, NEW])
    assert set(both[:2]) == {f"c.{OLD}.point", f"c.{NEW}.point"}
    assert set(both[2:]) == {f"c.{OLD}.a", f"c.{NEW}.z"}
    assert deletion_order("c", archives, []) == []


def test_only_unsealed_archives_of_dead_runs_are_leftovers() -> None:
    """This machine's leftovers are removed at once, those of other machines after a week."""
    archives = _archives(f"c.{OLD}.a", f"c.{NEW}.a", f"c.{NEW}.b", f"d.{OLD}.a", "by hand")
    archives = [*archives, *_archives(*(f"c.{point_id(WEEK - day * 24 * HOUR)}.point" for day in (1, 2, 3, 4)))]
    assert orphaned_archives("c", archives, [], WEEK) == [f"c.{OLD}.a"]
    assert orphaned_archives("c", archives, [NEW], WEEK) == [f"c.{OLD}.a", f"c.{NEW}.a", f"c.{NEW}.b"]
    sealed = [*archives, *_archives(f"c.{OLD}.point", f"c.{NEW}.point")]
    assert orphaned_archives("c", sealed, [OLD, NEW], WEEK) == []


def test_checkpoints_of_dead_run_are_leftovers() -> None:
    archives = _archives(f"c.{NEW}.a.checkpoint", f"c.{NEW}.b.checkpoint.2")
    assert orphaned_archives("c", archives, [NEW], WEEK) == [archive.name for archive in archives]
    sealed = [*archives, *_archives(f"c.{NEW}.a", f"c.{NEW}.point")]
    assert orphaned_archives("c", sealed, [NEW], WEEK) == [archive.name for archive in archives]


def test_archives_referenced_from_another_vault_are_not_leftovers() -> None:
    archives = _archives(f"c.{OLD}.a", f"c.{NEW}.a")
    assert orphaned_archives("c", archives, [NEW], NOON, sealed_elsewhere={OLD, NEW}) == []


def test_recent_archives_are_not_leftovers_despite_clock_skew() -> None:
    """A run started by a machine whose clock is ahead may still be active."""
    archives = _archives(f"c.{point_id(NOON + 5 * HOUR)}.a")
    assert orphaned_archives("c", archives, [], WEEK) == []
