"""The session fixture that provides machines for the k3s tests."""

from __future__ import annotations

import os
import platform
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from drkit.lab import nodes as node_images
from drkit.lab.build import ensure_base
from drkit.lab.k3s import build, images
from drkit.lab.k3s.given import BINARY_VARIABLE, IMAGES_VARIABLE, given
from drkit.lab.k3s.recipe import Module
from drkit.observe.progress import PlainReporter
from tests.contract.k3s import machines as suite

if TYPE_CHECKING:
    from collections.abc import Iterator

    from docker import DockerClient

    from tests.contract.k3s.machines import Machines


@pytest.fixture(scope="session")
def machines(
    docker_engine: DockerClient, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Machines]:
    """Build the node and probe images, and yield a machine factory with an empty network."""
    reporter = PlainReporter()
    named = [os.environ.get(variable) for variable in (BINARY_VARIABLE, IMAGES_VARIABLE)]
    k3s = given(*(Path(name) if name else None for name in named))
    directory = Path(__file__).parent
    # The tests in shared/ run on etcd, and do not wait for kine to be compiled.
    kine = any(item.path.parent == directory for item in request.session.items)
    image = node_images.ensure_node(docker_engine, k3s, reporter, kine=kine)
    probe = Module("probe", (), place=directory)
    program = build.build(probe, reporter.note, lambda: ensure_base(docker_engine, reporter))["probe"]
    archive = tmp_path_factory.mktemp("probe") / "probe.tar"
    images.write(images.Image(suite.PROBE, (("/probe", program),), ("/probe",)), archive, platform.machine())
    with suite.network(docker_engine) as subnet:
        yield suite.Machines(docker_engine, subnet, image, node_images.more_capabilities(k3s), archive)
