"""Benchmark of exporting all objects of a real API server: drkit against kubectl."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from bench.backup_tools import ROOT
from bench.configmaps import ConfigMapGenerator
from bench.figures import BYTES_PER_MEGABYTE, MEGABYTES, Figure, Results
from bench.labs import temporary_control_plane
from bench.meter import Program
from bench.testbed import Testbed
from drkit.common.errors import DrkitError

EXPORT = "export"
MANY = "export of many"
KUBECTL = "kubectl get -A -o yaml"
# The commonly recommended method: one `get` for everything that `api-resources` lists.
_KUBECTL_SCRIPT = 'exec >"$1"; kubectl get -A -o yaml "$(kubectl api-resources --verbs=list -o name | paste -sd,)"'
_TARGET_MEGABYTES = 200.0


def measure(testbed: Testbed, results: Results, rounds: int, count: int, large_count: int) -> None:
    """Compare both tools on ``count`` objects, then measure drkit's memory on ``large_count``."""
    with temporary_control_plane() as plane:
        kubeconfig = plane.kubeconfig
        path = f"{plane.programs}:{os.environ['PATH']}"
        meter = testbed.meter.with_servers(plane.pids)
        generator = ConfigMapGenerator(plane.access)
        generator.fill(range(count))

        env = testbed.environment("export")
        drkit = Program(
            [sys.executable, "-m", "bench.export_once", str(kubeconfig), str(testbed.directory / "export.tar")],
            {**env, "PYTHONPATH": str(ROOT)},
        )
        kubectl = Program(
            ["sh", "-c", _KUBECTL_SCRIPT, "sh", str(testbed.directory / "all.yaml")],
            {**env, "PATH": path, "KUBECONFIG": str(kubeconfig)},
        )

        for _ in range(rounds):
            for tool, program in (("drkit", drkit), (KUBECTL, kubectl)):
                measured = meter.run([(program,)], testbed.directory)
                results.add(EXPORT, tool, measured)
                if tool == "drkit" and int(measured.output) < count:
                    raise DrkitError(f"drkit exported {measured.output.strip()} objects, expected at least {count}")

        generator.fill(range(count, large_count))
        for _ in range(rounds):
            results.add(MANY, "drkit", meter.run([(drkit,)], testbed.directory))


def figures(results: Results) -> Sequence[Figure]:
    """Return the time ratio, the durations and the peak memory."""
    summary = results.ratio(EXPORT, "drkit", KUBECTL, title=f"export: drkit / {KUBECTL}", target=1.0)
    for tool in ("drkit", KUBECTL):
        summary += results.times(EXPORT, tool, title=f"export: {tool}")

    peaks = [run.own_peak / BYTES_PER_MEGABYTE for run in results.runs(MANY, "drkit")]
    if peaks:
        summary += results.times(MANY, "drkit", title="export of many objects: drkit")
        summary.append(Figure("export of many objects: peak memory", MEGABYTES, peaks, _TARGET_MEGABYTES))
    return summary
