"""Recovery point diffs, status, pruning order and cleanup of leftover archives."""

from __future__ import annotations

from datetime import timedelta

from drkit.backup.leftovers import debris
from drkit.config.model import Config
from drkit.errors import VerificationFailed
from drkit.points import diff, status
from drkit.points.catalogue import Catalogue
from drkit.points.prune import in_order
from drkit.vault.port import Archive
from tests.unit.builders import NOON, descriptor, failed, point, point_id, source

HOUR = timedelta(hours=1)
OLD = point_id(NOON - timedelta(hours=30))
NEW = point_id(NOON)
WEEK = NOON + timedelta(days=6)
"""A time at which ``OLD`` is just over a week old and ``NEW`` is not."""


def _archives(*names: str) -> list[Archive]:
    return [Archive(name, f"{number:064x}") for number, name in enumerate(names)]


def _with_tables(**rows: int) -> dict[str, object]:
    return {"proof": {"tables": {name: {"rows": count} for name, count in rows.items()}}}


def test_no_difference_is_no_change() -> None:
    one = descriptor(sources=[source(details=_with_tables(a=1)), failed("database/x")])
    assert diff.between(one, one) == ()


def test_tables_and_rows_are_compared() -> None:
    old = descriptor(sources=[source(details=_with_tables(gone=5, same=1, grown=2))])
    new = descriptor(sources=[source(details=_with_tables(same=1, grown=3, new=0))])
    assert [(change.what, change.change, change.before, change.after) for change in diff.between(old, new)] == [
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
                    "proof": {"sequences": {"s": [1, True, 1]}, "large_objects": 1},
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
                    "proof": {"sequences": {"s": [9, True, 1]}, "large_objects": 2},
                },
            ),
            failed("database/b"),
            source("database/d"),
        ]
    )
    assert [(change.source, change.what, change.change) for change in diff.between(old, new)] == [
        ("database/a", "sequence s", "changed"),
        ("database/a", "extension citext", "changed"),
        ("database/a", "PostgreSQL", "changed"),
        ("database/a", "bytes", "changed"),
        ("database/a", "large objects", "changed"),
        ("database/b", "status", "changed"),
        ("database/c", "source", "removed"),
        ("database/d", "source", "added"),
    ]


def test_contents_are_compared_where_both_know_them() -> None:

    def details(checksum: str | None) -> dict[str, object]:
        return {"proof": {"tables": {"t": {"rows": 1, **({"checksum": checksum} if checksum else {})}}}}

    one, other, without = (descriptor(sources=[source(details=details(value))]) for value in ("x", "y", None))
    assert [change.what for change in diff.between(one, other)] == ["contents of table t"]
    assert diff.between(one, without) == ()


def _config(*names: str) -> Config:
    return Config.model_validate(
        {
            "vaults": {"databases": {"url": "vault", "passphrase": {"env": "X"}}},
            "databases": [{"name": name, "dsn": {"env": "X"}} for name in names],
        }
    )


def test_status_tells_the_age_and_the_last_proof_of_each_source() -> None:
    newest = point(NOON, [source("database/a"), failed("database/b")])
    older = point(NOON - HOUR, [source("database/a"), source("database/b")], verified="restored")
    result = status.stand(_config("a", "b", "never"), Catalogue((newest, older)), NOON + HOUR, None)
    assert [(entry.source, entry.point, entry.age, bool(entry.proven)) for entry in result.sources] == [
        ("database/a", newest.id, 3600, True),
        ("database/b", older.id, 7200, True),
        ("database/never", None, None, False),
    ]
    assert result.newest == newest.id
    assert result.points == 2
    assert any("incomplete" in problem for problem in result.problems)


def test_a_source_is_proven_by_what_was_restored_of_it() -> None:
    partly = point(NOON, [source("database/a"), source("database/b")], verified="restored", taken=(1,))
    result = status.stand(_config(), Catalogue((partly,)), NOON, None)
    assert [(entry.source, bool(entry.proven)) for entry in result.sources] == [
        ("database/a", False),
        ("database/b", True),
    ]


