"""Restore of a destroyed cluster on spare machines, in both modes and with failures along the way."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

import pytest

from tests.lab.labs import COLD_SECONDS
from tests.lab.rebuilds import CLUSTER, DATABASE, SPARES, Lost, ended, lose
from tests.lab.site import Site
from tests.lab.waiting import until

if TYPE_CHECKING:
    import subprocess
    from collections.abc import Iterator
    from pathlib import Path

    from docker import DockerClient

    from drkit.lab.postgres import LabPostgres
    from tests.lab.labs import LabUser

CUT_SECONDS = 70.0
"""Longer than the keepalive timeout of the connections."""

pytestmark = [pytest.mark.lab, pytest.mark.disaster, pytest.mark.timeout(COLD_SECONDS)]


@pytest.fixture(scope="module")
def lost(
    lab_user: LabUser, docker_engine: DockerClient, postgres: LabPostgres, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Lost]:
    """Run the sample workload on one server and one agent, back it up, and destroy both nodes."""
    name = f"{lab_user.prefix}-lost"
    options = ("--servers", "1", "--agents", "1", "--workload", "--json")
    lab: dict[str, Any] = lab_user.run("up", *options, name=name).json()
    directory: Path = tmp_path_factory.mktemp("lost")
    yield lose(lab, Site(directory, postgres), docker_engine)
    lab_user.run("down", name=name)


def is_whole(lost: Lost, report: dict[str, Any]) -> None:
    """Assert equal fingerprints, only new nodes, resumed workloads, applied patches and intact data."""
    assert report["proofs_equal"] is True
    assert {step["status"] for step in report["steps"]} == {"done"}
    assert {node["metadata"]["name"] for node in lost.items("nodes")} == set(SPARES)
    # k3s reapplies its own CoreDNS at every start, so only the restore can have applied the patch.
    assert "patches" in {step["id"] for step in report["steps"]}
    assert lost.patched()
    until(lost.serves, 240, 1)
    workloads = lost.kubectl("get", "deployments,statefulsets,cronjobs", "-A", "-o", "json").out
    assert "drkit.dev/suspended" not in workloads
    until(
        lambda: [cluster["status"].get("readyInstances") for cluster in lost.items("clusters.postgresql.cnpg.io")] == [2],
        240,
        1,
    )


def test_mode_etcd_brings_it_back(lost: Lost) -> None:
    with lost.spares():
        report = lost.restored("--mode", "etcd", "--old-is-dead")
        is_whole(lost, report)
        steps = {step["id"] for step in report["steps"]}
        assert {"remove-stale-objects", f"postgres {DATABASE}", f"verify {DATABASE}/docfast", "resume-workloads", "objects"} <= steps
        assert lost.kubectl("delete", "configmap", "settings", "-n", "docfast").status == 0
        lost.restored("--only", "manifests/docfast/ConfigMap/settings")
        assert lost.kubectl("get", "configmap", "settings", "-n", "docfast").status == 0


def test_mode_manifests_brings_it_back(lost: Lost) -> None:
    with lost.spares():
        report = lost.restored("--mode", "manifests", "--old-is-dead")
        is_whole(lost, report)
        assert report["mode"] == "manifests"


def test_a_rehearsal_is_whole_and_does_nothing_of_its_own(lost: Lost) -> None:
    with lost.spares():
        report = lost.restored("--mode", "manifests", "--rehearsal", "1h")
        assert report["proofs_equal"] is True
        until(lost.serves, 240, 1)
        assert {job["metadata"]["name"]: job["spec"]["suspend"] for job in lost.items("cronjobs")} == {"often": True}
        assert lost.items("jobs") == []


@pytest.mark.parametrize("mode", ["etcd", "manifests"])
def test_killed_again_and_again_it_ends_the_same(lost: Lost, mode: str) -> None:
    with lost.spares():
        child = lost.start("--mode", mode, "--old-is-dead")
        for step in killed_in(mode):
            kill_in(lost, child, step)
            child = lost.start("--resume", "--json")
        result = ended(child)
        assert result.status == 0, f"{result.out}\n{result.err}"
        is_whole(lost, result.json())
        assert len(result.json()["attempts"]) == 1 + len(killed_in(mode))


def test_machines_that_reboot_on_the_way(lost: Lost) -> None:
    with lost.spares():
        child = lost.start("--mode", "etcd", "--old-is-dead", "--json")
        for step, machine in ((f"join {SPARES[1]}", SPARES[0]), (f"load {DATABASE}/docfast", SPARES[1])):
            until(lambda step=step: lost.has_begun(step) or child.poll() is not None, 600, 0.05)  # type: ignore[misc]
            assert child.poll() is None, ended(child)
            lost.power_cut(machine)
        result = ended(child)
        assert result.status == 0, f"{result.out}\n{result.err}"
        is_whole(lost, result.json())
        assert len(result.json()["attempts"]) == 1


def test_a_network_that_is_cut_in_mid_load(lost: Lost) -> None:
    with lost.spares():
        child = lost.start("--mode", "etcd", "--old-is-dead", "--json")
        in_mid_load(lost, child)
        with lost.cut_off(SPARES[0]):
            time.sleep(CUT_SECONDS)
        until(lambda: lost.kubectl("uncordon", SPARES[0]).status == 0, 120, 1)
        result = ended(child)
        assert result.status == 0, f"{result.out}\n{result.err}"
        is_whole(lost, result.json())
        assert len(result.json()["attempts"]) == 1


def test_two_restores_to_one_target(lost: Lost) -> None:
    with lost.spares():
        count_before = lost.restores()
        first = lost.start("--mode", "manifests", "--old-is-dead", "--json")
        until(lambda: lost.restores() > count_before or first.poll() is not None, 600, 0.05)
        until(lambda: lost.has_begun(f"files {SPARES[0]}") or first.poll() is not None, 600, 0.05)
        second = ended(lost.start("--mode", "manifests", "--old-is-dead"))
        assert (second.status, str(first.pid) in second.err) == (14, True), second
        result = ended(first)
        assert result.status == 0, f"{result.out}\n{result.err}"
        is_whole(lost, result.json())
        assert ended(lost.start("--old-is-dead")).status == 14


def in_mid_load(lost: Lost, child: subprocess.Popen[str]) -> None:
    """Cordon the server so that PostgreSQL runs on the agent, and wait until rows are being loaded."""
    until(lambda: lost.has_begun(f"join {SPARES[1]}") or child.poll() is not None, 600, 0.05)
    until(lambda: lost.kubectl("cordon", SPARES[0]).status == 0 or child.poll() is not None, 120, 0.5)
    until(lambda: lost.has_begun(f"load {DATABASE}/docfast") or child.poll() is not None, 600, 0.05)
    (primary,) = [pod for pod in lost.items("pods") if pod["metadata"]["name"] == f"{CLUSTER}-1"]
    assert primary["spec"]["nodeName"] == SPARES[1]
    until(lambda: lost.is_loading() or child.poll() is not None, 60, 0.05)
    assert child.poll() is None, ended(child)


def kill_in(lost: Lost, child: subprocess.Popen[str], step: str) -> None:
    until(lambda: lost.has_begun(step) or child.poll() is not None, 600, 0.05)
    assert child.poll() is None, ended(child)
    child.kill()
    ended(child)


def killed_in(mode: str) -> list[str]:
    first, second = SPARES
    node_steps = [f"files {first}"]
    if mode == "etcd":
        node_steps += [f"datastore {first}", f"first-start {first}", "remove-stale-objects", f"start {first}", f"join {second}"]
    else:
        node_steps += [f"start {first}", f"join {second}", "objects apply"]
    return [*node_steps, f"postgres {DATABASE}", f"load {DATABASE}/docfast", f"rename-database {DATABASE}/docfast", "resume-workloads"]
