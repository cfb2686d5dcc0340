"""Measure failovers in a new lab before and after ``drkit harden --failover``, and update the documentation.

Keep the machine idle. The lab stays if the command fails or is interrupted, and the next invocation continues with the
runs that are missing. Records and pages stay in ``build/failover/``.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from bench.backup_tools import ROOT
from bench.labs import DRKIT
from drkit.audit.failover.drills import SCENARIOS, FailoverDrills
from drkit.audit.failover.report import FailoverReport, describe_runs, render_picture, render_result
from drkit.audit.failover.run import open_cluster
from drkit.common.progress import PlainReporter
from drkit.common.values import from_document, to_document
from drkit.config.loader import load_config, update_config
from drkit_lab.short_scenarios import shorten_scenario

RESULT = "bench/results/failover.json"
_LAB = ("--name", "failover")
_STATE = ROOT / "build/failover"
_SHORT_FAULT_SECONDS = 25
_LONG_FAULT_SECONDS = 90
"""How long a node is without power. Only a failover with the default settings needs the long fault."""


def measure(goal: str, runs_before: int, runs: int) -> FailoverReport:
    """Start the lab unless it is left from an earlier invocation, and harden it."""
    config = _STATE / "drkit/labs/failover/drkit.yaml"
    lab_is_prepared = config.with_name("chaos").exists()
    if not lab_is_prepared:
        _start_lab(config)

    harden = [DRKIT, "harden", "--failover", goal, "--confirm", "failover", "--config", str(config)]
    is_hardened = load_config(config).failover is not None
    if not is_hardened:
        _measure_default_settings(config, runs_before)
        subprocess.run([*harden, "--no-drills"], check=True)

    for name in SCENARIOS:
        shorten_scenario(config, name, _SHORT_FAULT_SECONDS)
    result = subprocess.run([*harden, "--repeat", str(runs), "--json"], stdout=subprocess.PIPE, check=False)

    document = json.loads(result.stdout)
    if "error" in document:
        sys.exit(document["error"]["message"])
    return from_document(FailoverReport, document).replace(picture=None)


def _start_lab(config: Path) -> None:
    drills = _STATE / "drkit/drills"
    if drills.exists():  # the runs of another lab must not count
        drills.rename(drills.with_name(f"drills-{drills.stat().st_mtime:.0f}"))

    subprocess.run([DRKIT, "lab", "up", *_LAB, "--workload"], check=True)
    production = load_config(config).health[0].url
    update_config(config, {("drills", "cooldown"): 5, ("health",): [{"url": production}]})


def _measure_default_settings(config: Path, runs: int) -> None:
    for name in SCENARIOS:
        seconds = _LONG_FAULT_SECONDS if name.startswith("worker") else _SHORT_FAULT_SECONDS
        shorten_scenario(config, name, seconds)

    drills = FailoverDrills(open_cluster(config, PlainReporter()), (), PlainReporter())
    drills.measure(runs, reuse=True)
    if drills.unmeasured:
        sys.exit("\n".join(drills.unmeasured))
    drills.rest()


def result_lines(report: FailoverReport) -> Iterator[str]:
    """Yield the measured part of ``docs/drill-results.md``."""
    yield "![Outages before and after hardening](images/failover.svg)"
    yield ""
    yield "| Drill | Down | Before: median | After: median | Runs within the goal |"
    yield "|---|---|---|---|---|"
    for drill, kind, before, after in report.comparisons():
        within = sum(1 for seconds in after if seconds <= report.goals[kind])
        yield f"| `{drill}` | {kind} | {describe_runs(before)} | {describe_runs(after)} | {within} of {len(after)} |"

    runs = (*report.before, *report.after)
    lost = sum(run.lost for run in runs)
    acknowledged = sum(run.acknowledged for run in runs)
    failed_on_return = sum(1 for run in report.after if run.on_return)
    yield ""
    yield (
        f"Profile `{report.profile}`. {lost} of {acknowledged:,} acknowledged writes were lost."
        f" Requests failed again on the node's return in {failed_on_return} of {len(report.after)} hardened runs."
    )

    if report.stall:
        reactions = "; ".join(report.stall.reactions) or "no failover and no eviction"
        yield f"A stall of {report.stall.seconds:g} s: {reactions}."


def publish(report: FailoverReport, root: Path) -> None:
    """Write the figures, the picture, and the marked part of the page that shows them."""
    (root / RESULT).write_text(json.dumps(to_document(report), indent=1) + "\n")
    (root / "docs/images/failover.svg").write_text(render_picture(report))

    _replace_marked_part(root / "docs/drill-results.md", "\n".join(result_lines(report)))


def _replace_marked_part(page: Path, text: str) -> None:
    head, _old_text, tail = re.split(r"<!-- /?bench.failover -->", page.read_text())
    page.write_text(f"{head}<!-- bench.failover -->\n{text}\n<!-- /bench.failover -->{tail}")


def main() -> int:
    """Return 0 if the goal was reached."""
    parser = argparse.ArgumentParser(prog="python -m bench.failover", description=__doc__)
    parser.add_argument("--goal", default="15s", help="as for drkit harden --failover (default: 15s)")
    parser.add_argument("--runs", type=int, default=5, help="runs of each drill after hardening (default: 5)")
    parser.add_argument("--runs-before", type=int, default=1, help="runs with the default settings (default: 1)")
    arguments = parser.parse_args()

    os.environ["XDG_STATE_HOME"] = str(_STATE)
    os.environ.setdefault("DRKIT_LAB_REGISTRY", "none")
    report = measure(arguments.goal, arguments.runs_before, arguments.runs)
    publish(report, ROOT)

    lines = list(render_result(report.replace(applied=False)))
    for run in (*report.before, *report.after):
        lines += [f"on return in {run.run}: {text}" for text in run.on_return]
    print("\n".join(lines))

    if report.outcome != "passed":
        print(f"to remove the lab: XDG_STATE_HOME={_STATE} drkit lab down {' '.join(_LAB)}")
        return 1
    return subprocess.run([DRKIT, "lab", "down", *_LAB], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
