"""Run the benchmarks, print a table and save all results in ``bench/results/``.

The exit status is 1 if a benchmark could not run. A missed target does not affect it.
``--quick`` only checks that the benchmarks work, as CI does, and saves its results in ``build/bench/``.
"""

from __future__ import annotations

import argparse
import signal
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psycopg

from bench import applies, backups, clusters, exports, listings, probes, rebuilds, restores
from bench.figures import RESULTS, Book, Figure, keep, machine, print_table
from bench.tools import BORGMATIC, ROOT, install_borgmatic, run
from bench.world import SETTINGS, World, borg, world
from drkit import __version__
from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

PARTS = ("help", "backup", "restore", "points", "manifests", "apply", "cluster", "rebuild", "probes")
KUBERNETES_PARTS = ("manifests", "apply", "cluster", "rebuild")
"""These build Kubernetes or start a lab, which takes minutes: ``--quick`` runs them only if ``--only`` names them."""

_FEW_ROWS = 1000
"""Table size if no selected benchmark reads the databases."""


@dataclass(frozen=True)
class Extent:
    """Data sizes and repetitions of a run. The field names are stored in the results."""

    rounds: int
    rows: int
    """Rows in the large table of each of the two databases; 4.5 million give a dump of 0.45 GB."""
    archives: int
    helps: int
    objects: tuple[int, int]
    """Number of Kubernetes objects for the comparison, and for the memory measurement."""
    probing: float
    """Seconds of each round of probes."""
    patience: float
    """Maximum seconds to wait for an idle machine before each run."""


def _extent(arguments: argparse.Namespace) -> Extent:
    idle_timeout = arguments.patience
    if arguments.quick:
        return Extent(
            arguments.rounds or 1,
            10_000,
            archives=6,
            helps=1,
            objects=(500, 1000),
            probing=3,
            patience=0 if idle_timeout is None else idle_timeout,
        )
    return Extent(
        arguments.rounds or 3,
        4_500_000,
        archives=500,
        helps=10,
        objects=(5_000, 20_000),
        probing=15,
        patience=20 if idle_timeout is None else idle_timeout,
    )


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--rounds", type=int, help="repetitions of each benchmark (default: 3; 1 with --quick)")
    parser.add_argument(
        "--patience", type=float, help="seconds to wait for an idle machine before each run (default: 20)"
    )
    parser.add_argument("--quick", action="store_true", help="check that the benchmark works: little data, no lab")
    parser.add_argument("--only", action="append", choices=PARTS, help="run only this benchmark; may be repeated")
    parser.add_argument("--baseline", type=Path, metavar="DRKIT", help="compare backups with this drkit executable")
    return parser.parse_args()


def _measure(here: World, book: Book, extent: Extent, parts: Sequence[str], baseline: Path | None) -> dict[str, str]:
    """Run the selected benchmarks, continuing after a failure, and return the errors by benchmark."""
    benchmarks: dict[str, Callable[[], None]] = {
        "help": lambda: listings.measure_help(here, book, extent.helps),
        "backup": lambda: backups.measure(here, book, extent.rounds, baseline),
        "restore": lambda: restores.measure(here, book, extent.rounds),
        "points": lambda: listings.measure(here, book, extent.rounds, extent.archives),
        "manifests": lambda: exports.measure(here, book, extent.rounds, *extent.objects),
        "apply": lambda: applies.measure(here, book, extent.rounds, *extent.objects),
        "cluster": lambda: clusters.measure(here, book, extent.rounds),
        "rebuild": lambda: rebuilds.measure(here, book, extent.rounds),
        "probes": lambda: probes.measure(here, book, extent.rounds, extent.probing),
    }
    failed: dict[str, str] = {}
    for part in parts:
        try:
            benchmarks[part]()
        except (DrkitError, psycopg.Error, OSError, ValueError) as error:
            failed[part] = str(error)
            print(f"benchmark {part} failed: {error}", file=sys.stderr)
    return failed


def _versions(here: World) -> dict[str, str]:
    return {
        "drkit": __version__,
        "borg": run([borg(), "--version"], here.environment("by-hand")).split()[-1],
        "borgmatic": BORGMATIC,
        "pg_dump": run([here.client("pg_dump"), "--version"], here.environment("by-hand")).split()[2],
    }


def _document(here: World, book: Book, figures: Sequence[Figure], extent: Extent, began: datetime) -> dict[str, Any]:
    return {
        "began": began.strftime("%Y-%m-%dT%H:%M:%SZ"),
        "ended": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "machine": machine(_versions(here)),
        "extent": {**vars(extent), "postgresql_settings": SETTINGS},
        "figures": [figure.as_json() for figure in figures],
        "processor_seconds_of_others_per_second": round(book.disturbance(), 3),
        "raw": book.raw,
    }


def _interrupt(_signal: int, _frame: object) -> None:
    raise KeyboardInterrupt  # so that servers and directories are cleaned up on the way out


def main() -> int:
    """Run the benchmark."""
    signal.signal(signal.SIGTERM, _interrupt)
    arguments = _arguments()
    scale, started, results = _extent(arguments), datetime.now(UTC), Book()
    install_borgmatic()
    skipped = KUBERNETES_PARTS if arguments.quick and not arguments.only else ()
    if skipped:
        print(f"skipping the parts that need Kubernetes (select them with --only): {', '.join(skipped)}")
    parts = [part for part in PARTS if part in (arguments.only or PARTS) and part not in skipped]
    rows = scale.rows if {"backup", "restore"} & set(parts) else _FEW_ROWS
    print(f"creating two databases of {rows} rows", flush=True)
    with world(rows, scale.patience) as testbed:
        failed = _measure(testbed, results, scale, parts, arguments.baseline)
        figures = [
            *backups.figures(results),
            *restores.figures(results),
            *listings.figures(results),
            *exports.figures(results),
            *applies.figures(results),
            *clusters.figures(results),
            *rebuilds.figures(results),
            *probes.figures(results),
        ]
        document = {**_document(testbed, results, figures, scale, started), "failed": sorted(failed)}
    print()
    print_table(figures)
    print(f"\nbackground load: {results.disturbance():.2f} CPU cores")
    directory = ROOT / "build" / "bench" if arguments.quick else RESULTS
    print(f"results saved to {keep(document, started, directory)}")
    if failed:
        print(f"FAILED: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
