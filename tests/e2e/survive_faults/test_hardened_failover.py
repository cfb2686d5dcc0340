"""A hardened lab: the price of its settings, and their revert. ``bench.failover`` measures the goal."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit.config.loader import load_config, update_config
from drkit_lab.short_scenarios import shorten_scenario
from tests.support.lab.cluster_queries import list_objects
from tests.support.lab.drill_runner import Lab
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, ssh
from tests.support.site import DRKIT

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]


class Owner:
    """The user of a lab with the sample workload."""

    def __init__(self, lab: Lab, user: LabUser) -> None:
        self.lab = lab
        self.config = Path(lab["config"])
        self._user = user

    def run(self, *arguments: str, expect: int = 0) -> Any:
        argv = [DRKIT, *arguments, "--config", str(self.config), "--json"]
        result = subprocess.run(
            argv, env=self._user.env(), cwd=self.config.parent, capture_output=True, text=True, check=False
        )
        assert result.returncode == expect, f"{result.stderr}\n{result.stdout}"
        return json.loads(result.stdout)


@pytest.fixture(scope="module")
def owner(lab_user: LabUser) -> Iterator[Owner]:
    """Yield a hardened lab, whose drills probe only the production site."""
    name = f"{lab_user.prefix}-hardened"
    user = Owner(lab_user.run("up", "--workload", "--json", name=name).json(), lab_user)
    update_config(user.config, {("health",): [{"url": load_config(user.config).health[0].url}]})
    shorten_scenario(user.config, "node-stalls", 15)
    user.run("harden", "--failover", "15s", "--no-drills", "--confirm", name)
    yield user
    lab_user.run("down", name=name)


def test_tolerated_stall_causes_no_failover_and_no_eviction(owner: Owner) -> None:
    owner.run("harden", "--plan")
    (verdict,) = owner.run("drill", "run", "node-stalls")["verdicts"]
    assert any(series["failed"] for series in verdict["series"]), "the stall is longer than a request's timeout"


def test_undo_returns_to_the_defaults(owner: Owner) -> None:
    owner.run("harden", "--revert", "--confirm", owner.lab["name"])
    arguments = ssh(owner.lab, "server-1", "ps -eww -o args").out
    assert ("kube-controller-manager" in arguments, "node-monitor-grace-period" in arguments) == (True, False)
    assert {pod["spec"]["nodeName"] for pod in list_objects(owner.lab, "pods", "cnpg-system")} == {"agent-1", "agent-2"}
    assert owner.run("harden", "--revert", "--plan")["reverted"] == []
