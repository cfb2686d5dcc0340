"""The machine beside the cluster: Debian 13 with systemd, and drkit installed with the README's commands."""

from __future__ import annotations

import os
import ssl
import subprocess
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from docker import DockerClient
from docker.models.containers import Container

from drkit.common.progress import PlainReporter
from drkit_lab import containers, running
from drkit_lab.docker_engine import LABEL
from drkit_lab.generated_files import ContainerFile
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import ContextFile, ImageRecipe, read_recipe
from drkit_lab.topology import ContainerRole, LabTopology, extra_container
from tests.support import ROOT
from tests.support.installation import install_commands
from tests.support.lab.public_servers import private_ranges
from tests.support.terminal import Answers, converse

USER = "owner"
_PACKAGED = (
    "install",
    "tools/__init__.py",
    "tools/bundle.py",
    "requirements.lock",
    "drkit",
    "chaos",
    "cronjobs",
    "runbooks",
    "pyproject.toml",
    "README.md",
    "CHANGELOG.md",
    "LICENSE",
)
# The machine has PostgreSQL, so that no story has to download it.
_DOCKERFILE = """\
ARG BASE
FROM ${{BASE}}
RUN echo 'APT::Get::Assume-Yes true; APT::Install-Recommends false;' >/etc/apt/apt.conf.d/unattended \\
    && apt-get update && apt-get install sudo dbus postgresql \\
    && useradd --create-home --shell /bin/bash {user} \\
    && echo '{user} ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/{user}
COPY . /clone
RUN chmod +x /clone/install
USER {user}
RUN cd /clone && PIP_CERT=/clone/certificates.pem PIP_NO_CACHE_DIR=1 sh -e install.sh
USER root
"""


def build_admin_image(engine: DockerClient) -> str:
    """Install this checkout as the README says, and return the image's tag."""
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard", *_PACKAGED]
    paths = subprocess.check_output(listing, cwd=ROOT, text=True).splitlines()
    files = (
        ContextFile("Dockerfile", _DOCKERFILE.format(user=USER).encode()),
        ContextFile("install.sh", install_commands().encode()),
        # This machine may reach PyPI through a proxy.
        ContextFile("certificates.pem", Path(ssl.get_default_verify_paths().cafile).read_bytes()),
        *(ContextFile(path, (ROOT / path).read_bytes()) for path in paths if (ROOT / path).exists()),
    )

    host = read_recipe("host")
    return ensure_image(engine, ImageRecipe("admin-machine", host.tag, files, host), PlainReporter())


@dataclass(frozen=True)
class AdminMachine:
    """A running machine, and its user, who is not root."""

    container: Container

    def type(self, commands: str, answers: Answers = (), *, expect: int = 0) -> str:
        """Run commands in a login shell on a terminal until one fails, and return the screen."""
        login = ["--user", USER, "--workdir", f"/home/{USER}", "--env", "TERM=dumb", "--env", "COLUMNS=200"]
        shell = ["bash", "--login", "-c", f"set -e\n{commands}"]
        status, screen = converse(["docker", "exec", "-it", *login, str(self.container.name), *shell], answers)
        assert status == expect, f"{commands}\n{screen}"
        return screen

    def run_job(self, job: str) -> None:
        """Run a scheduled job now, with the user and the sandbox of the installed service."""
        once = f"s,schedule run,schedule once {job},; s/Type=exec/Type=oneshot/; /^Restart/d"
        self.type(f"""
            sed '{once}' /etc/systemd/system/drkit.service | sudo dd status=none of=/run/systemd/system/job.service
            sudo systemctl daemon-reload
            sudo systemctl start job || {{ sudo journalctl --no-pager --unit job; false; }}""")

    def write(self, path: str, content: bytes) -> None:
        """Create a private file in the user's home directory."""
        self._run(f"install -D -m 600 /dev/stdin ~/{path}", content)

    def read(self, pattern: str) -> bytes:
        return self._run(f"cat {pattern}", b"")

    def _run(self, script: str, stdin: bytes) -> bytes:
        argv = ["docker", "exec", "-i", "--user", USER, str(self.container.name), "sh", "-c", script]
        return subprocess.check_output(argv, input=stdin)

    def make_with_docker(self, target: str) -> None:
        """Run make on the test's machine, which has a Docker engine, with this machine's drkit on the PATH."""
        drkit = f"/home/{USER}/.local/bin/drkit"
        with TemporaryDirectory() as directory:
            wrapper = Path(directory, "drkit")
            wrapper.write_text(f'#!/bin/sh\nexec docker exec -i --user {USER} {self.container.name} {drkit} "$@"\n')
            wrapper.chmod(0o755)
            env = os.environ | {"PATH": f"{directory}:{os.environ['PATH']}", "KUBECONFIG": os.devnull}
            subprocess.run(["make", target], cwd=ROOT, env=env, check=True)

    def lose(self) -> None:
        self.container.remove(force=True, v=True)


def boot_admin_machine(
    engine: DockerClient, lab: LabTopology, image: str, address: str, env: Mapping[str, str]
) -> AdminMachine:
    """Start a blank machine outside the private network, which is removed with the lab.

    Its shells and services get the variables in ``env``.
    """
    spec = extra_container(lab, ContainerRole.SERVER, f"admin-{uuid.uuid4().hex[:6]}", address, "", {})
    container = containers.create_container(engine, lab, replace(spec, labels={LABEL: lab.spec.name}), image)

    variables = " ".join(f"{name}={value}" for name, value in env.items())
    settings = {
        "/etc/profile.d/lab.sh": f"export {variables}\n",
        "/etc/systemd/system.conf.d/lab.conf": f"[Manager]\nDefaultEnvironment={variables}\n",
    }
    containers.write_files(container, [ContainerFile(path, text) for path, text in settings.items()])

    container.start()
    running.wait_for_ssh(container, address)

    # As on the internet, a packet to a private address gets no answer.
    rules = f"""table ip internet {{
        chain leaving {{
            type filter hook output priority filter
            ip daddr {{ {", ".join(private_ranges(lab))} }} drop
        }}
    }}"""
    subprocess.run(["docker", "exec", "-i", spec.name, "nft", "--file", "-"], input=rules, text=True, check=True)

    return AdminMachine(container)
