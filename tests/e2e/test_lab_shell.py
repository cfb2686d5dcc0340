"""The emergency runbook, typed into ``drkit lab shell``: two disasters in a row, the second one on a blank machine."""

from __future__ import annotations

import os
import subprocess
import uuid
from pathlib import Path

import pyrage
import pytest

from drkit.common.config.loader import edit_config
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.lost_cluster import request_document
from tests.support.runbooks import pages
from tests.support.site import DRKIT
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]


def type_commands(user: LabUser, lab: str, *commands: str) -> str:
    env = {**user.env(), "SHELL": "/bin/sh", "PATH": f"{Path(DRKIT).parent}:{os.environ['PATH']}"}
    script = "\n".join(("set -e; {", *commands, "} </dev/null\n"))
    argv = [DRKIT, "lab", "shell", "--name", lab]
    result = subprocess.run(argv, input=script, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_writes_between_two_disasters_come_back(lab_user: LabUser, tmp_path: Path) -> None:
    name, identity, key = f"{lab_user.prefix}-shell", pyrage.x25519.Identity.generate(), uuid.uuid4().hex
    lab = lab_user.run("up", "--agents", "1", "--workload", "--json", name=name).json()
    config, site = Path(lab["config"]), (lab["load_balancer"]["address"], f"docfast.{lab['dns']['zone']}")
    settings = {("escrow", "recipients"): [str(identity.to_public())], ("schedule", "external"): True}
    config.write_text(edit_config(config.read_text(), dict(settings.items())))
    (tmp_path / "escrow-key").write_text(f"{identity}\n")
    (restore,), (adopt,) = pages()["every-server-lost"].blocks, pages()["after-a-restore"].blocks
    try:
        assert "done: backed up" in type_commands(lab_user, name, "drkit backup", "drkit lab lose", restore.text)
        until(lambda: request_document(*site, key, "in between").strip() == key, 120, 1)
        output = type_commands(
            lab_user,
            name,
            f"({adopt.text}) >&2",
            f"mv ./*.escrow.age {tmp_path}/escrow.age && cd {tmp_path}",
            "drkit lab lose",
            "export XDG_STATE_HOME=$PWD/state XDG_CONFIG_HOME=$PWD/config XDG_CACHE_HOME=$PWD/cache",
            f"drkit restore --escrow escrow.age --to new-cluster --confirm {name}",
        )
        assert "done: the backup was restored in a test" in output
        until(lambda: request_document(*site, key) == "in between\n", 120, 1)
    finally:
        lab_user.run("down", name=name)
