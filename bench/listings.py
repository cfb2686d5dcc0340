"""Benchmarks of short commands: ``drkit points`` against ``borg list``, and ``drkit --help``."""

from __future__ import annotations

import json
import math
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench.backup_tools import Drkit, run
from bench.figures import Figure, Results
from bench.meter import Program
from bench.testbed import PASSPHRASE, TINY, Testbed, borg
from drkit.common.errors import DrkitError

WARM = "points, warm caches"
COLD = "points, cold caches"
HELP = "--help"
BORG = "borg list --json"
_TARGET = 2.0
_HELP_SECONDS = 0.25
_ARCHIVES_PER_POINT = 2
"""The shared archive of the database and the globals, and the descriptor."""


class _LocalDrkit(Drkit):
    """drkit with one tiny database and a vault in a local directory."""

    def vault(self) -> Path:
        return self.testbed.directory / "points"

    def _configuration(self) -> dict[str, Any]:
        # Each descriptor names the retained points. A real vault does not get hundreds of them within minutes.
        keep = {"within": 0, "manual": 0}
        vault = {"url": str(self.vault()), "passphrase": {"env": "BENCH_PASSPHRASE"}, "keep": keep}
        databases = [{"name": TINY, "dsn": {"env": f"BENCH_{TINY.upper()}"}}]
        return {"cluster": {"name": "bench"}, "vaults": {"databases": vault}, "databases": databases}


def measure(testbed: Testbed, results: Results, rounds: int, archives: int) -> None:
    """Fill a vault with about ``archives`` archives, then list it with cold and warm caches.

    Each listing is measured at least three times.
    """
    drkit = _LocalDrkit(testbed, "points")
    points = math.ceil(archives / _ARCHIVES_PER_POINT)
    _create_points(drkit, points)

    env = {**testbed.environment("borg-list"), "BORG_PASSPHRASE": PASSPHRASE}
    programs = {
        "drkit": drkit.program("points", "--json"),
        BORG: Program([borg(), "list", "--json", str(drkit.vault())], env),
    }

    for case in (COLD, WARM):
        for _ in range(max(3, rounds)):
            for tool, program in programs.items():
                if case == COLD:
                    _remove_caches(testbed, "points", "borg-list")

                measured = testbed.meter.run([(program,)], testbed.directory)
                listing = json.loads(measured.output)
                results.add(case, tool, measured)
                _check_listing(listing, points, tool)


def _create_points(drkit: _LocalDrkit, points: int) -> None:
    print(f"creating {points} recovery points", flush=True)
    backup = drkit.program("backup", "databases", "--json")
    for _ in range(points):
        run(list(backup.argv), dict(backup.env))


def _remove_caches(testbed: Testbed, *names: str) -> None:
    for name in names:
        for cache in sorted(testbed.home(name).rglob(".cache")):
            shutil.rmtree(cache, ignore_errors=True)


def _check_listing(listing: dict[str, Any], points: int, tool: str) -> None:
    if tool == "drkit":
        listed = len(listing["points"])
        expected = points
    else:
        listed = len(listing["archives"])
        expected = points * _ARCHIVES_PER_POINT

    if listed != expected:
        raise DrkitError(f"{tool} listed {listed} of {points} recovery points")


def measure_help(testbed: Testbed, results: Results, times: int) -> None:
    """Measure the run time of ``drkit --help``."""
    drkit = Drkit(testbed)
    program = Program([str(drkit.executable), "--help"], drkit.environment())

    for _ in range(times):
        measured = testbed.meter.run([(program,)], testbed.directory)
        results.add(HELP, "drkit", measured)


def figures(results: Results) -> Sequence[Figure]:
    """Return the time ratios and durations of the listings, and the duration of ``--help``."""
    summary: list[Figure] = []
    for case in (WARM, COLD):
        summary += results.ratio(case, "drkit", BORG, title=f"{case}: drkit points / {BORG}", target=_TARGET)
    for case in (WARM, COLD):
        for tool in ("drkit", BORG):
            summary += results.times(case, tool, title=f"{case}: {tool}")
    return [*summary, *results.times(HELP, "drkit", title="drkit --help", target=_HELP_SECONDS)]
