"""How long each file's tests take, as ``make durations`` records it in ``tests/durations.txt``.

The times are seconds on the clock, on two cores that run one lab or three processes of other tests.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from tests.support import ROOT

FILE = ROOT / "tests/durations.txt"


class Part(NamedTuple):
    """The tests of a file that run together."""

    file: str
    stage: str
    lane: str
    """``serial`` for tests that run one at a time, and otherwise ``parallel``."""


Durations = dict[Part, float]


def read_durations() -> Durations:
    durations = {}
    for line in FILE.read_text(encoding="utf-8").splitlines():
        seconds, stage, lane, file = line.split()
        durations[Part(file, stage, lane)] = float(seconds)

    return durations


def read_run(passed: Path) -> Durations:
    """Add up the file of pytest's option ``--passed``."""
    # A resumed run repeats some tests, and only their last line counts.
    lines = {line.partition("\t")[0]: line for line in passed.read_text(encoding="utf-8").splitlines()}

    totals: Durations = defaultdict(float)
    for line in lines.values():
        test, stage, lane, seconds = line.split("\t")
        file, _, _ = test.partition("::")
        totals[Part(file, stage, lane)] += float(seconds)

    return totals


def merge_run(recorded: Durations, run: Durations, *, has_whole_stages: bool) -> Durations:
    """Replace the stages of a run that had all their files, or else the files of a run that had all their stages."""
    if has_whole_stages:
        stages = {part.stage for part in run}
        kept = {part: seconds for part, seconds in recorded.items() if part.stage not in stages}
    else:
        files = {part.file for part in run}
        kept = {part: seconds for part, seconds in recorded.items() if part.file not in files}

    return kept | run


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.support.durations")
    parser.add_argument("passed", type=Path, help="the file of pytest's option --passed")
    parser.add_argument("--whole-stages", action="store_true", help="the run had all files of its stages")
    options = parser.parse_args()

    if not options.passed.exists():
        parser.error("no run has passed yet: run `make test-all` or `make test-release`, or name FILES")

    durations = merge_run(read_durations(), read_run(options.passed), has_whole_stages=options.whole_stages)

    lines = [
        f"{seconds:6.1f} {part.stage:7} {part.lane:8} {part.file}\n"
        for part, seconds in sorted(durations.items())
        if (ROOT / part.file).exists()
    ]
    FILE.write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    main()
