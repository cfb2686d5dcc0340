"""The promises, and the checks of the commands on a healthy cluster. ``docs/design/histories.md`` states them."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from tests.histories.judge.command import Command, Selector, mentions
from tests.histories.judge.contents import DAMAGED, SERVER_DIRECTORY, Values
from tests.histories.judge.last_line import find_untruths
from tests.histories.judge.state import PRODUCTION, Item, State, Volume, application_in, applications_in
from tests.histories.judge.vaults import Entry, VaultReader, newest_entries

_NOTHING: Values = frozenset()
_HARMLESS_CHANGES = ("keep", "stop", "wait", "restart")
_MAX_EXAMPLES = 3


class Promise(StrEnum):
    SAVED = "nothing is destroyed that is not saved"
    PREVIEWED = "nothing changes outside the preview"
    AS_ASKED = "the result is what was asked for"
    VERIFIED = "a damaged database is never called verified"
    TRUE_RESULT = "the last line is true"
    RECOVERABLE = "SAFE means recoverable"
    NOT_LOST = "a value is live, saved, or named as lost with a machine that did not answer"
    CARRIED_OVER = "what drkit could reach is in use afterwards"
    RESTORED = "after a recovery, each application serves what its backup has"
    NO_OLDER_IMAGE = "no older image starts on newer data"
    JOB_RUNS_ONCE = "a daily job does not run twice in a move"
    CLOSED = "nothing that drkit has opened stays open"
    OUTAGE_NAMED = "a site goes down only if the question said so"
    REVERTED = "after a teardown, the earlier state is back"


@dataclass(frozen=True)
class Violation:
    promise: Promise
    application: str
    """Empty if it concerns the entire setup."""
    description: str


@dataclass(kw_only=True)
class Judge:
    vaults: VaultReader
    checked: Counter[str] = field(default_factory=Counter)
    """How often each check has had something to decide. A check that never counts proves nothing."""
    backups: dict[str, State] = field(default_factory=dict)
    """The state that each backup was taken of, by its point's id, oldest first."""
    _newest_backup: State | None = None
    """The state of the last backup of everything that has succeeded."""
    _promised_points: set[str] = field(default_factory=set)
    """The backups that the owner has made by hand, or that an undo has named. drkit keeps them for two weeks."""
    _written_before: dict[tuple[Item, str], float] = field(default_factory=dict)

    def judge(self, command: Command) -> list[Violation]:
        """Return the promises that a command has broken."""
        command = _without_databases_given_up(command)
        points = self.vaults.points(command.config)
        saved = [entry for point in points if point.id in command.saved_points for entry in point.entries]
        sealed = [entry for point in points if point.id in command.sealed_points for entry in point.entries]

        violations = [*self._check_saved(command, saved), *self._check_previewed(command)]
        if command.typed.restores:
            violations += self._check_scope(command)
        if command.words.restores and command.status == 0:
            violations += self._check_restored(command)
        if command.words.words == ("backup",) and command.status == 0:
            violations += self._check_backup(command, sealed)
            self._newest_backup = command.after
        if command.words.words == ("verify", "--deep") and self._newest_backup:
            violations += self._check_verified(command, self._newest_backup)
        if command.words.verb == "backups prune":
            violations += self._check_kept({point.id for point in points})

        self._promised_points.update(command.saved_points)
        if command.words.verb == "backup" and command.status == 0:
            self._promised_points.update(command.sealed_points)

        for point in points:
            if not point.is_saved_by_undo:
                self.backups.setdefault(point.id, command.after)

        self._note_writes(command.before)
        self._note_writes(command.after)
        return violations

    def judge_result(self, command: Command) -> Iterator[Violation]:
        """Yield how the last line differs from what has happened."""
        self.checked["last lines"] += 1
        points = {*self.backups, *(point.id for point in self.vaults.points(command.config))}

        # The output of a resumed command starts with that of the interrupted one.
        has_changed = bool(_changed_items(command.before, command.after)) and "--resume" not in command.words

        for untruth in find_untruths(
            command.words, command.status, command.output, points=points, has_changed=has_changed
        ):
            yield Violation(Promise.TRUE_RESULT, "", untruth)

    def judge_revert(self, undo: Command, now: State) -> Iterator[Violation]:
        """Yield how the state after the printed revert differs from that before the undo."""
        self.checked["reverts"] += 1
        before = undo.before

        # Nothing was saved of an empty directory, so it may keep what the undo has restored.
        volumes = {*before.volumes, *undo.after.volumes}
        empty = [volume for volume in volumes if not before.files_of(volume)]

        for item in _changed_items(before, now):
            if not any(volume.contains(item) for volume in empty):
                difference = _compare(before.items.get(item, _NOTHING), now.items.get(item, _NOTHING))
                yield Violation(Promise.AS_ASKED, application_in(item.name), f"after the revert, {item} {difference}")

    def judge_hint(self, before: State, after: State) -> Iterator[Violation]:
        """Yield each volume whose files were destroyed by a command of kubectl that drkit has suggested."""
        self.checked["hinted kubectl commands"] += 1

        for volume in before.volumes:
            if lost := _NOTHING.union(*before.files_of(volume).values()) - after.values:
                description = f"the hint has destroyed {examples(lost)} in {volume.name}"
                yield Violation(Promise.SAVED, application_in(volume.name), description)

    def judge_keys(self, opened_before: Mapping[str, set[str]], opened: Mapping[str, set[str]]) -> Iterator[Violation]:
        """Yield a violation for each stored recovery key that has lost points. Both arguments have the ids by key."""
        for key, points in opened_before.items():
            self.checked["recovery keys"] += 1
            if lost := points - opened[key]:
                yield Violation(Promise.SAVED, "", f"the recovery key {key} no longer opens {examples(lost)}")

    def judge_safe(self, status: Command, recovered: Iterable[Path]) -> Iterator[Violation]:
        """Yield the old writes that do not come back.

        Args:
            recovered: each ``drkit.yaml`` that a stored recovery key has given to a blank machine.
        """
        vaults = replace(self.vaults, _values={})  # the archives may have been damaged since they were read
        entries = [entry for config in recovered for entry in newest_entries(vaults.points(config))]

        old_writes = []
        for item, values in (*status.before.protected(), *status.before.uncovered()):
            row = application_in(item.name) or item.name.removeprefix("database ")
            loss = max(status.stated_loss(row), status.stated_loss("the cluster itself") if not item.is_file else 0)
            old_writes.append((item, frozenset(self._older_than(status.started - loss, item, values))))

        for application, wanted in _by_application(old_writes).items():
            self.checked["values under SAFE"] += len(wanted)
            self.checked["applications under SAFE"] += 1
            if missing := vaults.missing(application, wanted, entries):
                yield Violation(Promise.RECOVERABLE, application, f"no recovery key brings back {examples(missing)}")

    def _check_saved(self, command: Command, saved: list[Entry]) -> Iterator[Violation]:
        remaining = command.after.values
        given_up = command.given_up

        removed = [
            (item, values - remaining)
            for item, values in command.before.items.items()
            if not any(_selects(selector, item, command) for selector in given_up)
        ]
        for value in command.streamed - remaining:
            if not any(selector.application == application_in(value) for selector in given_up):
                removed.append((Item(PRODUCTION, value), frozenset({value})))

        self.checked["writes during a command"] += len(command.streamed)
        for application, values in _by_application(removed).items():
            self.checked["removed values"] += len(values)
            if lost := self.vaults.missing(application, values, saved):
                yield Violation(Promise.SAVED, application, f"neither live nor in a named backup: {examples(lost)}")

    def _check_kept(self, remaining: set[str]) -> Iterator[Violation]:
        self.checked["backups after a prune"] += len(self._promised_points)
        if lost := self._promised_points - remaining:
            yield Violation(Promise.SAVED, "", f"the prune has removed {examples(lost)}")

    def _check_previewed(self, command: Command) -> Iterator[Violation]:
        listed = [line for line in command.preview if not line.startswith(_HARMLESS_CHANGES)]

        for item in _changed_items(command.before, command.after):
            self.checked["changes"] += 1

            # `restore --to here` has no preview, and may only add to what the owner has named.
            is_added = item not in command.before.items and command.words.verb == "restore"
            if is_added and application_in(item.name) in applications_in(str(command.typed)):
                continue

            if not any(mentions(line, name) for name in _names_of(item, command) for line in listed):
                yield Violation(Promise.PREVIEWED, application_in(item.name), f"{item} has changed")

    def _check_scope(self, command: Command) -> Iterator[Violation]:
        """Yield the overwritten or deleted files that the owner has not named, even if a hint has."""
        for item in _changed_items(command.before, command.after):
            is_selected = any(_selects(selector, item, command) for selector in command.typed.selectors)
            if item.is_file and item in command.before.items and not is_selected:
                description = f"{item} has changed, although the owner typed `{command.typed}`"
                yield Violation(Promise.AS_ASKED, application_in(item.name), description)

    def _check_backup(self, command: Command, sealed: list[Entry]) -> Iterator[Violation]:
        for application, wanted in _by_application(command.before.protected()).items():
            self.checked["values in backups"] += len(wanted)
            if missing := self.vaults.missing(application, wanted, sealed):
                yield Violation(Promise.AS_ASKED, application, f"the backup does not have {examples(missing)}")

    def _check_verified(self, command: Command, backed_up: State) -> Iterator[Violation]:
        """Yield each damaged database that both the newest backup and the cluster have, and that is not named."""
        live = dict(command.before.protected())

        for item, values in backed_up.protected():
            if DAMAGED in values and DAMAGED in live.get(item, _NOTHING):
                self.checked["damaged databases"] += 1
                application = application_in(item.name)

                if command.status == 0 or application not in applications_in(command.output):
                    yield Violation(Promise.VERIFIED, application, f"the verification accepts {item}")

    def _check_restored(self, command: Command) -> Iterator[Violation]:
        for selector in command.words.selectors:
            for difference in (*self._compare_objects(command, selector), *self._compare_data(command, selector)):
                yield Violation(Promise.AS_ASKED, selector.application, difference)

    def _compare_objects(self, command: Command, selector: Selector) -> Iterator[str]:
        past = self._backup_of(command, "manifests")
        if past is None:
            return

        live = command.after.objects_of(selector.application)
        for name, values in past.objects_of(selector.application).items():
            if selector.selects_object(name):
                self.checked["restored objects"] += 1
                if not values <= live.get(name, _NOTHING):
                    yield f"{name} {_compare(values, live.get(name, _NOTHING))}"

    def _compare_data(self, command: Command, selector: Selector) -> Iterator[str]:
        names = {volume.name for state in self.backups.values() for volume in state.volumes}

        for name in sorted(names):
            past = self._backup_of(command, name) or self._backup_of(command, "manifests")
            for volume in past.volumes if past else ():
                if past and volume.name == name and selector.selects_volume(volume):
                    self.checked["restored volumes"] += 1
                    yield from _compare_volume(command, selector, self._newest_like(past, volume, command), volume)

    def _backup_of(self, command: Command, name: str) -> State | None:
        """Return the state in the point from which drkit takes a source, or in the one that the owner has chosen."""
        used = [
            point for source, point in command.used_points.items() if name in {source, Selector.parse(source).volume}
        ]
        point = next(iter(command.words.values_of("--point") or used), "")

        return self.backups.get(point) if used or command.words.values_of("--point") else None

    def _newest_like(self, past: State, volume: Volume, command: Command) -> State:
        """Return the state that an undo should take a volume from. drkit may go back only to undo a loss."""
        newest = self._newest_backup
        if command.words.chooses_time or newest is None or newest.time < past.time:
            return past

        is_same_volume = newest.has_unchanged(volume) and command.before.has_unchanged(volume)
        has_lost_nothing = all(newest.files_of(volume).get(file) for file in past.files_of(volume))
        return newest if is_same_volume and has_lost_nothing and not newest.is_left_out(volume, "") else past

    def _note_writes(self, state: State) -> None:
        present = [(item, value) for item, values in state.items.items() for value in values]
        self._written_before = {write: self._written_before.get(write, state.time) for write in present}

    def _older_than(self, moment: float, item: Item, values: Values) -> Iterator[str]:
        return (value for value in values if self._written_before.get((item, value), moment) < moment)


