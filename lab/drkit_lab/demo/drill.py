"""The drill demo: kill the PostgreSQL primary and measure the outage."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from drkit_lab.demo import cluster
from drkit_lab.demo.cluster import ClusterDemo
from drkit_lab.demo.runner import StepFailed

_WINDOW_EXCEEDED = 20
"""The exit code of a drill whose outage was too long. That depends on the speed of this machine."""
_SCENARIO = "primary-pod-killed"


def plan(demo: ClusterDemo) -> None:
    """Show the drill's plan without changing anything."""
    with demo.step("Plan the drill and run its safety checks") as step:
        demo.drkit("drill", "run", _SCENARIO, "--plan")
        step.result = "targets and probes shown"


def run(demo: ClusterDemo) -> None:
    """Run the drill and check its verdict."""
    with demo.step("Kill the PostgreSQL primary and measure the outage") as step:
        demo.drkit("drill", "run", _SCENARIO, tolerated={_WINDOW_EXCEEDED})
        verdict = demo.site.drkit_json("drill", "list", "--last", tolerated={_WINDOW_EXCEEDED})

        promotions = [event for event in verdict["milestones"] if event["kind"] == "promoted"]
        # The ledger counts the writes that PostgreSQL acknowledged during the drill, and those that it lost.
        (ledger,) = verdict["ledgers"]
        if not promotions or ledger["lost"] or not ledger["acknowledged"]:
            raise StepFailed(f"expected a promotion and acknowledged writes without loss: {promotions}, {ledger}")

        promotion = promotions[0]
        longest_outage = max(series["longest"] for series in verdict["series"])
        step.result = (
            f"{promotion['subject']} promoted after {promotion['after']:.1f} s, longest outage {longest_outage:.1f} s, "
            f"none of {ledger['acknowledged']} acknowledged writes lost"
        )

        demo.save_report(Path(verdict["files"]["page"]), "drill.html")


STEPS: Sequence[Callable[[ClusterDemo], None]] = (cluster.set_up, cluster.protect, plan, run, cluster.keep_for_console)
