"""``python -m tests.support.budget``: fail if the recorded durations miss a test file, or exceed a stage's budget."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator

from tests.support import ROOT
from tests.support.durations import Durations, read_durations

MINUTES = {"quick": 7, "slow": 34, "hours": 75, "release": 110}
"""``.ci/run`` has 45 minutes for the first two stages, and ``make test-all`` 120 for the first three.

``make test-release`` has 120 for the last. What is left over is for lint, the documentation and the start of pytest.
"""

_WORKERS = 3  # as in the Makefile


def estimate_minutes(durations: Durations, stage: str) -> float:
    """Return the time on the clock. The serial tests come first, and then each worker takes whole files."""
    parts = {part: seconds for part, seconds in durations.items() if part.stage == stage}
    serial = [seconds for part, seconds in parts.items() if part.lane == "serial"]
    parallel = [seconds for part, seconds in parts.items() if part.lane == "parallel"]

    busiest_worker = max([sum(parallel) / _WORKERS, *parallel])

    return (sum(serial) + busiest_worker) / 60


def find_problems(durations: Durations, files: Collection[str]) -> Iterator[str]:
    recorded = {part.file for part in durations}

    for file in sorted(set(files) - recorded):
        yield f"{file} has no recorded duration: run `make durations FILES={file}`"

    for file in sorted(recorded - set(files)):
        yield f"{file} no longer exists: delete its lines from tests/durations.txt"

    for stage, budget in MINUTES.items():
        minutes = estimate_minutes(durations, stage)
        if minutes > budget:
            yield f"the stage {stage} takes {minutes:.1f} minutes, and has {budget}: shorten or delete a test"


def main() -> None:
    files = [str(file.relative_to(ROOT)) for file in ROOT.glob("tests/**/test_*.py")]

    problems = list(find_problems(read_durations(), files))
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
