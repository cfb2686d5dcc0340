"""How long each file's tests take. ``make test-all`` records that in ``tests/durations.txt``.

    python -m tests.support.durations PASSED    # PASSED is the file of pytest's option --passed

The times are seconds on the clock, on two cores that the labs and three processes of other tests share.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from pathlib import Path

from tests.support import ROOT

FILE = ROOT / "tests/durations.txt"


def read_durations() -> dict[tuple[str, str], int]:
    """Return the seconds by file and stage."""
    durations = {}
    for line in FILE.read_text(encoding="utf-8").splitlines():
        seconds, stage, file = line.split()
        durations[file, stage] = int(seconds)

    return durations


def record_durations(passed: Path) -> None:
    """Replace the durations with those of a run."""
    totals: defaultdict[tuple[str, str], float] = defaultdict(float)
    for line in passed.read_text(encoding="utf-8").splitlines():
        test, stage, seconds = line.split("\t")
        file, _, _ = test.partition("::")
        totals[file, stage] += float(seconds)

    lines = [f"{seconds:5.0f} {stage:5} {file}\n" for (file, stage), seconds in sorted(totals.items())]
    FILE.write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    record_durations(Path(sys.argv[1]))
