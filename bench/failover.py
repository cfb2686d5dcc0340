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

from ruamel.yaml import YAML

from bench.backup_tools import ROOT
from bench.labs import DRKIT
from drkit.audit.failover.drills import SCENARIOS, FailoverDrills
from drkit.audit.failover.report import FailoverReport, describe_runs, render_picture, render_result
from drkit.audit.failover.run import open_cluster
from drkit.common.progress import PlainReporter
from drkit.common.values import from_document, to_document
from drkit.config.loader import load_config, update_config
from drkit.drill.scenario_files import bundled_dir

RESULT = "bench/results/failover.json"
_LAB = ("--name", "failover")
_STATE = ROOT / "build/failover"
_SHORT_FAULT = 40
_LONG_FAULT = 90
"""Seconds without power. Only a failover with the default settings needs the long one."""


def shorten_scenario(config: Path, name: str, seconds: int) -> None:
    """Override a shipped scenario with one that spends less time observing."""
    scenario = YAML(typ="safe").load(bundled_dir() / f"{name}.yaml")
    scenario["faults"][0]["duration"] = seconds
    config.with_name("chaos").mkdir(exist_ok=True)
    (config.with_name("chaos") / f"{name}.yaml").write_text(json.dumps(scenario | {"steady": {"for": 5}}))


def measure(goal: str, runs_before: int, runs: int) -> FailoverReport:
    """Start the lab unless it is left from an earlier invocation, and harden it."""
    config = _STATE / "drkit/labs/failover/drkit.yaml"
    if not config.with_name("chaos").exists():
        if (drills := _STATE / "drkit/drills").exists():  # the runs of another lab must not count
            drills.rename(drills.with_name(f"drills-{drills.stat().st_mtime:.0f}"))
        subprocess.run([DRKIT, "lab", "up", *_LAB, "--workload"], check=True)
        production = load_config(config).health[0].url
        update_config(config, {("drills", "cooldown"): 5, ("health",): [{"url": production}]})
    harden = [DRKIT, "harden", "--failover", goal, "--confirm", "failover", "--config", str(config)]
    if load_config(config).failover is None:
        for name in SCENARIOS:
            shorten_scenario(config, name, _LONG_FAULT if name.startswith("worker") else _SHORT_FAULT)
        drills_before = FailoverDrills(open_cluster(config, PlainReporter()), (), PlainReporter())
        drills_before.measure(runs_before, reuse=True)
        if drills_before.unmeasured:
            sys.exit("\n".join(drills_before.unmeasured))
        drills_before.rest()
        subprocess.run([*harden, "--no-drills"], check=True)
    for name in SCENARIOS:
        shorten_scenario(config, name, _SHORT_FAULT)
    result = subprocess.run([*harden, "--repeat", str(runs), "--json"], stdout=subprocess.PIPE, check=False)
    document = json.loads(result.stdout)
    if "error" in document:
        sys.exit(document["error"]["message"])
    return from_document(FailoverReport, document).replace(picture=None)


def result_lines(report: FailoverReport) -> Iterator[str]:
    """Yield the measured part of ``docs/drill-results.md``."""
    yield "![Outages before and after hardening](images/failover.svg)"
    yield ""
    yield "| Drill | Down | Before: median | After: median | Runs within the goal |"
    yield "|---|---|---|---|---|"
    for drill, kind, before, after in report.comparisons():
        within = sum(seconds <= report.goals[kind] for seconds in after)
        yield f"| `{drill}` | {kind} | {describe_runs(before)} | {describe_runs(after)} | {within} of {len(after)} |"
    runs = (*report.before, *report.after)
    stall = report.stall
    yield ""
    yield (
        f"Profile `{report.profile}`. {sum(run.lost for run in runs)} of {sum(run.acknowledged for run in runs):,}"
        f" acknowledged writes were lost. Requests failed again on the node's return in"
        f" {sum(bool(run.on_return) for run in report.after)} of {len(report.after)} hardened runs."
    )
    if stall:
        yield f"A stall of {stall.seconds:g} s: {'; '.join(stall.reactions) or 'no failover and no eviction'}."


def publish(report: FailoverReport, root: Path) -> None:
    """Write the figures, the picture, and the marked parts of the two pages that show them."""
    (root / RESULT).write_text(json.dumps(to_document(report), indent=1) + "\n")
    (root / "docs/images/failover.svg").write_text(render_picture(report))
    picture = "[![Outages in the lab before and after hardening](docs/images/failover.svg)](docs/drill-results.md)"
    for name, text in (("docs/drill-results.md", "\n".join(result_lines(report))), ("README.md", picture)):
        head, _, tail = re.split(r"<!-- /?bench.failover -->", (root / name).read_text())
        (root / name).write_text(f"{head}<!-- bench.failover -->\n{text}\n<!-- /bench.failover -->{tail}")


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
    returns = (f"on return in {run.run}: {text}" for run in (*report.before, *report.after) for text in run.on_return)
    print("\n".join([*render_result(report.replace(applied=False)), *returns]))
    if report.outcome != "passed":
        print(f"to remove the lab: XDG_STATE_HOME={_STATE} drkit lab down {' '.join(_LAB)}")
        return 1
    return subprocess.run([DRKIT, "lab", "down", *_LAB], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
