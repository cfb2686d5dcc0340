"""Scratch server behavior that is specific to containers."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pytest

from drkit.common.errors import PreflightFailed
from drkit.common.progress import PlainReporter
from drkit.common.sandbox import docker_client
from drkit.common.sandbox.scratch_space import find_scratch_directory
from drkit.common.state import owned_directory
from drkit.sources.postgres.scratch import container
from drkit.sources.postgres.scratch.server import ScratchServer
from drkit_lab.postgres import LabPostgres
from tests.support.postgres.stand_in_image import docker, require_docker

pytestmark = [pytest.mark.docker, pytest.mark.hours]


@pytest.fixture
def image(scratch_image: str, postgres: LabPostgres) -> str:
    """Return the full name of the stand-in image."""
    return scratch_image.replace("{major}", str(postgres.major))


def _server(major: int, image: str) -> AbstractContextManager[ScratchServer]:
    return container.start_container_server(major, image, None, PlainReporter())


def _inspect(name: str) -> dict[str, Any]:
    containers: list[dict[str, Any]] = json.loads(docker("inspect", name).stdout)
    return containers[0]


def test_container_has_no_network_capabilities_password_or_logs(image: str, postgres: LabPostgres) -> None:
    with _server(postgres.major, image) as scratch:
        name = scratch.directory.parent.name
        interfaces = docker("exec", name, "cat", "/proc/net/dev").stdout.splitlines()[2:]
        status = docker("exec", name, "cat", "/proc/1/status").stdout
        inspected = _inspect(name)
    assert [line.split(":")[0].strip() for line in interfaces if not line.strip().startswith(_TUNNELS)] == ["lo"]
    assert "CapEff:\t0000000000000000" in status
    assert "CapPrm:\t0000000000000000" in status
    assert "NoNewPrivs:\t1" in status
    assert inspected["NetworkSettings"]["Ports"] == {}
    assert inspected["HostConfig"]["LogConfig"]["Type"] == "none"
    assert inspected["HostConfig"]["ReadonlyRootfs"] is True
    assert "password" not in json.dumps(inspected).lower()


# Some kernels add these interfaces to every network namespace. They are down and have no address.
_TUNNELS = ("tunl", "gre", "sit", "ip6", "ip_", "erspan")


def test_container_and_volumes_are_removed(image: str, postgres: LabPostgres) -> None:
    with _server(postgres.major, image) as scratch:
        name = scratch.directory.parent.name
        volumes = [mount["Name"] for mount in _inspect(name)["Mounts"] if mount["Type"] == "volume"]
    assert volumes
    assert docker("container", "inspect", name).returncode != 0
    assert all(docker("volume", "inspect", volume).returncode != 0 for volume in volumes)


@pytest.fixture
def leftover_containers(image: str, tmp_path: Path) -> Iterator[dict[str, str]]:
    """Create containers whose workspace is unlocked, locked, and in another directory."""
    parent = find_scratch_directory(None)
    unlocked = Path(tempfile.mkdtemp(prefix=f"drkit-{os.getpid()}-", dir=parent))
    with owned_directory(parent, "drkit-1-") as locked:
        workspaces = {"dead": unlocked, "living": locked, "elsewhere": tmp_path / f"{unlocked.name}-elsewhere"}
        for path in workspaces.values():
            created = docker("create", "--name", path.name, "--label", docker_client._label(path.parent), image, "true")
            assert created.returncode == 0, created.stderr
        yield {kind: path.name for kind, path in workspaces.items()}
        docker("rm", "--force", *(path.name for path in workspaces.values()))
        locked.rmdir()


def test_only_containers_of_dead_processes_are_removed(
    leftover_containers: dict[str, str], image: str, postgres: LabPostgres
) -> None:
    with _server(postgres.major, image):
        exists = {
            kind: docker("container", "inspect", container_id).returncode == 0
            for kind, container_id in leftover_containers.items()
        }
    assert exists == {"dead": False, "living": True, "elsewhere": True}


def test_an_image_of_another_version_is_refused(image: str, postgres: LabPostgres) -> None:
    """Loading into another major version would not verify a restore to the original one."""
    with pytest.raises(PreflightFailed, match=f"has PostgreSQL {postgres.major}"), _server(postgres.major + 1, image):
        pass


def test_an_image_without_postgresql_is_refused(postgres: LabPostgres) -> None:
    require_docker()
    empty = f"drkit-tests/empty:{os.getpid()}"
    subprocess.run(["docker", "import", "-", empty], input=bytes(10240), capture_output=True, check=True)
    try:
        with pytest.raises(PreflightFailed, match=f"a container of {empty} failed to start it"):
            _server(postgres.major, empty).__enter__()
    finally:
        docker("rmi", empty)
