"""The drill demo: kill the PostgreSQL primary and measure the outage."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from demo import cluster
from demo.play import ActFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from demo.cluster import ClusterPlay

_EXCEEDED = 20
_SCENARIO = "primary-pod-killed"


def plan(play: ClusterPlay) -> None:
    """Show the drill's plan without changing anything."""
    with play.act("Plan the drill and run its safety checks") as step:
        play.drkit("drill", "run", _SCENARIO, "--plan")
        step.proven = "targets, probes and predicted outage shown"


def run(play: ClusterPlay) -> None:
    """Run the drill and check its verdict."""
    with play.act("Kill the PostgreSQL primary and measure the outage") as step:
        play.drkit("drill", "run", _SCENARIO, also={_EXCEEDED})
        verdict = play.stage.ask("drill", "report", also={_EXCEEDED})
        promoted = [event for event in verdict["happened"] if event["what"] == "promoted"]
        (ledger,) = verdict["ledgers"]
        if not promoted or ledger["lost"] or not ledger["acknowledged"]:
            raise ActFailed(f"expected a promotion and acknowledged writes without loss: {promoted}, {ledger}")
        longest = max(series["longest"] for series in verdict["series"])
        written, first = ledger["acknowledged"], promoted[0]
        step.proven = (
            f"{first['who']} promoted after {first['after']:.1f} s, longest outage {longest:.1f} s, "
            f"none of {written} acknowledged writes lost"
        )
        play.keep(Path(verdict["files"]["page"]), "drill.html")


ALL: Sequence[Callable[[ClusterPlay], None]] = (cluster.set_up, plan, run)
