"""The container image."""

from __future__ import annotations

import platform
import subprocess

import pytest

from tests.support import ROOT
from tests.support.installation import AUTHORITIES, build_image

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(7200)]

_DOWNLOAD_AND_RUN = """
import subprocess, sys
from drkit.sources.downloads.catalog import server_download
from drkit.sources.downloads.store import ensure_download

server, series = sys.argv[1:]
programs = ensure_download(server_download(server, series))
subprocess.run([programs / server, "--version"], check=True)
"""


def test_database_is_backed_up_verified_and_restored_in_the_image() -> None:
    """``make dist`` runs the same check for each architecture."""
    output = subprocess.check_output([ROOT / "tools/check-image", build_image()], text=True)
    assert f"passed on {platform.machine()} as user 10001" in output


@pytest.mark.parametrize(
    ("server", "series"), [("mariadbd", "10.11"), ("redis-server", "7.2")], ids=["Debian", "conda"]
)
def test_server_is_downloaded_with_the_restrictions_of_a_pod(server: str, series: str) -> None:
    restrictions = ["--read-only", "--cap-drop=ALL", "--security-opt=no-new-privileges", "--volume=/tmp"]
    downloads = [
        "--env=DRKIT_COMPONENT=verify-deep",
        "--env=DRKIT_DOWNLOAD_PROGRAMS=1",
        "--env=DRKIT_PROGRAMS_DIR=/tmp/programs",
    ]
    authorities = [f"--volume={AUTHORITIES}:/authorities.pem:ro", "--env=SSL_CERT_FILE=/authorities.pem"]

    python = ["docker", "run", "--rm", *restrictions, *downloads, *authorities, "--entrypoint=python3", build_image()]
    version = subprocess.check_output([*python, "-c", _DOWNLOAD_AND_RUN, server, series], text=True)

    assert f"{series}." in version
