"""A stand-in for the official ``postgres`` image, built from Debian packages without a registry.

The image has only what drkit needs: ``sh``, a ``postgres`` user and the programs on the PATH. Its tag is a hash of the
build script, so it is built only once.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

REPOSITORY = "drkit-tests/postgres-stand-in"

_SUITES = {15: "bookworm", 17: "trixie"}
_RECIPE = """set -eu
debootstrap --variant=minbase --include=postgresql-{major} {suite} root {mirror}
rm -rf root/var/cache/apt/archives root/var/lib/apt/lists root/var/lib/postgresql/{major}
tar --numeric-owner --one-file-system --create --directory=root --file=root.tar .
docker import --change "ENV PATH=/usr/lib/postgresql/{major}/bin:/usr/sbin:/usr/bin:/sbin:/bin" root.tar {tag}
"""


def docker(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a docker command and capture its output."""
    return subprocess.run(["docker", *arguments], capture_output=True, text=True, timeout=60, check=False)


def require_docker() -> None:
    """Skip the test if no Docker engine is reachable."""
    if shutil.which("docker") is None:
        pytest.skip("the docker command is not installed")
    result = docker("version", "--format", "{{.Server.Version}}")
    if result.returncode != 0:
        pytest.skip(f"cannot reach the Docker engine: {result.stderr.strip()}")


def ensure(major: int) -> str:
    """Return the image name with a ``{major}`` placeholder, for ``postgresql.scratch_image``.

    A missing image is built first, which takes about two minutes and 450 MB.
    """
    require_docker()
    if major not in _SUITES:
        pytest.skip(f"no known Debian suite ships PostgreSQL {major}")

    recipe = _RECIPE.format(major=major, suite=_SUITES[major], mirror="", tag="")
    version = hashlib.sha256(recipe.encode()).hexdigest()[:12]
    tag = f"{REPOSITORY}:{major}-{version}"
    if docker("image", "inspect", tag).returncode != 0:
        _build_image(major, tag)
    return f"{REPOSITORY}:{{major}}-{version}"


def _build_image(major: int, tag: str) -> None:
    if os.geteuid() != 0 or shutil.which("debootstrap") is None:
        pytest.skip(f"building the image {tag} requires root and debootstrap")
    recipe = _RECIPE.format(major=major, suite=_SUITES[major], mirror=_mirror(), tag=tag)
    with tempfile.TemporaryDirectory(prefix="drkit-image-", dir="/var/tmp") as directory:
        log = Path(directory) / "log"
        with log.open("wb") as output:
            result = subprocess.run(["sh", "-c", recipe], cwd=directory, stdout=output, stderr=output, check=False)
        assert result.returncode == 0, log.read_text(errors="replace")[-2000:]


def _mirror() -> str:
    """Return the Debian mirror that apt uses on this machine."""
    argv = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Created-By: Packages", "Origin: Debian"]
    mirrors = subprocess.run(argv, capture_output=True, text=True, check=False).stdout.split()
    return next((mirror for mirror in mirrors if "security" not in mirror), "")
