"""The lab lifecycle: several labs at once, power cuts, and interrupted runs of ``drkit lab``."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit_lab import containers
from drkit_lab.docker_engine import LABEL
from drkit_lab.lifecycle import parse_heartbeats
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl, ssh, wait_for_lab_command
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]


def count_resources(engine: DockerClient, name: str) -> int:
    """Count the containers, networks and volumes of a lab."""
    filters: dict[str, str | list[str] | bool] = {"label": f"{LABEL}={name}"}
    return (
        len(engine.containers.list(all=True, filters=filters))
        + len(engine.networks.list(filters=filters))
        + len(engine.volumes.list(filters=filters))
    )


@pytest.fixture(scope="module")
def single_server_lab(lab_user: LabUser) -> Iterator[Lab]:
    """Start one server with an external PostgreSQL datastore."""
    name = f"{lab_user.prefix}-single"
    yield lab_user.run("up", "--agents", "0", "--datastore", "postgres", "--json", name=name).json()
    lab_user.run("down", name=name)


@pytest.fixture(scope="module")
def three_server_lab(lab_user: LabUser) -> Iterator[Lab]:
    """Start three servers that run the sample workload without agents."""
    name = f"{lab_user.prefix}-quorum"
    yield lab_user.run("up", "--servers", "3", "--agents", "0", "--workload", "--json", name=name).json()
    lab_user.run("down", name=name)


def test_three_servers_form_one_etcd_cluster(three_server_lab: Lab) -> None:
    for server in ("server-1", "server-2", "server-3"):
        listing = json.loads(kubectl(three_server_lab, "get", "nodes", "-o", "json", server=server).out)["items"]
        assert {node["metadata"]["name"] for node in listing} == {"server-1", "server-2", "server-3"}
        assert all("node-role.kubernetes.io/etcd" in node["metadata"]["labels"] for node in listing)


def test_workload_is_healthy_on_servers_without_agents(three_server_lab: Lab) -> None:
    assert three_server_lab["workload"]["problems"] == []
    assert three_server_lab["workload"]["healthy"] is True


def test_two_labs_are_isolated_from_each_other(single_server_lab: Lab, three_server_lab: Lab) -> None:
    assert single_server_lab["network"] != three_server_lab["network"]
    other = three_server_lab["nodes"][0]["address"]
    connect_command = f"timeout 3 bash -c 'exec 3<>/dev/tcp/{other}/22'"
    assert ssh(three_server_lab, "server-2", connect_command).status == 0
    assert ssh(single_server_lab, "server-1", connect_command).status != 0
    assert ssh(single_server_lab, "server-1", f"getent hosts server-1.{three_server_lab['dns']['zone']}").status != 0


def test_up_waits_for_a_heartbeat_from_a_restarted_node(
    three_server_lab: Lab, lab_user: LabUser, docker_engine: DockerClient
) -> None:
    """The node may still be marked Ready from before the power cut."""
    container = docker_engine.containers.get(
        next(node["container"] for node in three_server_lab["nodes"] if node["name"] == "server-3")
    )
    container.kill()
    second_status = lab_user.run(
        "up", "--servers", "3", "--agents", "0", "--json", name=three_server_lab["name"]
    ).json()
    assert second_status["state"] == "up"
    container.reload()
    heartbeat = parse_heartbeats(kubectl(three_server_lab, "get", "nodes", "-o", "json").out)["server-3"]
    assert heartbeat > datetime.fromisoformat(container.attrs["State"]["StartedAt"]).timestamp()


def test_existing_lab_with_another_topology_is_refused(three_server_lab: Lab, lab_user: LabUser) -> None:
    result = lab_user.run("up", "--servers", "1", name=three_server_lab["name"], expect=14)
    assert "3 k3s servers" in result.err


def test_missing_lab_is_reported_with_the_existing_ones(single_server_lab: Lab, lab_user: LabUser) -> None:
    result = lab_user.run("status", name=f"{lab_user.prefix}-none", expect=16)
    assert single_server_lab["name"] in result.err
    assert lab_user.run("down", "--json", name=f"{lab_user.prefix}-none").json()["removed"] == 0
    _, existing, suggestion = lab_user.run("down", name=f"{lab_user.prefix}-none").out.splitlines()
    names = existing.removeprefix("existing labs: ").split(", ")
    assert single_server_lab["name"] in names
    assert suggestion == f"to remove one: drkit lab down --name {names[0]}"


def test_interrupted_up_removes_the_partial_lab(
    single_server_lab: Lab, lab_user: LabUser, docker_engine: DockerClient
) -> None:
    name = f"{lab_user.prefix}-interrupted"
    child = lab_user.start("up", "--agents", "0", name=name)
    until(lambda: containers.find_container(docker_engine, f"drkit-lab-{name}-server-1") is not None)
    child.send_signal(signal.SIGINT)
    assert wait_for_lab_command(child).status == 130
    assert count_resources(docker_engine, name) == 0
    assert not list(lab_user.home.rglob(f"labs/{name}"))


def test_killed_up_is_resumed_and_a_concurrent_up_waits(
    single_server_lab: Lab, lab_user: LabUser, docker_engine: DockerClient
) -> None:
    name = f"{lab_user.prefix}-killed"
    child = lab_user.start("up", "--agents", "0", "--datastore", "sqlite", name=name)
    until(lambda: containers.find_container(docker_engine, f"drkit-lab-{name}-box") is not None)
    child.kill()
    wait_for_lab_command(child)
    adopted = containers.find_container(docker_engine, f"drkit-lab-{name}-dns")
    assert adopted is not None

    arguments = ("--agents", "0", "--datastore", "sqlite", "--json")
    both = [
        wait_for_lab_command(process) for process in [lab_user.start("up", *arguments, name=name) for _ in range(2)]
    ]
    assert [result.status for result in both] == [0, 0], both
    assert "waiting for it" in both[0].err + both[1].err
    lab = both[0].json()
    assert lab["state"] == "up"
    assert docker_engine.containers.get(f"drkit-lab-{name}-dns").id == adopted.id
    assert kubectl(lab, "get", "--raw=/readyz").out == "ok"

    directory = Path(lab["config"]).parent
    lab_user.run("down", name=name)
    assert count_resources(docker_engine, name) == 0
    assert not directory.exists()
    assert count_resources(docker_engine, single_server_lab["name"]) > 0


def test_lab_starts_with_a_postgresql_datastore(single_server_lab: Lab) -> None:
    assert single_server_lab["database"]
    assert kubectl(single_server_lab, "get", "nodes", "-o", "name").out.strip() == "node/server-1"
