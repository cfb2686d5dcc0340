"""The promises of a repair, a move, a rebuild and their teardown. ``docs/design/histories.md`` states them.

The judge keeps a ledger of the acknowledged values, each with the machine that took it. It decides once the owner has
run all commands of a recovery, because a killed command may leave a value anywhere.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tests.histories.judge.command import Words, mentions, saved_points
from tests.histories.judge.contents import Values
from tests.histories.judge.disks import Start
from tests.histories.judge.invariants import Promise, Violation, examples
from tests.histories.judge.last_line import find_untruths
from tests.histories.judge.state import PRODUCTION, State, application_in, applications_in
from tests.histories.judge.vaults import VaultReader

API = "the API server"
"""Takes the place of a machine for the values in objects."""
OBJECTS = "Kubernetes objects"
"""Takes the place of their volume."""
ROLL_BACK = "--roll-back-datastore"

_SETTING = re.compile(r"(ConfigMap|Secret) \S+ value=")
_STOPS_EVERY_APPLICATION = re.compile(
    r"all applications are down|the old cluster serves again|: every application may be"
)
"""How the question of a move, and those of a teardown, state their outage."""


class Write(NamedTuple):
    value: str
    machine: str
    volume: str


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """One confirmed command of a recovery."""

    words: Words
    status: int
    output: str
    """With the question, also if only a run without ``--confirm`` prints that."""
    answering: frozenset[str] = frozenset()
    """The machines that drkit could log in to or power on when it started, and perhaps ``API``."""
    ready: frozenset[str] = frozenset()
    """The machines that were ready nodes when it started."""
    served: frozenset[str] = frozenset()
    """The applications that served when it started."""
    went_down: frozenset[str] = frozenset()
    """Those of them that had no running pod at some moment."""
    placement: Mapping[str, set[str]] = field(default_factory=dict)
    """The applications that had a pod on each node when it started, by the node's name."""

    @property
    def is_move(self) -> bool:
        return "--to" in self.words and API in self.answering

    def block(self, heading: str) -> list[str]:
        blocks = re.findall(rf"^{heading}:\n((?:  .*\n)+)", self.output, re.MULTILINE)
        return [line.strip() for block in blocks for line in block.splitlines()]


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What the machines, the provider and the cluster have after the last command."""

    is_complete: bool
    """Whether drkit has reported success, and the cluster has an API. Otherwise ``live`` and ``members`` are empty."""
    live: Values = frozenset()
    members: frozenset[str] = frozenset()
    down: frozenset[str] = frozenset()
    """The applications that do not serve."""
    on_disks: Values = frozenset()
    starts: Sequence[Start] = ()
    job_runs: Mapping[str, int] = field(default_factory=dict)
    openings: frozenset[str] = frozenset()
    """The ports that are open to the internet, and the gate if it exists."""


def live_writes(state: State, machines: Mapping[str, str], *, only_backed_up: bool = False) -> Iterator[Write]:
    """Yield the values that the applications use.

    Args:
        machines: the id of each node's machine.
    """
    for item, values in state.items.items():
        if item.place == PRODUCTION:
            yield from (Write(value, API, OBJECTS) for value in values if _SETTING.match(value))

    for volume in state.volumes:
        for file, values in state.files_of(volume).items():
            if not (only_backed_up and state.is_left_out(volume, file)):
                yield from (Write(value, machines[volume.node], volume.name) for value in values)


@dataclass(kw_only=True)
class RecoveryJudge:
    vaults: VaultReader
    checked: Counter[str] = field(default_factory=Counter)

    _ledger: dict[str, Write] = field(default_factory=dict)
    _backed_up: dict[str, Write] = field(default_factory=dict)
    _erased: set[str] = field(default_factory=set)
    """The values whose disk the story has destroyed."""
    _given_up: set[str] = field(default_factory=set)
    """The values whose loss was named. They must be saved if their machine answers again."""
    _saved: set[str] = field(default_factory=set)
    _named_points: set[str] = field(default_factory=set)
    _earlier_machines: frozenset[str] = frozenset()
    """Those of the cluster before the disaster."""
    _replaced: frozenset[str] = frozenset()
    """Those of them that the last recovery has taken out of the cluster."""
    _earlier_openings: frozenset[str] = frozenset()

    def note_backup(self, writes: Iterable[Write]) -> None:
        self._backed_up = {write.value: write for write in writes}

    def note_healthy_cluster(self, writes: Iterable[Write], machines: Iterable[str], openings: Iterable[str]) -> None:
        """Start from what is live before a disaster. What an application has overwritten is no longer owed."""
        self._ledger = {value: write for value, write in self._ledger.items() if value in self._given_up}
        self._ledger |= {write.value: write for write in writes}

        self._earlier_machines = frozenset({API, *machines})
        self._earlier_openings = frozenset(openings)

    def acknowledge(self, write: Write) -> None:
        self._ledger[write.value] = write

        # The pods of a replaced machine may run on. What they write can only be saved.
        if write.machine in self._replaced:
            self._given_up.add(write.value)

    def note_overwritten(self, prefix: str) -> None:
        self._ledger = {value: write for value, write in self._ledger.items() if not value.startswith(prefix)}

    def note_erased_disk(self, machine: str) -> None:
        self._erased.update(value for value, write in self._ledger.items() if write.machine == machine)

    def judge(self, attempts: Sequence[Attempt], outcome: Outcome, config: Path) -> list[Violation]:
        """Return the promises that the commands of one recovery have broken."""
        self._named_points.update(point for attempt in attempts for point in saved_points(attempt.output))
        violations = [*self._check_images(outcome), *self._check_outages(attempts)]
        violations += self._check_last_lines(attempts, config)

        if attempts[0].is_move:
            violations += self._check_jobs(outcome)

        if outcome.is_complete:
            violations += self._check_values(attempts, outcome, config)
            violations += self._check_serving(outcome)
            violations += self._check_openings(outcome)
            self._replaced = self._earlier_machines - outcome.members - {API}
        else:
            violations += self._check_disks(outcome, config)

        return violations

    def _check_last_lines(self, attempts: Sequence[Attempt], config: Path) -> Iterator[Violation]:
        points = {point.id for point in self.vaults.points(config)}

        for attempt in attempts:
            self.checked["last lines"] += 1
            for untruth in find_untruths(attempt.words, attempt.status, attempt.output, points=points):
                yield Violation(Promise.TRUE_RESULT, "", untruth)

    def _check_values(self, attempts: Sequence[Attempt], outcome: Outcome, config: Path) -> Iterator[Violation]:
        self.checked["values after a recovery"] += len(self._ledger)

        missing = [write for value, write in self._ledger.items() if value not in outcome.live]
        unsaved = self._find_unsaved([write.value for write in missing if self._may_be_saved(write, attempts)], config)
        broken: dict[tuple[Promise, str], list[Write]] = defaultdict(list)

        for write in missing:
            is_saved = self._may_be_saved(write, attempts) and write.value not in unsaved
            is_lost = not is_saved and not self._may_be_lost(write, attempts)
            promise = self._promise_to_keep_live(write, attempts, outcome)

            if is_lost and write.value not in self._backed_up:
                broken[Promise.NOT_LOST, application_in(write.value)].append(write)
            elif promise:
                broken[promise, application_in(write.value)].append(write)
            elif is_saved:
                self.checked["values that were saved"] += write.value not in self._saved
                self._saved.add(write.value)
            else:
                self.checked["values that were named as lost"] += write.value not in self._given_up
                self._given_up.add(write.value)

        for (promise, application), writes in broken.items():
            places = ", ".join(sorted({f"{write.volume} on {write.machine}" for write in writes}))
            verdict = "neither live nor in a named backup" if promise is Promise.NOT_LOST else "not live"
            yield Violation(promise, application, f"{verdict}: {examples(write.value for write in writes)} ({places})")

    def _may_be_saved(self, write: Write, attempts: Sequence[Attempt]) -> bool:
        """Return whether it matters if a backup has a value. Reading one takes time."""
        return write.value in self._saved or not self._may_be_lost(write, attempts)

    def _may_be_lost(self, write: Write, attempts: Sequence[Attempt]) -> bool:
        """Return whether a loss was named, and drkit could not read the value."""
        if write.machine == API:
            # The API server that a repair brings back answers too, but does not have the value.
            is_rolled_back = any(ROLL_BACK in attempt.words for attempt in attempts)
            is_readable = API in attempts[0].answering and not is_rolled_back and write.value not in self._given_up
        else:
            is_readable = write.value not in self._erased and any(write.machine in item.answering for item in attempts)

        return not is_readable and (write.value in self._given_up or self._is_named(write, attempts))

    def _is_named(self, write: Write, attempts: Sequence[Attempt]) -> bool:
        is_rebuild = "--to" in attempts[0].words and not attempts[0].is_move
        if is_rebuild:  # all that is newer than the backup is lost with the last node
            return True

        losses = [line for attempt in attempts for line in attempt.block("you lose")]
        if any(mentions(line, write.volume) for line in losses):
            return True

        # Without its datastore, drkit cannot know of a volume that is newer than the backup.
        return self._is_new_volume(write) and any(OBJECTS in line for line in losses)

    def _is_new_volume(self, write: Write) -> bool:
        application = application_in(write.value)
        return not any(application_in(value) == application for value in self._backed_up)

    def _promise_to_keep_live(self, write: Write, attempts: Sequence[Attempt], outcome: Outcome) -> Promise | None:
        """Return the promise by which a value must be live. None if a backup or a named loss is enough."""
        first = attempts[0]

        if attempts[-1].words.verb == "restore teardown":
            is_earlier = write.machine in self._earlier_machines and write.value not in self._erased
            return Promise.REVERTED if is_earlier else None

        if write.value in self._backed_up:
            return Promise.RESTORED
        if write.value in self._given_up | self._saved | self._erased:
            return None

        if write.machine == API:
            return Promise.CARRIED_OVER if first.is_move else None

        # A volume that the restored datastore does not know has no place on a new node.
        names_objects = any(OBJECTS in line for attempt in attempts for line in attempt.block("you lose"))
        if names_objects and self._is_new_volume(write) and write.machine not in outcome.members:
            return None

        was_reachable = write.machine in first.answering or any(write.machine in item.ready for item in attempts)
        return Promise.CARRIED_OVER if was_reachable else None

    def _check_disks(self, outcome: Outcome, config: Path) -> Iterator[Violation]:
        """Yield the files that an unfinished recovery has destroyed."""
        files = {value for value, write in self._ledger.items() if write.machine != API}
        self.checked["values after an unfinished recovery"] += len(files)

        missing = files - outcome.on_disks - self._erased - self._backed_up.keys()
        for application, values in _by_application(self._find_unsaved(missing, config)).items():
            yield Violation(Promise.NOT_LOST, application, f"on no disk and in no named backup: {examples(values)}")

    def _find_unsaved(self, values: Iterable[str], config: Path) -> set[str]:
        wanted = _by_application(set(values) - self._saved)
        points = self.vaults.points(config) if wanted and self._named_points else []
        entries = [entry for point in points if point.id in self._named_points for entry in point.entries]

        return {value for name, own in wanted.items() for value in self.vaults.missing(name, own, entries)}

    def _check_serving(self, outcome: Outcome) -> Iterator[Violation]:
        for application in sorted(outcome.down):
            yield Violation(Promise.RESTORED, application, "drkit has reported success, and it has no running pod")

    def _check_images(self, outcome: Outcome) -> Iterator[Violation]:
        for start in dict.fromkeys(outcome.starts):
            self.checked["starts on migrated data"] += start.data_version > 0
            if start.image_version < start.data_version:
                description = f"{start.image} has started on the data of version {start.data_version}"
                yield Violation(Promise.NO_OLDER_IMAGE, start.application, description)

    def _check_jobs(self, outcome: Outcome) -> Iterator[Violation]:
        for application, runs in outcome.job_runs.items():
            self.checked["daily jobs that have run"] += 1
            if runs > 1:
                yield Violation(Promise.JOB_RUNS_ONCE, application, f"its daily job has run {runs} times")

    def _check_openings(self, outcome: Outcome) -> Iterator[Violation]:
        self.checked["looks at the firewalls and the gate"] += 1
        if opened := outcome.openings - self._earlier_openings:
            yield Violation(Promise.CLOSED, "", f"drkit has left {examples(opened)}")

    def _check_outages(self, attempts: Sequence[Attempt]) -> Iterator[Violation]:
        """Yield the outages that no question had stated by then."""
        named: set[str] = set()
        named_nodes: set[str] = set()
        names_all = False

        for attempt in attempts:
            names_all |= bool(_STOPS_EVERY_APPLICATION.search(attempt.output))

            for line in attempt.block("outage"):
                _, is_limited, nodes = line.partition("every application with a pod on ")
                names_all |= "every application" in line and not is_limited
                named_nodes.update(re.findall(r"[\w-]+", nodes))
                named.update(applications_in(line))

            named.update(*(attempt.placement.get(node, ()) for node in named_nodes))

            self.checked["sites that served"] += len(attempt.served)
            self.checked["outages"] += len(attempt.went_down)
            for application in sorted(() if names_all else attempt.went_down - named):
                yield Violation(Promise.OUTAGE_NAMED, application, f"it went down during `{attempt.words}`")


def _by_application(values: Iterable[str]) -> dict[str, Values]:
    grouped: dict[str, Values] = defaultdict(frozenset)
    for value in values:
        grouped[application_in(value)] |= {value}

    return grouped
