"""Benchmarks of short commands: ``drkit points`` against ``borg list``, and ``drkit --help``."""

from __future__ import annotations

import json
import shutil
from typing import TYPE_CHECKING, Any

from bench.meter import Program
from bench.tools import Drkit, run
from bench.world import PASSPHRASE, TINY, borg
from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from bench.figures import Book, Figure
    from bench.world import World

WARM, COLD = "points, warm caches", "points, cold caches"
HELP = "--help"
BORG = "borg list --json"
_TARGET = 2.0
_HELP_SECONDS = 0.25
_IN_A_POINT = 3
"""The database, the globals and the descriptor."""


class _Small(Drkit):
    """drkit with one tiny database and a vault in a local directory."""

    def vault(self) -> Path:
        return self.world.directory / "points"

    def _configuration(self) -> dict[str, Any]:
        vault = {"url": str(self.vault()), "passphrase": {"env": "BENCH_PASSPHRASE"}}
        databases = [{"name": TINY, "dsn": {"env": f"BENCH_{TINY.upper()}"}}]
        return {"cluster": {"name": "bench"}, "vaults": {"databases": vault}, "databases": databases}


def measure(world: World, book: Book, rounds: int, archives: int) -> None:
    """Fill a vault with about ``archives`` archives, then list it with cold and warm caches.

    Each listing is measured at least three times.
    """
    drkit = _Small(world, "points")
    points = -(-archives // _IN_A_POINT)
    _fill(drkit, points)
    env = {**world.environment("borg-list"), "BORG_PASSPHRASE": PASSPHRASE}
    borg_list = Program([borg(), "list", "--json", str(drkit.vault())], env)
    drkit_points = drkit.program("points", "--json")
    for case in (COLD, WARM):
        for _ in range(max(3, rounds)):
            for tool, program in (("drkit", drkit_points), (BORG, borg_list)):
                if case == COLD:
                    _forget(world, "points", "borg-list")
                measured = world.meter.run([(program,)], world.directory)
                listed = json.loads(measured.output)
                book.add(case, tool, measured)
                _see(len(listed["points" if tool == "drkit" else "archives"]), points, tool)


def _fill(small: _Small, points: int) -> None:
    print(f"creating {points} recovery points", flush=True)
    backup = small.program("backup", "databases", "--json")
    for _ in range(points):
        run(list(backup.argv), dict(backup.env))


def _forget(world: World, *names: str) -> None:
    for name in names:
        for cache in sorted(world.home(name).rglob(".cache")):
            shutil.rmtree(cache, ignore_errors=True)


def _see(found: int, points: int, who: str) -> None:
    if found != (points if who == "drkit" else points * _IN_A_POINT):
        raise DrkitError(f"{who} listed {found} of {points} recovery points")


def measure_help(world: World, book: Book, times: int) -> None:
    """Measure the run time of ``drkit --help``."""
    program = Drkit(world).program()
    argv = [program.argv[0], "--help"]
    for _ in range(times):
        book.add(HELP, "drkit", world.meter.run([(Program(argv, program.env),)], world.directory))


def figures(book: Book) -> Sequence[Figure]:
    """Return the time ratios and durations of the listings, and the duration of ``--help``."""
    summary: list[Figure] = []
    for case in (WARM, COLD):
        summary += book.ratio(case, "drkit", BORG, title=f"{case}: drkit points / {BORG}", target=_TARGET)
    for case in (WARM, COLD):
        for tool in ("drkit", BORG):
            summary += book.times(case, tool, title=f"{case}: {tool}")
    return [*summary, *book.times(HELP, "drkit", title="drkit --help", target=_HELP_SECONDS)]