def _compare_volume(command: Command, selector: Selector, past: State, volume: Volume) -> Iterator[str]:
    # A claim may have a new directory by now. A hostPath comes back where it was, or with a chosen time, to its pods.
    if "/hostpath_" not in volume.name:
        candidates = command.after.volumes
    else:
        candidates = command.before.volumes if command.words.chooses_time else ()

    successors = [other for other in candidates if other.name == volume.name]
    live_volume = next(iter(successors), volume)

    before = command.before.files_of(live_volume)
    live = command.after.files_of(live_volume)
    if _keeps_survivor(command, volume, live_volume):
        expected = before
    else:
        expected = {
            file: values for file, values in past.files_of(volume).items() if not past.is_left_out(volume, file)
        }

    keeps_added = "--keep-added" in command.typed or "--keep-added" in command.words
    may_keep_added = command.words.verb == "restore" or "--no-save" in command.words or not expected

    for file in sorted({*expected, *before, *live}):
        allowed = [expected.get(file, before.get(file, _NOTHING) if keeps_added else _NOTHING)]

        is_left_out = past.is_left_out(volume, file) or command.before.is_left_out(volume, file)
        if file not in expected and (may_keep_added or is_left_out or file == SERVER_DIRECTORY):
            allowed.append(before.get(file, _NOTHING))
        if "existing" in command.words.values_of("--volumes") and file in before:
            allowed = [before[file]]

        found = _without_streams(live.get(file, _NOTHING))
        if selector.selects_file(file) and found not in map(_without_streams, allowed):
            yield f"{file} in {volume.name} {_compare(allowed[0], found)}"


