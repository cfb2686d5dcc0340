"""The Docker command line for a scratch PostgreSQL server."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest
from pydantic import ValidationError

from drkit.common.errors import PreflightFailed
from drkit.common.sandbox import docker_client
from drkit.config.sections import PostgresqlConfig
from drkit.sources.postgres.scratch import container


def test_docker_host_is_passed_as_an_argument() -> None:
    """The child process does not inherit the environment."""
    assert docker_client.docker_cli({}).command == ("docker",)
    named = docker_client.docker_cli({"DOCKER_HOST": "unix:///run/user/1000/docker.sock", "DOCKER_CONTEXT": ""})
    assert named.command == ("docker", "--host", "unix:///run/user/1000/docker.sock")


def test_unresponsive_engine_fails_the_preflight() -> None:
    with pytest.raises(PreflightFailed, match="is not responding"):
        docker_client.DockerCli(("sleep",)).run("60", deadline=0.1)


def test_container_gets_no_network_privileges_or_secrets() -> None:
    arguments = container.run_arguments(
        "drkit-1-x", "postgres:17", Path("/tmp/drkit-1-x/server"), Path("/tmp/drkit-1-x/dumps")
    )
    assert not {"--publish", "-p", "--env", "-e", "--env-file", "--privileged"} & set(arguments)
    pairs = set(itertools.pairwise(arguments))
    assert {("--network", "none"), ("--cap-drop", "ALL"), ("--user", "postgres"), ("postgres:17", "-c")} <= pairs


def test_mount_paths_with_commas_and_quotes_are_escaped() -> None:
    """Docker parses the mount option as CSV."""
    arguments = container.run_arguments("n", "i", Path('/a,b "c"'), Path("/dumps"))
    assert 'type=bind,"source=/a,b ""c""","target=/a,b ""c"""' in arguments
    assert 'type=bind,"source=/dumps","target=/dumps",readonly' in arguments


@pytest.mark.parametrize("image", ["--privileged", "", "postgres 17"])
def test_invalid_image_name_is_rejected(image: str) -> None:
    with pytest.raises(ValidationError):
        PostgresqlConfig(scratch_image=image)
