"""``drkit lab rehearse`` destroys a cluster, restores it in either mode, and removes the lab."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit_lab import containers
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser

Record = Callable[[str, object], None]

pytestmark = [pytest.mark.docker, pytest.mark.real, pytest.mark.timeout(COLD_START_SECONDS)]


def test_rehearsal_restores_the_application_and_reports_every_step(
    lab_user: LabUser, docker_engine: DockerClient, record_testsuite_property: Record
) -> None:
    name = f"{lab_user.prefix}-rehearsal"
    try:
        report: dict[str, Any] = lab_user.run("rehearse", "--mode", "etcd", "--json", name=name).json()
    finally:
        lab_user.run("down", name=name)

    assert report["verified"] is True
    assert not report["differing_objects"], report["warnings"]
    assert report["mode"] == "etcd"
    assert report["point"]
    assert {site["health"] for site in report["sites"].values()} == {200}
    assert all(site["present"] == site["documents"] > 0 for site in report["sites"].values())
    assert {"network", "server server-1", "balancer", "dns", "public-names"} <= {step["id"] for step in report["steps"]}
    assert {step["status"] for step in report["steps"]} == {"done"}
    assert "<html" in Path(report["report"]).read_text()[:500]

    assert containers.container_states(docker_engine, name) == {}
    record_testsuite_property("seconds of a restore", report["rto_seconds"])