def test_a_point_says_nothing_of_databases_that_another_pod_backs_up() -> None:
    databases = [{"cnpg": "a/x"}, {"cnpg": "b/y"}, {"name": "billing", "dsn": {"env": "X"}}]
    config = Config.model_validate({**_config().model_dump(exclude_unset=True), "databases": databases})
    points = (
        point(NOON, [source("database/billing"), source("globals/billing")]),
        point(NOON - HOUR, [source("database/b/y/app"), source("globals/b/y")]),
        point(NOON - 2 * HOUR, [source("database/a/x/app"), source("globals/a/x")]),
        point(NOON - 8 * HOUR, [source("database/a/x/app"), source("database/a/x/old"), source("globals/a/x")]),
    )
    result = status.stand(config, Catalogue(points), NOON, None)
    assert len(result.sources) == 7
    assert [entry.source for entry in result.sources if entry.gone] == ["database/a/x/old"]
    unreachable = point(NOON + HOUR, [failed("database/a/x")])
    assert not any(entry.gone for entry in status.stand(config, Catalogue((unreachable, *points)), NOON, None).sources)


def test_status_names_a_point_that_a_wrong_clock_dated() -> None:
    """Such a point would hide that backups have stopped."""
    for ahead, problems in ((1, 0), (365 * 24, 1)):
        result = status.stand(_config("billing"), Catalogue((point(NOON + ahead * HOUR),)), NOON, None)
        assert len(result.problems) == problems


def test_status_names_what_is_wrong() -> None:
    catalog = Catalogue((), (VerificationFailed("tampered"),), {"databases": ("one", "two"), "cluster": ()})
    problems = status.stand(_config(), catalog, NOON, None).problems
    assert problems == ("tampered", "databases: 2 archives of unfinished backups")


def test_descriptors_are_removed_first() -> None:
    """An interrupted prune may leave archives without a descriptor, but never the reverse."""
    archives = _archives(f"c.{OLD}.a", f"c.{OLD}.point", f"c.{NEW}.point", f"c.{NEW}.z", f"d.{OLD}.point", "by hand")
    assert in_order("c", archives, [OLD]) == [f"c.{OLD}.point", f"c.{OLD}.a"]
    both = in_order("c", archives, [OLD, NEW])
    assert set(both[:2]) == {f"c.{OLD}.point", f"c.{NEW}.point"}
    assert set(both[2:]) == {f"c.{OLD}.a", f"c.{NEW}.z"}
    assert in_order("c", archives, []) == []


def test_debris_is_what_no_point_and_no_living_run_owns() -> None:
    """This machine's leftovers are removed at once, those of other machines after a week."""
    archives = _archives(f"c.{OLD}.a", f"c.{NEW}.a", f"c.{NEW}.b", f"d.{OLD}.a", "by hand")
    archives = [*archives, *_archives(*(f"c.{point_id(WEEK - day * 24 * HOUR)}.point" for day in (1, 2, 3, 4)))]
    assert debris("c", archives, [], WEEK) == [f"c.{OLD}.a"]
    assert debris("c", archives, [NEW], WEEK) == [f"c.{OLD}.a", f"c.{NEW}.a", f"c.{NEW}.b"]
    sealed = [*archives, *_archives(f"c.{OLD}.point", f"c.{NEW}.point")]
    assert debris("c", sealed, [OLD, NEW], WEEK) == []


def test_checkpoints_of_a_dead_run_are_debris() -> None:
    archives = _archives(f"c.{NEW}.a.checkpoint", f"c.{NEW}.b.checkpoint.2")
    assert debris("c", archives, [NEW], WEEK) == [archive.name for archive in archives]
    sealed = [*archives, *_archives(f"c.{NEW}.a", f"c.{NEW}.point")]
    assert debris("c", sealed, [NEW], WEEK) == [archive.name for archive in archives]


def test_what_another_vaults_descriptor_pins_is_no_debris() -> None:
    archives = _archives(f"c.{OLD}.a", f"c.{NEW}.a")
    assert debris("c", archives, [NEW], NOON, elsewhere={OLD, NEW}) == []


def test_a_clock_that_went_back_makes_no_debris() -> None:
    """A run started by a machine whose clock is ahead may still be active."""
    archives = _archives(f"c.{point_id(NOON + 5 * HOUR)}.a")
    assert debris("c", archives, [], WEEK) == []
