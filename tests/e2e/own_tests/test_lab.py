"""The example in ``chaos/``, on a disposable lab."""

from __future__ import annotations

from pathlib import Path

import pytest
from docker import DockerClient

from drkit_lab import containers
from tests.support import ROOT
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.site import finish
from tests.support.user_tests import start_pytest

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

_LAST_LINE_OF_FIXTURE = "        yield lab.config\n"
_USE_THE_LAB = """\
        import socket
        assert lab.kubeconfig.exists()
        socket.create_connection((lab.address, 80)).close()
"""


def test_example_passes_and_removes_its_lab(tmp_path: Path, lab_user: LabUser, docker_engine: DockerClient) -> None:
    example = (ROOT / "chaos/test_example.py").read_text()
    assert _LAST_LINE_OF_FIXTURE in example
    code = example.replace(_LAST_LINE_OF_FIXTURE, _USE_THE_LAB + _LAST_LINE_OF_FIXTURE)
    labs_before = set(containers.list_labs(docker_engine))

    result = finish(start_pytest(tmp_path, code, env=lab_user.env()), COLD_START_SECONDS)

    assert result.status == 0, result.out
    assert "2 passed" in result.out
    assert set(containers.list_labs(docker_engine)) <= labs_before
