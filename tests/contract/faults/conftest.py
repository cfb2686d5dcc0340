"""Fixtures for fault tests: the target machine and a private state directory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from docker import DockerClient

from drkit.availability.drill.faults.base import FaultContext
from drkit.common.progress import PlainReporter
from drkit_lab.image_build import ensure_node
from tests.support.drill.faults import RUN
from tests.support.lab.machine import NAME, Machine, boot_machine


@pytest.fixture(autouse=True)
def isolated_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the revert notes of each test in a private directory."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture(scope="package")
def booted(docker_engine: DockerClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    """Boot one machine for all fault tests."""
    image = ensure_node(docker_engine, None, PlainReporter())
    with boot_machine(docker_engine, image, tmp_path_factory.mktemp("faults")) as running:
        yield running


@pytest.fixture
def machine(booted: Machine) -> Iterator[Machine]:
    """Yield the machine when it is healthy, and revert leftover faults afterwards."""
    booted.wait_until_healthy()
    yield booted
    booted.sh("for entry in /run/drkit-drill/*/revert; do [ -e $entry ] && sh $entry; done")


@pytest.fixture
def context(machine: Machine) -> FaultContext:
    """Return the context for faults on the machine."""
    return FaultContext(RUN, "of-the-test", {NAME: machine.node}, k3s_servers=(NAME,))
