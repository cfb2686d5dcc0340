"""Benchmark of exporting all objects of the lab cluster: drkit against kubectl."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.figures import MEGABYTES, Figure
from bench.filler import Filler
from bench.labs import lab
from bench.meter import Program
from bench.tools import ROOT
from drkit.cluster.kubeconfig import read
from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bench.figures import Book
    from bench.world import World

EXPORT, MANY = "export", "export of many"
KUBECTL = "kubectl get -A -o yaml"
# The commonly recommended method: one `get` for everything that `api-resources` lists.
_RECIPE = 'exec >"$1"; kubectl get -A -o yaml "$(kubectl api-resources --verbs=list -o name | paste -sd,)"'
_PROGRAMS = "/usr/local/lib/k3s-standin/bin"
_MOST_MEGABYTES = 200.0


def _kubectl(world: World, found: dict[str, Any]) -> Path:
    """Copy kubectl out of the lab, to keep container overhead out of the timings. Return its directory."""
    programs = world.directory / "kubectl"
    programs.mkdir()
    source = f"{found['nodes'][0]['container']}:{_PROGRAMS}/kubernetes"
    subprocess.run(["docker", "cp", source, str(programs / "kubectl")], check=True, stdout=subprocess.DEVNULL)
    return programs


def measure(world: World, book: Book, rounds: int, some: int, many: int) -> None:
    """Compare both tools on ``count`` objects, then measure drkit's memory on ``large_count``."""
    with lab(world, "--agents", "0") as status:
        kubeconfig = Path(status["kubeconfig"])
        path = f"{_kubectl(world, status)}:{os.environ['PATH']}"
        generator = Filler(read(kubeconfig))
        generator.fill(range(some))
        env = world.environment("export")
        drkit = Program(
            [sys.executable, "-m", "bench.export_once", str(kubeconfig), str(world.directory / "export.tar")],
            {**env, "PYTHONPATH": str(ROOT)},
        )
        kubectl = Program(
            ["sh", "-c", _RECIPE, "sh", str(world.directory / "all.yaml")],
            {**env, "PATH": path, "KUBECONFIG": str(kubeconfig)},
        )
        for _ in range(rounds):
            for tool, program in (("drkit", drkit), (KUBECTL, kubectl)):
                measured = world.meter.run([(program,)], world.directory)
                book.add(EXPORT, tool, measured)
                if tool == "drkit" and int(measured.output) < some:
                    raise DrkitError(f"drkit exported {measured.output.strip()} objects, expected at least {some}")
        generator.fill(range(some, many))
        for _ in range(rounds):
            book.add(MANY, "drkit", world.meter.run([(drkit,)], world.directory))


def figures(book: Book) -> Sequence[Figure]:
    """Return the time ratio, the durations and the peak memory."""
    summary = book.ratio(EXPORT, "drkit", KUBECTL, title=f"export: drkit / {KUBECTL}", target=1.0)
    for tool in ("drkit", KUBECTL):
        summary += book.times(EXPORT, tool, title=f"export: {tool}")
    peaks = [run.own_peak / 1e6 for run in book.runs(MANY, "drkit")]
    if peaks:
        summary += book.times(MANY, "drkit", title="export of many objects: drkit")
        summary.append(Figure("export of many objects: peak memory", MEGABYTES, peaks, _MOST_MEGABYTES))
    return summary
