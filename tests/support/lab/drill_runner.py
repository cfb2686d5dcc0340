"""A runner for drills on the shared lab."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from drkit.availability.drill.cluster_health import HEALTH_VIEWS
from drkit.availability.drill.pod_spread import read_spread, restore_spread
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.kubeconfig import load_kubeconfig
from drkit.cluster.kube.transport import BULK_LIMITS
from drkit.cluster.views.cluster import ClusterView
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.site import DRKIT, CommandResult, finish
from tests.support.waiting import until

PASSED = 0
EXCEEDED = 20
WRITES_LOST = 21
INVALID = 22
_MAX_ATTEMPTS = 3
_SETTLED_SECONDS = 300.0

Lab = dict[str, Any]


def spread_pods(config: Path) -> None:
    """Move pods that an earlier test has left on one node, because a drill would be refused."""
    api = connect(load_kubeconfig(config.with_name("kubeconfig")), BULK_LIMITS)
    cluster = ClusterView().read(api, HEALTH_VIEWS)
    workers = [node.name for node in cluster.nodes if node.accepts_workloads][:2]
    restore_spread(api, {name: workers for name, nodes in read_spread(cluster).items() if len(set(nodes)) == 1})


class DrillRunner:
    """A wrapper that runs ``drkit drill`` as the lab's user."""

    def __init__(self, lab: Lab, user: LabUser) -> None:
        self.lab = lab
        self._user = user
        self.chaos = Path(lab["config"]).parent / "chaos"

    def write_scenario(self, name: str, text: str) -> None:
        self.chaos.mkdir(exist_ok=True)
        (self.chaos / f"{name}.yaml").write_text(text, encoding="utf-8")

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start ``drkit drill …``."""
        config = ["--config", self.lab["config"]]
        return subprocess.Popen(
            ["env", "--default-signal=INT", DRKIT, "drill", *arguments, *config, "--json"],
            env=self._user.env(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run_command(self, *arguments: str) -> CommandResult:
        """Run ``drkit drill …`` to completion."""
        return finish(self.start(*arguments), COLD_START_SECONDS)

    def run(self, name: str) -> tuple[int, dict[str, Any]]:
        """Run a scenario and return its exit code and verdict."""
        result = self.run_command("run", name)
        assert result.status in {PASSED, EXCEEDED, WRITES_LOST, INVALID}, f"{result.status}\n{result.out}\n{result.err}"
        (verdict,) = result.json()["verdicts"]
        assert verdict["exit_code"] == result.status
        return result.status, verdict

    def run_until_valid(self, name: str, *, before_each: Callable[[], object] = lambda: None) -> dict[str, Any]:
        """Run a scenario that must lose no writes, and return its verdict.

        A drill is invalid if the probes are starved of CPU. It is then repeated.
        """
        reasons = []
        for _ in range(_MAX_ATTEMPTS):
            before_each()
            status, verdict = self.run(name)
            if status != INVALID:
                assert status in {PASSED, EXCEEDED}, verdict["reasons"]
                return verdict

            reasons += verdict["reasons"]
            self.wait_until_healthy()

        raise AssertionError(f"the drill was invalid {_MAX_ATTEMPTS} times: {reasons}")

    def is_healthy(self) -> bool:
        status = finish(
            subprocess.Popen(
                [DRKIT, "lab", "status", "--name", self.lab["name"], "--json"],
                env=self._user.env(),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        ).json()
        return bool(status["state"] == "up" and status["workload"]["healthy"])

    def wait_until_healthy(self) -> None:
        until(self.is_healthy, _SETTLED_SECONDS, every=3.0)  # each check takes 0.5 s of CPU time
        spread_pods(Path(self.lab["config"]))

    def remove_scenarios(self) -> None:
        for path in self.chaos.glob("*.yaml"):
            path.unlink()
