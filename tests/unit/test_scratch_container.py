"""The Docker command line for a scratch PostgreSQL server."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest
from pydantic import ValidationError

from drkit.config.model import Postgresql
from drkit.errors import PreflightFailed
from drkit.postgres.scratch import container


def test_the_users_engine_is_used() -> None:
    """The child process does not inherit the environment."""
    assert container.engine({}).command == ("docker",)
    named = container.engine({"DOCKER_HOST": "unix:///run/user/1000/docker.sock", "DOCKER_CONTEXT": ""})
    assert named.command == ("docker", "--host", "unix:///run/user/1000/docker.sock")


def test_an_engine_that_hangs_is_not_waited_for() -> None:
    with pytest.raises(PreflightFailed, match="is not responding"):
        container.Engine(("sleep",)).run("60", deadline=0.1)


def test_a_container_gets_no_network_no_rights_and_no_secret() -> None:
    arguments = container.run_arguments(
        "drkit-1-x", "postgres:17", Path("/tmp/drkit-1-x/server"), Path("/tmp/drkit-1-x/dumps")
    )
    assert not {"--publish", "-p", "--env", "-e", "--env-file", "--privileged"} & set(arguments)
    pairs = set(itertools.pairwise(arguments))
    assert {("--network", "none"), ("--cap-drop", "ALL"), ("--user", "postgres"), ("postgres:17", "-c")} <= pairs


def test_a_directory_with_a_comma_and_quotes_is_one_field() -> None:
    """Docker parses the mount option as CSV."""
    arguments = container.run_arguments("n", "i", Path('/a,b "c"'), Path("/dumps"))
    assert 'type=bind,"source=/a,b ""c""","target=/a,b ""c"""' in arguments
    assert 'type=bind,"source=/dumps","target=/dumps",readonly' in arguments


@pytest.mark.parametrize("image", ["--privileged", "", "postgres 17"])
def test_an_image_is_never_an_option(image: str) -> None:
    with pytest.raises(ValidationError):
        Postgresql(scratch_image=image)
