"""After any history of a real server, a restore to any time has the rows of that time, or refuses.

Refusing must not be a way out: a time that was archived in an undisturbed history must be restored, and so must a time
that a refusal offers. ``DRKIT_HISTORIES`` sets the length of the long run.
"""

from __future__ import annotations

import itertools
import os
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

import pytest
from hypothesis import Phase, event, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from drkit.common.errors import BackupFailed, NoSuchPoint, PreflightFailed
from drkit.sources.postgres.wal import base_backups, spool
from drkit.sources.postgres.wal.marks import UNLISTED
from drkit.sources.postgres.wal.spool import audit_with_spools
from tests.support.postgres.server_history import OLD_PRIMARY, offered_times, open_history, shop_files

__all__ = ["shop_files"]

_SOURCES = {"shop": "shop", "blog": "blog", "store": "shop"}
_NAMES = ("shop", "blog", "other")
_FEW = 3
"""These are the same histories each time. Any other number draws new ones."""
_HISTORIES = int(os.environ.get("DRKIT_HISTORIES", _FEW))
_SECONDS_PER_HISTORY = 60
_PICK = st.integers(0, 5)


@dataclass(frozen=True)
class Database:
    names: frozenset[str]
    """Every name that it has had."""
    rows: tuple[int, ...] = ()


@dataclass
class Moment:
    time: datetime
    databases: dict[str, Database]
    promised: frozenset[str] = frozenset()
    """The sources that must be restorable to this time."""

    def right_rows(self, source: str) -> list[tuple[int, ...]]:
        name = _SOURCES[source]
        if name in self.databases:
            return [self.databases[name].rows]
        return [database.rows for database in self.databases.values() if name in database.names]


