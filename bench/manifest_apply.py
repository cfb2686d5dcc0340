"""Benchmark of applying exported objects to a new cluster: drkit against raw requests and kubectl.

Each run gets a new, real control plane on loopback: etcd without fsync, API server and controller manager.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from bench.backup_tools import ROOT
from bench.configmaps import ConfigMapGenerator
from bench.export_once import export
from bench.figures import BYTES_PER_MEGABYTE, MEGABYTES, Figure, Results
from bench.labs import temporary_control_plane
from bench.meter import Measurement, Program
from bench.testbed import Testbed
from drkit.cluster.kube.resources import TypedObject
from drkit.common.errors import DrkitError
from drkit.sources.objects import read_export
from drkit.sources.objects.details import ExportDetails
from drkit_lab.control_plane import ControlPlane

APPLY = "apply"
MANY = "apply of many"
FIFTH = "apply of a fifth"
BARE = "8 bare PATCH requests at once"
KUBECTL = "kubectl apply --server-side"
_TARGET = 2.0
"""Half the rate of bare requests."""
_TARGET_MEGABYTES = 200.0
_NAMESPACE_PREFIX = "bench-"
_KUBECTL_DIVISOR = 5


class _ExportFiles:
    """An export of ``count`` objects, in the input format of each compared tool."""

    def __init__(self, directory: Path, count: int) -> None:
        directory.mkdir()
        self.count = count
        self.archive = directory / "archive"
        self.details = directory / "details.json"
        self.lines = directory / "lines"
        self.fifth = directory / "fifth.json"

        with temporary_control_plane() as plane:
            ConfigMapGenerator(plane.access).fill(range(count))
            details = export(plane.access, self.archive)
        self.details.write_text(json.dumps(details), encoding="utf-8")

        with self.archive.open("rb") as archive:
            raw_objects = read_export.read_raw_objects(archive.read, ExportDetails.model_validate(details))
            exported = list(read_export.restorable_objects(raw_objects))
        self._write(exported)

    def _write(self, exported: Sequence[TypedObject]) -> None:
        """Write the generated objects for the bare requests, and a fifth of them for kubectl."""
        namespaces = []
        configmaps = []
        for kind, obj in exported:
            metadata = obj["metadata"]
            if metadata["name"].startswith(_NAMESPACE_PREFIX):
                namespaces.append((kind, obj))
            if kind.plural == "configmaps" and metadata.get("namespace", "").startswith(_NAMESPACE_PREFIX):
                configmaps.append((kind, obj))

        with self.lines.open("w", encoding="utf-8") as file:
            for kind, obj in [*namespaces, *configmaps]:
                metadata = obj["metadata"]
                path = kind.object_path(metadata.get("namespace", ""), metadata["name"])
                file.write(f"{path}\n{json.dumps(obj)}\n")

        for_kubectl = configmaps[: self.count // _KUBECTL_DIVISOR]
        items = [obj for _, obj in [*namespaces, *for_kubectl]]
        self.fifth.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}), encoding="utf-8")


def measure(testbed: Testbed, results: Results, rounds: int, count: int, large_count: int) -> None:
    """Compare the tools on ``count`` objects, then measure drkit's memory on ``large_count``.

    kubectl runs once, on a fifth of the objects.
    """
    files = _ExportFiles(testbed.directory / "apply-some", count)
    for _ in range(rounds):
        results.add(APPLY, "drkit", _apply_with_drkit(testbed, files))
        results.add(APPLY, BARE, _apply_with_raw_requests(testbed, files))
    results.add(FIFTH, KUBECTL, _apply_with_kubectl(testbed, files))

    many_files = _ExportFiles(testbed.directory / "apply-many", large_count)
    results.add(MANY, "drkit", _apply_with_drkit(testbed, many_files))


def _apply_with_drkit(testbed: Testbed, files: _ExportFiles) -> Measurement:
    with temporary_control_plane() as plane:
        measured = _run_module(
            testbed, plane, "bench.apply_once", str(plane.kubeconfig), str(files.archive), str(files.details)
        )

    if int(measured.output) < files.count:
        raise DrkitError(f"drkit applied only {measured.output.strip()} of {files.count} objects")
    return measured


def _apply_with_raw_requests(testbed: Testbed, files: _ExportFiles) -> Measurement:
    with temporary_control_plane() as plane:
        return _run_module(testbed, plane, "bench.apply_bare", str(plane.kubeconfig), str(files.lines))


def _run_module(testbed: Testbed, plane: ControlPlane, *arguments: str) -> Measurement:
    env = {**testbed.environment("apply"), "PYTHONPATH": str(ROOT)}
    return _run(testbed, plane, Program([sys.executable, "-m", *arguments], env))


def _apply_with_kubectl(testbed: Testbed, files: _ExportFiles) -> Measurement:
    with temporary_control_plane() as plane:
        argv = [str(plane.programs / "kubectl"), f"--kubeconfig={plane.kubeconfig}", "apply", "--server-side"]
        kubectl = Program([*argv, "-f", str(files.fifth)], testbed.environment("apply"), discard_stdout=True)
        return _run(testbed, plane, kubectl)


def _run(testbed: Testbed, plane: ControlPlane, program: Program) -> Measurement:
    return testbed.meter.with_servers(plane.pids).run([(program,)], testbed.directory)


def figures(results: Results) -> Sequence[Figure]:
    """Return the time ratio, the durations and the peak memory."""
    summary = results.ratio(APPLY, "drkit", BARE, title=f"apply: drkit / {BARE}", target=_TARGET)
    for case, tool in ((APPLY, "drkit"), (APPLY, BARE), (FIFTH, KUBECTL), (MANY, "drkit")):
        summary += results.times(case, tool, title=f"{case}: {tool}")

    peaks = [run.own_peak / BYTES_PER_MEGABYTE for run in results.runs(MANY, "drkit")]
    if peaks:
        summary.append(Figure("apply of many objects: peak memory", MEGABYTES, peaks, _TARGET_MEGABYTES))
    return summary
