"""A new Debian 13 machine in one container: systemd, a clone of this checkout, and a user whose sudo asks."""

from __future__ import annotations

import os
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab.docker_engine import LABEL
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import BASE_IMAGE, RECIPES_DIRECTORY, ContextFile, ImageRecipe
from drkit_lab.topology import CAPABILITIES
from tests.support import ROOT
from tests.support.lab.admin_machine import USER, AdminMachine
from tests.support.waiting import until

_PASSWORD = "only-for-tests"
SUDO = ("[sudo] password", _PASSWORD)
"""The question that sudo asks once on each terminal, and its answer."""
CLONE = "~/drkit"

# Without recommended packages, so that the documents must name all that is needed.
# Debian's container image has a policy-rc.d that starts no service, unlike a real machine.
_DOCKERFILE = f"""\
ARG BASE
FROM ${{BASE}}
COPY lab-init /usr/local/sbin/
COPY certificates.pem /etc/
RUN echo 'APT::Get::Assume-Yes true; APT::Install-Recommends false;' >/etc/apt/apt.conf.d/unattended \\
    && apt-get update && apt-get install systemd-sysv dbus sudo \\
    && echo 'debconf debconf/frontend select Noninteractive' | debconf-set-selections \\
    && systemctl mask apt-daily.timer apt-daily-upgrade.timer getty.target console-getty.service \\
    && rm -f /usr/sbin/policy-rc.d \\
    && useradd --create-home --shell /bin/bash --groups sudo {USER} \\
    && echo {USER}:{_PASSWORD} | chpasswd
ENV PIP_CERT=/etc/certificates.pem
CMD ["sh", "/usr/local/sbin/lab-init"]
"""


@contextmanager
def clean_machine(engine: DockerClient) -> Iterator[AdminMachine]:
    """Yield the running machine, which has neither Python nor Docker."""
    container = engine.containers.run(
        _build_image(engine),
        detach=True,
        labels={f"{LABEL}.clean-machine": str(os.getpid())},
        cap_add=list(CAPABILITIES),
        security_opt=["seccomp=unconfined", "apparmor=unconfined"],
        cgroupns="private",
        tmpfs={"/run": "exec", "/run/lock": ""},
    )

    machine = AdminMachine(container)
    try:
        until(lambda: container.exec_run("systemctl is-active multi-user.target").exit_code == 0, 300, 1)
        machine.write("clone.tar", archive_checkout())
        machine.type(f"mkdir {CLONE}; tar -xf clone.tar -C {CLONE}; sudo apt update", [SUDO])
        yield machine
    finally:
        machine.lose()


def host_address(machine: AdminMachine) -> str:
    """Return the address at which the machine reaches the test's own servers."""
    machine.container.reload()
    return str(machine.container.attrs["NetworkSettings"]["Networks"]["bridge"]["Gateway"])


def _build_image(engine: DockerClient) -> str:
    files = (
        ContextFile("Dockerfile", _DOCKERFILE.encode()),
        ContextFile("lab-init", (RECIPES_DIRECTORY / "host/lab-init").read_bytes()),
        # This machine may reach PyPI through a proxy.
        ContextFile("certificates.pem", Path(ssl.get_default_verify_paths().cafile).read_bytes()),
    )
    return ensure_image(engine, ImageRecipe("clean-machine", BASE_IMAGE, files), PlainReporter())


def archive_checkout() -> bytes:
    paths = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=ROOT)
    tar = ["tar", "--create", "--null", "--files-from=-", "--ignore-failed-read"]
    return subprocess.check_output(tar, input=paths, cwd=ROOT)
