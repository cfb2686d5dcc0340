"""Choose the steps or variants of a story from the commit's hash.

One commit always runs the same tests, and all of them run over time. ``DRKIT_TEST_DRAW`` replaces the hash: set it to
that of another commit to repeat its choice, or to ``all`` to leave nothing out.
"""

from __future__ import annotations

import functools
import os
import subprocess
from collections.abc import Iterable
from random import Random
from typing import TypeVar

from tests.support import ROOT

_Value = TypeVar("_Value")


@functools.cache
def read_commit() -> str:
    """Return the checkout's commit, or an empty string outside a Git repository."""
    return subprocess.run(
        ["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False
    ).stdout.strip()


def draw(values: Iterable[_Value], count: int = 2) -> list[_Value]:
    """Return some of the values, in their order. Their ``repr`` must be the same in every process."""
    values = list(values)
    seed = os.environ.get("DRKIT_TEST_DRAW") or read_commit()
    if seed == "all":
        return values

    random = Random(f"{seed} {values!r}")  # noqa: S311 - it must be repeatable
    positions = random.sample(range(len(values)), count)

    return [values[position] for position in sorted(positions)]