class RecoveryModel(RuleBasedStateMachine):
    def __init__(self, directory: Path, files: Path) -> None:
        super().__init__()
        self.stack = ExitStack()
        self.files = files
        self.items = itertools.count(1)
        self.history = self.stack.enter_context(open_history(directory))

        self.databases = {"shop": Database(frozenset({"shop"}), (0,))}
        self.snapshot = (files, dict(self.databases))
        self.sources = ["shop"]
        self.old_primary: Path | None = None
        self.moments: list[Moment] = []
        self.unarchived: list[Moment] = []

        self.is_streaming = False
        self.has_base = True
        self.is_disturbed = False
        self.had_two_primaries = False

    @initialize(seed=st.integers(), streaming=st.booleans())
    def start(self, seed: int, streaming: bool) -> None:
        self.random = Random(seed)  # noqa: S311 - it chooses the times to restore
        self.history.start(self.history.copy(self.files))
        self.back_up()
        self.note_moment()
        if streaming:
            self.store_batch()
        self.write(0, 0)
        self.snapshot_disk()

    def note_moment(self) -> None:
        self.moments.append(Moment(datetime.now(UTC), dict(self.databases)))
        if self.has_base and not self.is_disturbed:
            self.unarchived.append(self.moments[-1])

    def note_archived(self) -> None:
        for moment in self.unarchived:
            moment.promised = frozenset(source for source in self.sources if _SOURCES[source] in moment.databases)
        self.unarchived = []

    def note_new_server(self, *, disturbs: bool) -> None:
        self.unarchived = []
        self.is_streaming = False
        self.is_disturbed |= disturbs
        self.note_moment()
        if self.databases:
            self.write(0, 0)

    def pick(self, number: int, *, exists: bool) -> str:
        names = [name for name in _NAMES if (name in self.databases) == exists]
        return names[number % len(names)]

    @precondition(lambda self: self.databases)
    @rule(number=_PICK, padding=st.sampled_from([0, 20_000, 1_200_000]))
    def write(self, number: int, padding: int) -> None:
        name = self.pick(number, exists=True)
        item = next(self.items)
        self.history.write(item, name, padding=padding)
        self.databases[name] = replace(self.databases[name], rows=(*self.databases[name].rows, item))
        self.note_moment()

    @rule(switch=st.booleans())
    def idle(self, switch: bool) -> None:
        if switch:  # as archive_timeout does
            self.history.sql("select pg_switch_wal()", database="postgres")
        self.note_moment()
        if self.is_streaming:
            self.history.wait_for_receiver()
            self.note_archived()

    @rule()
    def store_batch(self) -> None:
        self.history.store_batch()
        self.is_streaming = True
        self.note_archived()

    @precondition(lambda self: len(self.databases) < len(_NAMES))
    @rule(number=_PICK)
    def create_database(self, number: int) -> None:
        self.history.create(name := self.pick(number, exists=False))
        self.databases[name] = Database(frozenset({name}))
        self.note_moment()

    @precondition(lambda self: 0 < len(self.databases) < len(_NAMES))
    @rule(number=_PICK)
    def rename_database(self, number: int) -> None:
        old = self.pick(number, exists=True)
        new = self.pick(number, exists=False)
        self.history.sql(f"alter database {old} rename to {new}", database="postgres")
        database = self.databases.pop(old)
        self.databases[new] = replace(database, names=database.names | {new})
        self.note_moment()

    @precondition(lambda self: self.databases)
    @rule(number=_PICK)
    def drop_database(self, number: int) -> None:
        self.history.sql(f"drop database {(name := self.pick(number, exists=True))}", database="postgres")
        del self.databases[name]
        self.note_moment()

    @rule()
    def snapshot_disk(self) -> None:
        self.snapshot = (self.history.copy(self.history.data), dict(self.databases))
        self.snapshot_of = self.history.data
        if self.databases:
            self.write(0, 0)

    @rule(lag=st.booleans(), cleanly=st.booleans())
    def fail_over(self, lag: bool, cleanly: bool) -> None:
        self.idle(switch=False)
        self.history.stop(cleanly=cleanly)
        self.old_primary = self.history.data
        self.history.promote(self.snapshot[0] if lag else self.old_primary)
        if lag:
            self.databases = dict(self.snapshot[1])
            self.has_base = False
        self.note_new_server(disturbs=lag and self.snapshot_of != self.old_primary)
        if lag and self.snapshot_of != self.old_primary:  # both may have the same timeline, so neither is the old one
            self.old_primary = None

    @precondition(lambda self: self.old_primary)
    @rule()
    def bring_back_old_primary(self) -> None:
        assert self.old_primary
        self.history.start(self.old_primary, OLD_PRIMARY)
        self.old_primary = None
        self.had_two_primaries = True
        self.note_new_server(disturbs=True)

    @rule()
    def initdb_again(self) -> None:
        self.idle(switch=False)
        self.history.start(self.history.initdb())
        self.databases = {}
        self.old_primary = None
        self.note_new_server(disturbs=True)
        self.create_database(0)

    @rule(padding=st.sampled_from([0, 3_000_000]))
    def roll_back(self, padding: int) -> None:
        self.store_batch()  # nothing can reveal a rollback that removes only what was never archived
        self.history.start(self.history.copy(self.snapshot[0]))
        self.databases = dict(self.snapshot[1])
        self.old_primary = None
        self.note_new_server(disturbs=True)
        if self.databases and padding:  # the server overtakes the archive
            self.history.sql(*["select txid_current()"] * 100, database="postgres")
            self.write(0, padding)

    @rule(lose_disk=st.booleans())
    def kill_archiver(self, lose_disk: bool) -> None:
        self.history.kill_archiver(lose_disk=lose_disk)
        self.is_streaming = False
        if lose_disk:
            stored = max(mark.time for record in self.history.archive.read().records for mark in record.marks)
            for moment in self.moments:
                moment.promised = moment.promised if moment.time <= stored else frozenset()

    @rule()
    def back_up(self) -> None:
        try:
            assert not any(stream.error for stream in self.history.back_up().continuous.values())
        except BackupFailed:
            assert self.had_two_primaries or not any(_SOURCES[source] in self.databases for source in self.sources)
        self.has_base = True
        self.is_streaming = False
        self.note_archived()

    @rule()
    def prune(self) -> None:
        self.history.prune()
        newest = max(record.base.end.time for record in self.history.archive.read().records if record.base)
        for moment in self.moments:
            moment.promised = moment.promised if moment.time >= newest else frozenset()

    @rule(sources=st.lists(st.sampled_from(list(_SOURCES)), min_size=1, unique=True))
    def change_configuration(self, sources: list[str]) -> None:
        self.sources = sources
        self.unarchived = []
        self.history.configure({source: _SOURCES[source] for source in sources})
        self.store_batch()

    @precondition(lambda self: self.is_disturbed and not self.had_two_primaries)
    @rule()
    def accept_history(self) -> None:
        self.store_batch()
        for change in self.history.wal.changed_histories():
            change.accept()
        self.is_disturbed = self.has_base = False
        self.back_up()

    def check_restore(self, moment: Moment, at: datetime | None) -> None:
        source = self.random.choice(sorted(moment.promised) or self.sources)
        try:
            rows = self.history.restored(at, source)
        except (NoSuchPoint, PreflightFailed) as refusal:
            event("a restore refused")
            if source in moment.promised:
                raise
            for time in offered_times(refusal)[:1]:
                self.check_offer(source, time)
        else:
            event("a restore gave the right rows")
            assert tuple(rows) in moment.right_rows(source), (source, at, rows, moment)

    def check_offer(self, source: str, time: datetime) -> None:
        """Accept the state before or after the step in which the time lies."""
        count = sum(moment.time <= time for moment in self.moments)
        states = [moment.right_rows(source) for moment in self.moments[max(0, count - 1) : count + 1]]
        right = [rows for state in states for rows in state]
        with audit_with_spools(self.history.archive, time) as listing:
            marks = [mark for record in listing.records for mark in record.marks if mark.time == time]
        # Until the next batch, drkit does not know the name of a new database, and so not which one is missing.
        may_be_absent = not right or (not all(states) and any(UNLISTED in mark.databases for mark in marks))
        with suppress(*(NoSuchPoint,) if may_be_absent else ()):
            assert tuple(self.history.restored(time, source)) in right, (source, time)

    def teardown(self) -> None:
        with self.stack:
            if not self.moments:
                return
            self.check_restore(moment := self.random.choice(self.moments), moment.time)
            self.note_moment()
            self.store_batch()
            self.check_restore(moment := self.random.choice(self.moments), moment.time)
            self.check_restore(self.moments[-1], None)


@pytest.mark.hours
@pytest.mark.timeout(900 + _HISTORIES * _SECONDS_PER_HISTORY)
def test_a_restore_has_the_rows_of_its_time_or_refuses(
    lab_directory: Path, shop_files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base_backups, "BASE_INTERVAL", timedelta())
    monkeypatch.setattr(spool, "MERGE_BATCHES", 2)
    # Shrinking would take hours, and a history is short enough to read.
    options = settings(
        max_examples=_HISTORIES, stateful_step_count=10, phases=[Phase.generate], derandomize=_HISTORIES == _FEW
    )
    run_state_machine_as_test(lambda: RecoveryModel(lab_directory, shop_files), settings=options)  # type: ignore[arg-type]
