"""The session fixture that provides machines for the k3s tests."""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator
from pathlib import Path

import pytest
from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab import image_build, image_recipes
from drkit_lab.image_build import ensure_base
from drkit_lab.k3s import standin_build
from drkit_lab.k3s.released import BINARY_VARIABLE, IMAGES_VARIABLE, load_custom_k3s
from drkit_lab.k3s.standin_build import GoModule
from tests.support.k3s.machines import PROBE, Machines, network


@pytest.fixture(scope="session")
def machines(
    docker_engine: DockerClient, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Machines]:
    """Build the node and probe images, and yield a machine factory with an empty network."""
    reporter = PlainReporter()
    paths = [os.environ.get(variable) for variable in (BINARY_VARIABLE, IMAGES_VARIABLE)]
    k3s = load_custom_k3s(*(Path(name) if name else None for name in paths))

    directory = Path(__file__).parent
    # The tests in shared/ run on etcd, and do not wait for kine to be compiled.
    kine = any(item.path.parent == directory for item in request.session.items)
    image = image_build.ensure_node(docker_engine, k3s, reporter, kine=kine)

    probe = GoModule("probe", (), parent_directory=directory)
    program = standin_build.compile_module(probe, reporter.note, lambda: ensure_base(docker_engine, reporter))["probe"]
    archive = tmp_path_factory.mktemp("probe") / "probe.tar"
    image_recipes.write_image_archive(
        image_recipes.StaticImage(PROBE, (("/probe", program),), ("/probe",)), archive, platform.machine()
    )

    with network(docker_engine) as subnet:
        yield Machines(docker_engine, subnet, image, image_build.k3s_capabilities(k3s), archive)
