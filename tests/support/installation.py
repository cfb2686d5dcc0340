"""The documented ways to get drkit, and clean systems to try them on."""

from __future__ import annotations

import platform
import shlex
import shutil
import ssl
import subprocess
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from drkit.sources.downloads.unpack import install_conda_packages
from drkit_lab.image_recipes import oci_architecture
from drkit_lab.packages import debian_mirror
from tests.support import ROOT
from tests.support.runbooks import document
from tests.support.terminal import Answers, converse

AUTHORITIES = Path(ssl.get_default_verify_paths().cafile)
"""This machine may reach the package registries through a proxy."""
FOREIGN = "glibc-2.28"
_FOREIGN_PROGRAMS = ("bash", "coreutils", "gnupg", "grep", "gzip", "python 3.9.*", "sed", "tar", "util-linux")


def install_commands() -> str:
    return next(block.text for block in document("README.md").blocks if "./install" in block.text)


def emergency_line() -> str:
    lines = document("runbooks/every-node-lost.md").text.splitlines()
    return next(line for line in lines if line.startswith("docker run "))


@contextmanager
def emergency_container(image: str, *options: str) -> Iterator[Callable[[str, Answers], str]]:
    """Yield a function that runs the runbook's line on a terminal. If it is given a command, that replaces drkit's.

    The image and the volume get the test's own names. The options of Docker lead to the test's network.
    """
    volume = f"drkit-test-{uuid.uuid4().hex}"
    docker, _, restore = emergency_line().replace("-v drkit:", f"-v {volume}:").rpartition(" drkit ")

    def run(command: str, answers: Answers) -> str:
        status, screen = converse([*shlex.split(docker), *options, image, *shlex.split(command or restore)], answers)
        assert status == 0, screen
        return screen

    try:
        yield run
    finally:
        subprocess.run(["docker", "volume", "rm", "--force", volume], check=False)


def build_system(name: str) -> str:
    """Return the image of a release of Debian with Python, or of ``FOREIGN``. It is kept for the next run."""
    tag = f"drkit-tests/system:{name}"
    if subprocess.check_output(["docker", "images", "--quiet", tag]):
        return tag

    with TemporaryDirectory(dir="/var/tmp") as scratch:
        root = Path(scratch, "root")
        if name == FOREIGN:
            _create_foreign_system(root, Path(scratch))
        else:
            debootstrap = ["debootstrap", "--variant=minbase", "--include=python3,tzdata"]
            subprocess.run(["unshare", "--mount", *debootstrap, name, root, str(debian_mirror())], check=True)

        subprocess.run(["bash", "-o", "pipefail", "-c", 'tar -cC "$0" . | docker import - "$1"', root, tag], check=True)

    return tag


def _create_foreign_system(root: Path, scratch: Path) -> None:
    """Use no file of Debian: conda-forge has the C library of AlmaLinux 8, which belongs in ``/lib64``."""
    install_conda_packages(_FOREIGN_PROGRAMS, root / "usr", scratch)
    install_conda_packages(["sysroot_linux-64 2.28.*"], scratch / "glibc", scratch)

    shutil.move(next(scratch.glob("glibc/*/sysroot/lib64")).resolve(), root / "lib64")
    (root / "bin").symlink_to("usr/bin")
    (root / "bin/sh").symlink_to("bash")
    (root / "tmp").mkdir()
    (root / "tmp").chmod(0o1777)
    (root / "etc").mkdir()
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")

    # conda's programs look for their files where they were installed.
    original_place = root / root.relative_to("/")
    original_place.parent.mkdir(parents=True)
    original_place.symlink_to("/")


def build_image(machine: str = platform.machine()) -> str:
    """Build drkit's image, and return its tag."""
    output = subprocess.check_output([ROOT / "tools/image", oci_architecture(machine)], text=True)
    return output.splitlines()[-1]
