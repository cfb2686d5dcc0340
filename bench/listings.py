"""Benchmarks of short commands: ``drkit points`` against ``borg list``, and ``drkit --help``."""

from __future__ import annotations

import json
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
        vault = {"url": str(self.vault()), "passphrase": {"env": "BENCH_PASSPHRASE"}}
        databases = [{"name": TINY, "dsn": {"env": f"BENCH_{TINY.upper()}"}}]
        return {"cluster": {"name": "bench"}, "vaults": {"databases": vault}, "databases": databases}


def measure(testbed: Testbed, results: Results, rounds: int, archives: int) -> None:
    """Fill a vault with about ``archives`` archives, then list it with cold and warm caches.

    Each listing is measured at least three times.
    """
    drkit = _LocalDrkit(testbed, "points")
    points = -(-archives // _ARCHIVES_PER_POINT)
    _create_points(drkit, points)
    env = {**testbed.environment("borg-list"), "BORG_PASSPHRASE": PASSPHRASE}
    borg_list = Program([borg(), "list", "--json", str(drkit.vault())], env)
    drkit_points = drkit.program("points", "--json")
    for case in (COLD, WARM):
        for _ in range(max(3, rounds)):
            for tool, program in (("drkit", drkit_points), (BORG, borg_list)):
                if case == COLD:
                    _remove_caches(testbed, "points", "borg-list")
                measured = testbed.meter.run([(program,)], testbed.directory)
                listed = json.loads(measured.output)
                results.add(case, tool, measured)
                _check_listing(len(listed["points" if tool == "drkit" else "archives"]), points, tool)


def _create_points(drkit: _LocalDrkit, points: int) -> None:
    print(f"creating {points} recovery points", flush=True)
    backup = drkit.program("backup", "databases", "--json")
    for _ in range(points):
        run(list(backup.argv), dict(backup.env))


def _remove_caches(testbed: Testbed, *names: str) -> None:
    for name in names:
        for cache in sorted(testbed.home(name).rglob(".cache")):
            shutil.rmtree(cache, ignore_errors=True)


def _check_listing(listed: int, points: int, tool: str) -> None:
    if listed != (points if tool == "drkit" else points * _ARCHIVES_PER_POINT):
        raise DrkitError(f"{tool} listed {listed} of {points} recovery points")


def measure_help(testbed: Testbed, results: Results, times: int) -> None:
    """Measure the run time of ``drkit --help``."""
    program = Drkit(testbed).program()
    argv = [program.argv[0], "--help"]
    for _ in range(times):
        results.add(HELP, "drkit", testbed.meter.run([(Program(argv, program.env),)], testbed.directory))


def figures(results: Results) -> Sequence[Figure]:
    """Return the time ratios and durations of the listings, and the duration of ``--help``."""
    summary: list[Figure] = []
    for case in (WARM, COLD):
        summary += results.ratio(case, "drkit", BORG, title=f"{case}: drkit points / {BORG}", target=_TARGET)
    for case in (WARM, COLD):
        for tool in ("drkit", BORG):
            summary += results.times(case, tool, title=f"{case}: {tool}")
    return [*summary, *results.times(HELP, "drkit", title="drkit --help", target=_HELP_SECONDS)]