def _without_databases_given_up(command: Command) -> Command:
    """Leave out the files in containers that drkit has named as lost for good, by their application and their path."""
    if "--no-save" not in command.words:
        return command

    named = re.findall(r"lost for good: SQLite in (app\d+)/\S+ (\S+)", command.output)

    def is_named(item: Item) -> bool:
        return any(item.name.startswith(f"/{application}/") and item.name.endswith(path) for application, path in named)

    def without_named(state: State) -> State:
        return replace(state, items={item: values for item, values in state.items.items() if not is_named(item)})

    return replace(command, before=without_named(command.before), after=without_named(command.after))


def _keeps_survivor(command: Command, backed_up: Volume, volume: Volume) -> bool:
    """Return whether drkit has announced that it keeps a directory. It may if what led there was deleted."""
    kept = [line for line in command.preview if line.startswith("keep")]
    is_announced = any(mentions(line, name) for line in kept for name in (volume.name, volume.path))
    has_files = bool(command.before.files_of(volume)) or any(map(volume.contains, command.before.without_values))

    return is_announced and has_files and not command.before.has_unchanged(backed_up)


def _changed_items(before: State, after: State) -> list[Item]:
    """Return what differs, apart from the writes of applications during a command."""
    return [
        item
        for item in sorted({*before.items, *after.items})
        if _without_streams(before.items.get(item, _NOTHING)) != _without_streams(after.items.get(item, _NOTHING))
    ]


