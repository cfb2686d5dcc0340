"""The emergency runbook, typed into ``drkit lab shell``."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from drkit.config.loader import update_config
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.lost_cluster import request_document
from tests.support.runbooks import pages
from tests.support.site import DRKIT
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]


def type_commands(user: LabUser, lab: str, *commands: str) -> str:
    env = {**user.env(), "SHELL": "/bin/sh", "PATH": f"{Path(DRKIT).parent}:{os.environ['PATH']}"}
    script = "\n".join(("set -e; {", *commands, "} </dev/null\n"))
    argv = [DRKIT, "lab", "shell", "--name", lab]
    result = subprocess.run(argv, input=script, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_disaster_can_be_practiced(lab_user: LabUser) -> None:
    name = f"{lab_user.prefix}-shell"
    lab = lab_user.run("up", "--agents", "1", "--workload", "--json", name=name).json()
    site = (lab["load_balancer"]["address"], f"docfast.{lab['dns']['zone']}")

    update_config(Path(lab["config"]), {("schedule", "external"): True})

    (restore,) = pages()["every-node-lost"].blocks
    (adopt,) = pages()["after-a-restore"].blocks
    try:
        until(lambda: request_document(*site, "letter", "before the loss").strip() == "letter", 120, 1)
        assert "done: backed up" in type_commands(lab_user, name, "drkit backup", "drkit lab lose", restore.text)
        until(lambda: request_document(*site, "letter") == "before the loss\n", 120, 1)

        # A later shell knows the restored servers, so the exercise can be repeated.
        type_commands(lab_user, name, adopt.text, "drkit lab lose")
        assert request_document(*site, "letter") != "before the loss\n"
    finally:
        lab_user.run("down", name=name)
