"""Benchmark of a full ``drkit backup`` of the lab cluster with its sample workload."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

from bench.figures import MEGABYTES, Figure
from bench.labs import DRKIT, temporary_lab
from bench.meter import Program
from drkit.common.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bench.figures import Results
    from bench.testbed import Testbed


FIRST, AGAIN = "first full backup", "repeat full backup"
_TARGET_SECONDS = 15.0


def measure(testbed: Testbed, results: Results, rounds: int) -> None:
    """Back up the cluster once into empty repositories, then ``rounds`` more times."""
    with temporary_lab(testbed, "--workload") as status:
        config = Path(status["config"])
        env = {**testbed.environment("cluster"), "PATH": os.environ["PATH"]}
        backup = Program([DRKIT, "backup", "--config", str(config), "--json"], env)
        for case in (FIRST, *[AGAIN] * rounds):
            measured = testbed.meter.run([(backup,)], config.parent)
            if not json.loads(measured.output)["complete"]:
                raise DrkitError("the recovery point is not complete")
            results.add(case, "drkit", measured)


def figures(results: Results) -> Sequence[Figure]:
    """Return the durations and the peak memory."""
    peaks = [run.own_peak / 1e6 for run in results.runs(AGAIN, "drkit")]
    return [
        *results.times(FIRST, "drkit", title="full cluster, first backup"),
        *results.times(AGAIN, "drkit", title="full cluster, repeat backup", target=_TARGET_SECONDS),
        *([Figure("full cluster, repeat backup: peak memory", MEGABYTES, peaks)] if peaks else []),
    ]