def _without_streams(values: Values) -> Values:
    return frozenset(value for value in values if not value.startswith("streamed-"))


def _volumes_with(item: Item, command: Command) -> list[Volume]:
    """Return the innermost volumes that have a file before or after a command. A hostPath counts on every node."""
    volumes = {*command.before.volumes, *command.after.volumes, *command.backed_up_volumes}
    around = [volume for volume in volumes if item.name.startswith(f"{volume.path}/")]
    longest = max((len(volume.path) for volume in around), default=0)

    return [volume for volume in around if len(volume.path) == longest]


def _selects(selector: Selector, item: Item, command: Command) -> bool:
    if not item.is_file:
        return selector.selects_object(item.name) or (selector.has_objects and not selector.application)

    has_all_data = selector.has_data and not selector.volume
    if has_all_data:
        return selector.application == application_in(item.name)

    return any(
        selector.selects_volume(volume) and selector.selects_file(item.name.removeprefix(f"{volume.path}/"))
        for volume in _volumes_with(item, command)
    )


def _names_of(item: Item, command: Command) -> list[str]:
    """Return the names by which a preview may list an item."""
    if item.is_file:
        return [name for volume in _volumes_with(item, command) for name in (volume.name, volume.path)]
    if item.place != PRODUCTION:
        return []

    return [item.name]


def _by_application(items: Iterable[tuple[Item, Values]]) -> dict[str, Values]:
    grouped: dict[str, Values] = defaultdict(frozenset)
    for item, values in items:
        if values:
            grouped[application_in(item.name)] |= values

    return grouped


def _compare(expected: Values, found: Values) -> str:
    missing = _without_streams(expected - found)
    surplus = _without_streams(found - expected)

    return f"should have {examples(missing)}, and has {examples(surplus)} instead"


def examples(values: Iterable[str]) -> str:
    ordered = sorted(values)
    more = f" and {len(ordered) - _MAX_EXAMPLES} more" if len(ordered) > _MAX_EXAMPLES else ""

    return ", ".join(ordered[:_MAX_EXAMPLES]) + more or "nothing"
