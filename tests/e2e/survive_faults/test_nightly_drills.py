"""A hardened lab: its nightly drills, the price of its settings, and the undo. ``bench.failover`` measures the goal."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit.availability.drill.scenario_files import load_suite
from drkit.config.loader import load_config, update_config
from drkit_lab.short_scenarios import shorten_scenario
from tests.support.http_sink import sink
from tests.support.lab.cluster_queries import cluster_status, list_objects, psql
from tests.support.lab.drill_runner import EXCEEDED, Lab
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, ssh
from tests.support.lab.recovery_login import authorize_recovery_login_in_lab
from tests.support.recovery_key import CREATE_KEY, take_recovery_key
from tests.support.site import DRKIT

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

GRACE = 20
"""Long enough for a doubling to stand out from the noise of a lab."""
NIGHTLY = ("drill", "run", "--suite", "nightly")
LEFTOVERS = "select datname from pg_database union select rolname from pg_roles"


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

    def set_grace(self, seconds: int) -> None:
        update_config(self.config, {("failover", "nodes", "grace"): seconds})
        self.run("harden")
        shorten_scenario(self.config, "worker-down", seconds + 15)  # until the pods are evicted

    def protect(self, receiver: str) -> None:
        """Do everything else that the status asks for."""
        file = self.config.with_name
        secrets = {"notify": f"json://{receiver}/", "ping": f"http://{receiver}/ping"}
        for name, text in secrets.items():
            file(name).touch(0o600)
            file(name).write_text(text)

        settings = {
            "schedule": {"external": True},
            "notify": {"urls": [{"file": "notify"}], "ping": {"backup": {"file": "ping"}}},
        }
        update_config(self.config, {(key,): value for key, value in settings.items()})

        self.run("notify", "--test")
        self.run("backup")
        self.run("accept", "risk/external-schedule", "risk/deletable")
        self.run("verify", "--deep")
        self.run(*CREATE_KEY, expect=10)
        authorize_recovery_login_in_lab(self.lab["name"], self.config)
        self.run(*CREATE_KEY)
        take_recovery_key(self.config.parent, self.config.parent)


@pytest.fixture(scope="module")
def owner(lab_user: LabUser) -> Iterator[Owner]:
    """Yield a hardened lab, whose nightly suite is ``worker-down`` on the production site."""
    name = f"{lab_user.prefix}-nightly"
    user = Owner(lab_user.run("up", "--workload", "--json", name=name).json(), lab_user)
    update_config(user.config, {("health",): [{"url": load_config(user.config).health[0].url}]})
    shorten_scenario(user.config, "node-stalls", 15)
    for entry, _ in load_suite("nightly", None):
        text = entry.file.read_text().replace("[nightly", "[weekly")
        (user.config.with_name("chaos") / entry.file.name).write_text(text)
    user.run("harden", "--failover", "15s", "--no-drills", "--confirm", name)
    yield user
    lab_user.run("down", name=name)


def test_tolerated_stall_causes_no_failover_and_no_eviction(owner: Owner) -> None:
    owner.run("harden", "--plan")
    (verdict,) = owner.run("drill", "run", "node-stalls")["verdicts"]
    assert any(series["failed"] for series in verdict["series"]), "the stall is longer than a request's timeout"


def test_nights_pass_until_the_grace_period_is_doubled(owner: Owner) -> None:
    owner.set_grace(GRACE)
    with sink() as receiver:
        owner.protect(receiver.address)
    owner.run("status")
    owner.run(*NIGHTLY)
    owner.run("drill", "baseline")

    (verdict,) = owner.run(*NIGHTLY)["verdicts"]
    pages = [series for series in verdict["series"] if series["kind"] == "http"]
    assert any(series["goal"] < series["longest"] <= series["window"] for series in pages)
    assert owner.run("status")["verdict"] == "backed up, rebuild not rehearsed"
    assert len({pod["spec"]["nodeName"] for pod in list_objects(owner.lab, "pods", "docfast")}) == 2
    primary = cluster_status(owner.lab, "main-db", "postgres")["currentPrimary"]
    assert "drkit" not in psql(owner.lab, primary, "postgres", "postgres", LEFTOVERS)

    owner.set_grace(2 * GRACE)
    (verdict,) = owner.run(*NIGHTLY, expect=EXCEEDED)["verdicts"]
    assert verdict["cause"].startswith("detection, ")
    assert verdict["cause"].endswith("node-monitor-grace-period")


def test_undo_returns_to_the_defaults(owner: Owner) -> None:
    owner.run("harden", "--revert", "--confirm", owner.lab["name"])
    arguments = ssh(owner.lab, "server-1", "ps -eww -o args").out
    assert ("kube-controller-manager" in arguments, "node-monitor-grace-period" in arguments) == (True, False)
    assert {pod["spec"]["nodeName"] for pod in list_objects(owner.lab, "pods", "cnpg-system")} == {"agent-1", "agent-2"}
    assert owner.run("harden", "--revert", "--plan")["reverted"] == []
