"""Benchmark of exporting all objects of the lab cluster: drkit against kubectl."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.backup_tools import ROOT
from bench.configmaps import ConfigMapGenerator
from bench.figures import MEGABYTES, Figure
from bench.labs import temporary_lab
from bench.meter import Program
from drkit.cluster.kube.kubeconfig import load_kubeconfig
from drkit.common.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bench.figures import Results
    from bench.testbed import Testbed


EXPORT, MANY = "export", "export of many"
KUBECTL = "kubectl get -A -o yaml"
# The commonly recommended method: one `get` for everything that `api-resources` lists.
_KUBECTL_SCRIPT = 'exec >"$1"; kubectl get -A -o yaml "$(kubectl api-resources --verbs=list -o name | paste -sd,)"'
_PROGRAMS = "/usr/local/lib/k3s-standin/bin"
_TARGET_MEGABYTES = 200.0


def _copy_kubectl(testbed: Testbed, status: dict[str, Any]) -> Path:
    """Copy kubectl out of the lab, to keep container overhead out of the timings. Return its directory."""
    programs = testbed.directory / "kubectl"
    programs.mkdir()
    source = f"{status['nodes'][0]['container']}:{_PROGRAMS}/kubernetes"
    subprocess.run(["docker", "cp", source, str(programs / "kubectl")], check=True, stdout=subprocess.DEVNULL)
    return programs


def measure(testbed: Testbed, results: Results, rounds: int, count: int, large_count: int) -> None:
    """Compare both tools on ``count`` objects, then measure drkit's memory on ``large_count``."""
    with temporary_lab(testbed, "--agents", "0") as status:
        kubeconfig = Path(status["kubeconfig"])
        path = f"{_copy_kubectl(testbed, status)}:{os.environ['PATH']}"
        generator = ConfigMapGenerator(load_kubeconfig(kubeconfig))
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
                measured = testbed.meter.run([(program,)], testbed.directory)
                results.add(EXPORT, tool, measured)
                if tool == "drkit" and int(measured.output) < count:
                    raise DrkitError(f"drkit exported {measured.output.strip()} objects, expected at least {count}")
        generator.fill(range(count, large_count))
        for _ in range(rounds):
            results.add(MANY, "drkit", testbed.meter.run([(drkit,)], testbed.directory))


def figures(results: Results) -> Sequence[Figure]:
    """Return the time ratio, the durations and the peak memory."""
    summary = results.ratio(EXPORT, "drkit", KUBECTL, title=f"export: drkit / {KUBECTL}", target=1.0)
    for tool in ("drkit", KUBECTL):
        summary += results.times(EXPORT, tool, title=f"export: {tool}")
    peaks = [run.own_peak / 1e6 for run in results.runs(MANY, "drkit")]
    if peaks:
        summary += results.times(MANY, "drkit", title="export of many objects: drkit")
        summary.append(Figure("export of many objects: peak memory", MEGABYTES, peaks, _TARGET_MEGABYTES))
    return summary
