"""Benchmark of a full ``drkit backup`` of the lab cluster with its sample workload."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

from bench.figures import MEGABYTES, Figure
from bench.labs import DRKIT, lab
from bench.meter import Program
from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bench.figures import Book
    from bench.world import World

FIRST, AGAIN = "first whole backup", "whole backup again"
_MOST_SECONDS = 15.0


def measure(world: World, book: Book, rounds: int) -> None:
    """Back up the cluster once into empty repositories, then ``rounds`` more times."""
    with lab(world, "--workload") as status:
        config = Path(status["config"])
        env = {**world.environment("cluster"), "PATH": os.environ["PATH"]}
        backup = Program([DRKIT, "backup", "--config", str(config), "--json"], env)
        for case in (FIRST, *[AGAIN] * rounds):
            measured = world.meter.run([(backup,)], config.parent)
            if not json.loads(measured.output)["complete"]:
                raise DrkitError("the recovery point is not complete")
            book.add(case, "drkit", measured)


def figures(book: Book) -> Sequence[Figure]:
    """Return the durations and the peak memory."""
    peaks = [run.own_peak / 1e6 for run in book.runs(AGAIN, "drkit")]
    return [
        *book.times(FIRST, "drkit", title="full cluster, first backup"),
        *book.times(AGAIN, "drkit", title="full cluster, repeat backup", target=_MOST_SECONDS),
        *([Figure("full cluster, repeat backup: peak memory", MEGABYTES, peaks)] if peaks else []),
    ]
