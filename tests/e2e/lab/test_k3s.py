"""``drkit lab up --k3s FILE``: nodes run the given binary, and other programs are refused.

The tests use the stand-in packed into one file, which reaches the nodes the same way as a real k3s.
"""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit_lab.docker_engine import LABEL
from drkit_lab.image_recipes import BASE_IMAGE
from drkit_lab.k3s import standin_build
from tests.support.lab.docker_containers import labeled_container
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl, ssh

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]

_IMPATIENT_DRKIT = (
    "from drkit.cli.main import main; from drkit_lab import lifecycle; lifecycle._READY_SECONDS = 10; main()"
)
_LIBRARY = "/usr/local/lib/k3s-standin"
_SELF_EXTRACTOR = f"""\
#!/bin/sh
# The stand-in for k3s in one file: it lays out what it needs the first time that it runs.
exec 9<"$0"
flock 9
if [ ! -d {_LIBRARY} ]; then
    mkdir -p {_LIBRARY}.new
    sed '1,/^=====$/d' "$0" | tar x -C {_LIBRARY}.new
    mv {_LIBRARY}.new {_LIBRARY}
fi
exec 9<&-
case $0 in *kubectl) set -- kubectl "$@" ;; esac
exec {_LIBRARY}/k3s "$@"
=====
"""


@pytest.fixture(scope="module")
def packed_k3s(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Pack the stand-in into one executable file."""
    directory = tmp_path_factory.mktemp("packed")
    standin_build.write_kubernetes(directory / "root")
    standin_build.write_addons(
        standin_build.compile_module(standin_build.ADDONS_MODULE, print, lambda: BASE_IMAGE), directory / "root"
    )
    standin_build.write_node_files(directory / "root")
    library = directory / "root" / _LIBRARY.lstrip("/")
    shutil.copy(directory / "root/usr/local/bin/k3s", library / "k3s")
    path = directory / "k3s"
    path.write_text(_SELF_EXTRACTOR, encoding="utf-8")
    with path.open("ab") as file:
        subprocess.run(["tar", "--create", "--directory", str(library), "."], stdout=file, check=True)
    return path


@pytest.fixture(scope="module")
def custom_k3s_lab(packed_k3s: Path, lab_user: LabUser, docker_engine: DockerClient) -> Iterator[Lab]:
    """Start a one-node lab with the packed file, and remove the lab and its image afterwards."""
    name = f"{lab_user.prefix}-given"
    lab = lab_user.run("up", "--agents", "0", "--k3s", str(packed_k3s), "--json", name=name).json()
    image = node_image(lab, docker_engine)
    yield lab
    lab_user.run("down", name=name)
    docker_engine.images.remove(image)


def node_image(lab: Lab, docker_engine: DockerClient) -> str:
    return str(docker_engine.containers.get(lab["nodes"][0]["container"]).attrs["Config"]["Image"])


def test_nodes_run_the_given_binary(custom_k3s_lab: Lab, packed_k3s: Path) -> None:
    digest = hashlib.sha256(packed_k3s.read_bytes()).hexdigest()
    assert ssh(custom_k3s_lab, "server-1", "sha256sum /usr/local/bin/k3s").out.split()[0] == digest
    assert kubectl(custom_k3s_lab, "get", "nodes", "-o", "name").out.strip() == "node/server-1"
    assert custom_k3s_lab["k3s"]["kind"] == "stand-in"
    assert custom_k3s_lab["k3s"]["version"] in ssh(custom_k3s_lab, "server-1", "k3s --version").out


def test_node_image_does_not_contain_the_stand_in(custom_k3s_lab: Lab, docker_engine: DockerClient) -> None:
    command = ["ls", "/usr/local/lib", "/usr/local/bin"]
    image = node_image(custom_k3s_lab, docker_engine)
    labels = {LABEL: custom_k3s_lab["name"]}
    container = labeled_container(image, labels, command=command).with_kwargs(labels=labels, network="none")
    with container:
        assert container.wait() == 0
        listing = container.get_logs()[0].decode()
    assert "k3s-standin" not in listing
    assert "k3s" in listing


def test_existing_lab_with_another_k3s_is_refused(custom_k3s_lab: Lab, lab_user: LabUser) -> None:
    result = lab_user.run("up", "--agents", "0", name=custom_k3s_lab["name"], expect=14)
    assert "the custom k3s" in result.err


def test_file_that_is_not_k3s_is_refused_before_the_lab_is_created(
    lab_user: LabUser, tmp_path: Path, docker_engine: DockerClient
) -> None:
    fake = tmp_path / "k3s"
    fake.write_text("#!/bin/sh\necho 'true (GNU coreutils) 9.7'\n", encoding="utf-8")
    name = f"{lab_user.prefix}-fake"
    result = lab_user.run("up", "--agents", "0", "--k3s", str(fake), name=name, expect=16)
    assert "is not k3s" in result.err
    assert "GNU coreutils" in result.err
    assert lab_user.run("down", "--json", name=name).json()["removed"] == 0
    fake.write_bytes(b"\x7fELF and nothing else")
    result = lab_user.run("up", "--agents", "0", "--k3s", str(fake), name=name, expect=16)
    assert "is not k3s" in result.err


def test_lab_whose_k3s_keeps_exiting_is_kept_and_can_be_resumed_or_removed(lab_user: LabUser, tmp_path: Path) -> None:
    broken = tmp_path / "k3s"
    broken.write_text('#!/bin/sh\n[ "$1" = --version ] && echo "k3s version v1.34.4+k3s1"\n', encoding="utf-8")
    name = f"{lab_user.prefix}-broken"
    argv = [sys.executable, "-c", _IMPATIENT_DRKIT, "lab", "up", "--name", name, "--agents", "0", "--k3s", str(broken)]
    failed = subprocess.run(argv, env=lab_user.env(), capture_output=True, text=True, check=False)
    assert failed.returncode == 1
    assert f"hint: run the same command again to resume; to start over: drkit lab down --name {name}" in failed.stderr
    next_steps = lab_user.run("status", name=name).out.partition("next: resume it")[2]
    assert next_steps.endswith(f"  drkit lab up --name {name}\n  drkit lab down --name {name}\n")
    assert lab_user.run("down", "--json", name=name).json()["removed"] > 0
