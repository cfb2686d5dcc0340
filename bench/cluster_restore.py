"""Benchmark of the recovery time after the loss of every node, including verification.

``drkit lab rehearse`` restores the lab cluster with its sample workload to new servers of the Hetzner stand-in.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence

from bench.backup_tools import run
from bench.figures import SECONDS, Figure, Results
from bench.labs import DRKIT, lab_environment
from bench.meter import Program
from bench.testbed import Testbed
from drkit.common.errors import DrkitError

MODES = ("etcd", "manifests")
_TARGET_SECONDS = 300.0


def measure(testbed: Testbed, results: Results, rounds: int) -> None:
    """Rehearse a restore ``rounds`` times in both modes, each time in a new lab."""
    name = f"bench-{os.getpid()}"
    env = lab_environment(testbed)

    for _ in range(rounds):
        for mode in MODES:
            rehearsal = Program([DRKIT, "lab", "rehearse", "--name", name, "--mode", mode, "--json"], env)
            try:
                measured = testbed.meter.run([(rehearsal,)], testbed.directory)
                report = json.loads(measured.output)
                if not report["verified"]:
                    raise DrkitError(f"mode {mode}: the restored data does not match its fingerprints")
            finally:
                run([DRKIT, "lab", "down", "--name", name], env)

            results.add(f"rehearsal, mode {mode}", "drkit", measured, mode=mode, rto_seconds=report["rto_seconds"])


def figures(results: Results) -> Sequence[Figure]:
    """Return the recovery times, excluding the rehearsal's setup and cleanup."""
    summary = []
    for mode in MODES:
        durations = [record["rto_seconds"] for record in results.raw if record.get("mode") == mode]
        if durations:
            title = f"cluster restore, mode {mode}: until healthy and verified"
            summary.append(Figure(title, SECONDS, durations, _TARGET_SECONDS))
    return summary
