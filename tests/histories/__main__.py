"""``python -m tests.histories``: search for broken promises, or replay a story."""

from __future__ import annotations

import argparse
import secrets
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.histories.draw_disaster import DISASTERS
from tests.histories.events import EVENTS
from tests.histories.play import Failure, Log, Play, Search, improvise, replay
from tests.histories.reduce import reduce_failure
from tests.histories.story import format_story, history_of, parse_story
from tests.support import ROOT

_OUTPUT = ROOT / "build/histories"
_MIN_EVENTS = 10


def main() -> int:
    """Return 1 if a promise was broken, and 2 if only the rig has failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.histories")
    commands = parser.add_subparsers(required=True, dest="command")

    search = commands.add_parser("fuzz", help="play random histories")
    search.add_argument("--minutes", type=float, default=30, help="start no new cluster after this time")
    search.add_argument("--histories", type=int, default=sys.maxsize, help="start no new cluster after this many")
    search.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="that of the first cluster")
    search.add_argument("--applications", type=int, default=24, help="the histories on each cluster")
    search.add_argument("--rounds", type=int, default=2, help="how often each history is backed up and repaired")
    search.add_argument("--without", action="append", default=[], choices=EVENTS, metavar="VERB", help="omit an event")
    search.add_argument(
        "--disasters",
        nargs="*",
        choices=DISASTERS,
        metavar="KIND",
        help=f"give each cluster one of {', '.join(DISASTERS)}",
    )
    search.add_argument("--reduce", type=int, default=1, metavar="N", help="reduce this many failures at the end")

    commands.add_parser("replay", help="play a story, and show drkit's output").add_argument("story", type=Path)
    commands.add_parser("reduce", help="shorten the story of a failure").add_argument("story", type=Path)

    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the cluster is then removed
    _OUTPUT.mkdir(parents=True, exist_ok=True)

    if options.command == "fuzz":
        return _fuzz(options)

    failures = replay(parse_story(options.story.read_text()), _say).failures.values()
    for failure in failures:
        _say(f"\n{_describe(failure)}")
        if options.command == "reduce":
            _reduce(failure, options.story)

    return 1 if failures else 0


def _fuzz(options: argparse.Namespace) -> int:
    disasters = DISASTERS if options.disasters == [] else options.disasters or ()
    search = Search(
        applications=options.applications, rounds=options.rounds, left_out=options.without, disasters=disasters
    )
    seed = options.seed
    started = time.monotonic()
    checked: Counter[str] = Counter()
    failures: dict[Path, Failure] = {}
    broken_rigs = 0

    while True:
        try:
            with _log_file(f"{seed}.log") as log:
                play = improvise(seed, search, log)
        except Exception:  # noqa: BLE001 - the other seeds are still of use
            _say(f"seed {seed}: the rig has failed; see {_OUTPUT}/{seed}.log\n{traceback.format_exc()}")
            broken_rigs += 1
        else:
            checked += play.checked
            checked["histories"] += sum(play.has_disaster or length >= _MIN_EVENTS for length in play.history_lengths)
            (_OUTPUT / f"{seed}.story").write_text(format_story(play.story))
            failures |= {_store(seed, failure): failure for failure in play.failures.values()}
            _summarize(seed, play)

        elapsed = (time.monotonic() - started) / 60
        _say(f"seed {seed}: {checked['histories']} histories and {len(failures)} failures after {elapsed:.1f} min")
        if elapsed >= options.minutes or checked["histories"] >= options.histories:
            break
        seed += 1

    _say(f"checked: {', '.join(f'{count} {name}' for name, count in sorted(checked.items()))}")
    for file, failure in [*failures.items()][: options.reduce]:
        _reduce(failure, file)

    if failures:
        return 1
    return 2 if broken_rigs else 0


def _store(seed: int, failure: Failure) -> Path:
    application = failure.violation.application
    file = _OUTPUT / f"{seed}-{application or 'setup'}.story"
    file.write_text(_describe(failure) + format_story(history_of(application, failure.story)))

    return file


def _summarize(seed: int, play: Play) -> None:
    """Print the disaster of a cluster, and one example for each broken promise."""
    if play.has_disaster:
        shared = [str(event).removeprefix("owner: ") for event in play.story if not event.applications]
        _say(f"seed {seed}: {'; '.join(shared)}")
    if play.world.recovery.is_broken:
        _say(f"seed {seed}: no hint has led to a healthy cluster; see {_OUTPUT}/{seed}.log")

    violations = play.world.owner.violations
    for promise in dict.fromkeys(violation.promise for violation in violations):
        broken = [violation for violation in violations if violation.promise is promise]
        story = _OUTPUT / f"{seed}-{broken[0].application or 'setup'}.story"
        _say(f"broken {len(broken)} times: {promise}\n  {broken[0].description}\n  {story}")


def _reduce(failure: Failure, file: Path) -> None:
    with _log_file(f"{file.stem}.reduce.log") as log:
        story = reduce_failure(failure, 300, log)

    if story is None:
        _say(f"{file} does not fail alone: it depends on timing, or on the other applications of its seed")
        return

    reduced = _OUTPUT / f"{file.stem}.reduced.story"
    reduced.write_text(_describe(failure) + format_story(story))
    _say(f"\n{reduced.read_text()}to see it again: make replay STORY={reduced}")


def _describe(failure: Failure) -> str:
    return f"# broken: {failure.violation.promise}\n# {failure.violation.description}\n"


@contextmanager
def _log_file(name: str) -> Iterator[Log]:
    with (_OUTPUT / name).open("w") as file:
        yield partial(print, file=file, flush=True)


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201 - this is a command


if __name__ == "__main__":
    sys.exit(main())
