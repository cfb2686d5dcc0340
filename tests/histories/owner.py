"""The owner of the cluster, who runs drkit on one machine. Each command goes before the judge."""

from __future__ import annotations

import re
import shlex
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tests.histories.hints import hinted_commands, hinted_kubectl, revert_commands
from tests.histories.judge.command import Command, Words
from tests.histories.judge.invariants import Judge, Violation
from tests.histories.judge.state import Observer, State
from tests.histories.rig.cluster import Cluster
from tests.support.forked_drkit import run_forked
from tests.support.hints import find_command, options_of
from tests.support.site import DRKIT

CLUSTER_NAME = "k3s"
DEAD_ENDS = "repairs that no hint has completed"

_DURATION = re.compile(r"[\d.]+ (s|min)\b")
_MAX_HINTS = 2
_DEADLINE_SECONDS = 900
_PATIENCE_SECONDS = 45


class KillMoment(NamedTuple):
    """Some seconds after drkit has printed a text."""

    text: str
    seconds: float


@dataclass(kw_only=True)
class Owner:
    home: Path
    environment: dict[str, str]
    cluster: Cluster
    observer: Observer
    judge: Judge
    streaming: Callable[[Words], AbstractContextManager[set[str]]]
    """Lets the busy applications write during a command, and collects the acknowledged values."""
    prepare_process: Callable[[], None]
    log: Callable[[str], None]

    violations: list[Violation] = field(default_factory=list)
    recovery_keys: list[Path] = field(default_factory=list)

    @property
    def config(self) -> Path:
        return self.home / ".config/drkit/drkit.yaml"

    def run(self, *arguments: str, after: Command | None = None, kill: KillMoment | None = None) -> Command:
        """Run drkit, and have the command judged.

        Args:
            after: the command whose hint the owner follows with this one.
        """
        words = Words(arguments)
        self.observer.skipped_volumes.update(words.values_of("--skip-volume"))

        if words.verb == "status accept":
            self.observer.accepted_risks.update(arguments)

        before = self.observe()
        opened_before = self._points_by_key() if _may_change_keys(words) else {}

        started = time.monotonic()
        with self.streaming(words) as streamed:
            status, output = self.execute(words, kill=kill)

        if after and "--resume" in words:  # its changes were listed when it started
            output = after.output + output

        command = Command(
            words=words,
            typed=after.typed if after else words,
            config=self.config,
            status=status,
            output=output,
            before=before,
            after=self.observe(),
            backed_up_volumes=frozenset(volume for state in self.judge.backups.values() for volume in state.volumes),
            started=started,
            streamed=frozenset(streamed),
        )

        self._store_new_keys()
        self.report(self._judge(command, opened_before))
        return command

    def follow_hints(self, command: Command, choice: int) -> Command:
        """Follow the hints of a command for as long as it fails, and return the last command."""
        for _attempt in range(_MAX_HINTS):
            hinted: list[list[str] | Words] = [*hinted_kubectl(command), *hinted_commands(command)]
            if command.status == 0 or not hinted:
                break

            self.judge.checked["followed hints"] += 1
            chosen = hinted[choice % len(hinted)]

            if isinstance(chosen, Words):
                command = self.run(*chosen.words, after=command)
            else:
                before = self.observe()
                self._kubectl(*chosen)
                self.report(self.judge.judge_hint(before, self.observe()))

                command = self.run(*command.words.words, after=command)

        return command

    def revert(self, undo: Command) -> None:
        """Run the commands that an undo has printed for its revert, in their order."""
        commands = revert_commands(undo)

        for program, *arguments in commands:
            if program == "drkit":
                self.run(*arguments)
            else:
                self._kubectl(*arguments)

        self.report(self.judge.judge_revert(undo, self.observe()))

    def execute(
        self, words: Words, *, kill: KillMoment | Callable[[], bool] | None = None, confirms: bool = True
    ) -> tuple[int, str]:
        """Run drkit without the judge, and return its exit status and its output.

        Args:
            kill: a moment, or a function that is called again and again until it returns True.
        """
        started = time.monotonic()
        status, output = self._execute(words, self.home, kill, confirms=confirms)

        self.log(f"$ {words}\n{output}exit {status} after {time.monotonic() - started:.1f} s")
        return status, output

    def observe(self) -> State:
        self.cluster.settle()
        return self.observer.observe()

    def _kubectl(self, *arguments: str) -> None:
        self.log(f"$ kubectl {shlex.join(arguments)}")
        self.cluster.kubectl(*arguments)

    def _judge(self, command: Command, opened_before: dict[str, set[str]]) -> Iterator[Violation]:
        yield from self.judge.judge(command)
        yield from self.judge.judge_result(command)

        if opened_before:
            yield from self.judge.judge_keys(opened_before, self._points_by_key())
        if command.says_safe:
            yield from self.judge.judge_safe(command, self._open_keys().values())

    def report(self, violations: Iterable[Violation]) -> None:
        for violation in violations:
            self.log(f"VIOLATION of {violation.promise.name}: {violation.description}")
            self.violations.append(violation)

    def _execute(
        self, words: Words, home: Path, kill: KillMoment | Callable[[], bool] | None = None, *, confirms: bool = True
    ) -> tuple[int, str]:
        asks = "--confirm" in options_of(find_command(words.words)[0]) and "--confirm" not in words
        argv = [DRKIT, *words.words, *(("--confirm", CLUSTER_NAME) if asks and confirms else ())]
        environment = {**self.environment, "HOME": str(home)}

        status, out, err = run_forked(
            argv,
            cwd=home,
            env=environment,
            deadline=_DEADLINE_SECONDS,
            should_kill=_Killer(kill),
            prepare=self.prepare_process,
        )
        return status, f"\n{err}{out}".removeprefix("\n\n")

    def _store_new_keys(self) -> None:
        for file in sorted(self.home.glob("**/*.recovery-key")):
            stored = self.home.parent / file.stem
            self.recovery_keys.append(Path(shutil.move(file, stored)))

    def _open_keys(self) -> dict[str, Path]:
        """Give each stored key to a blank machine, and return the ``drkit.yaml`` of each one that opens."""
        configs = {}
        for key in self.recovery_keys:
            blank = Path(tempfile.mkdtemp(prefix="blank-", dir=self.home.parent))
            status, output = self._execute(
                Words(("setup", "keys", "open", f"--recovery-key={key}", "--output=opened")), blank
            )

            if status == 0:
                configs[key.name] = blank / "opened/drkit.yaml"
            else:
                self.log(f"on a blank machine, the key {key.name} gives:{output}")

        return configs

    def _points_by_key(self) -> dict[str, set[str]]:
        points: dict[str, set[str]] = {key.name: set() for key in self.recovery_keys}
        for key, config in self._open_keys().items():
            points[key] = {point.id for point in self.judge.vaults.points(config)}

        return points


class _Killer:
    """Decides when the owner kills a command: at the chosen moment, or when it has only been waiting for too long."""

    def __init__(self, moment: KillMoment | Callable[[], bool] | None) -> None:
        self._moment = moment
        self._text_seen: float | None = None
        self._progress = ""
        self._progress_seen = time.monotonic()

    def __call__(self, output: str) -> bool:
        now = time.monotonic()

        if callable(self._moment) and self._moment():
            return True
        if isinstance(self._moment, KillMoment) and self._moment.text in output:
            self._text_seen = self._text_seen or now
            return now >= self._text_seen + self._moment.seconds

        last_line = _DURATION.sub("", output.rstrip().rpartition("\n")[-1])
        if last_line != self._progress:
            self._progress = last_line
            self._progress_seen = now

        is_booting = "power on or reset" in self._progress  # the guide gives that three minutes
        is_waiting = self._progress.startswith("waiting") and not is_booting
        return is_waiting and now > self._progress_seen + _PATIENCE_SECONDS


def _may_change_keys(words: Words) -> bool:
    """Return whether a command sets something up. Only a rotation may retire a key."""
    return words.verb.startswith(("init", "setup keys")) and "rotate" not in words
