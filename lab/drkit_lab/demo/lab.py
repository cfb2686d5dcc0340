"""The environment of the cluster and drill demos: a lab in containers."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from docker.models.containers import Container

from drkit_lab import docker_engine
from drkit_lab.demo import processes
from drkit_lab.demo.local_site import DRKIT_PROGRAM, Leftovers, environment, run_drkit
from drkit_lab.demo.runner import StepFailed
from drkit_lab.demo.terminal import Terminal
from drkit_lab.docker_engine import LABEL

_LAB_SETTINGS = re.compile(r"DRKIT_LAB_\w+|SSL_CERT_\w+|GOPROXY|\w+_(proxy|PROXY)")
"""The variables that choose what a lab runs and how it is downloaded."""


@dataclass(frozen=True)
class Lab:
    """A lab, with drkit running in the directory of the lab's ``drkit.yaml``."""

    directory: Path
    name: str
    variables: dict[str, str] = field(default_factory=dict)
    """Additions to the environment of each command."""

    @property
    def files(self) -> Path:
        """The directory with the lab's configuration, keys and secrets."""
        return self.directory / "state" / "drkit" / "labs" / self.name

    @property
    def _working_directory(self) -> Path:
        # The lab's directory exists only after ``drkit lab up``.
        return self.files if self.files.exists() else self.directory

    def drkit(self, *arguments: str) -> int:
        return run_drkit(arguments, self._working_directory, self._environment(arguments))

    def drkit_json(self, *arguments: str, tolerated: Collection[int] = ()) -> Any:
        """Run a drkit command with ``--json`` and return the parsed output. Its progress is shown.

        Raises:
            StepFailed: the exit code is neither 0 nor in ``tolerated``.
        """
        argv = [DRKIT_PROGRAM, *arguments, "--json"]
        env = self._environment(arguments)

        result = subprocess.run(
            argv, env=env, cwd=self._working_directory, stdout=subprocess.PIPE, text=True, check=False
        )
        if result.returncode != 0 and result.returncode not in tolerated:
            raise StepFailed(f"`drkit {' '.join(arguments)}` exited with code {result.returncode}: {result.stdout}")

        return json.loads(result.stdout)

    def in_container(self, member: str, argv: Sequence[str]) -> str:
        """Run a program in one of the lab's containers, such as ``box``, and return its output.

        Raises:
            StepFailed: the program failed.
        """
        status, output = docker_engine.exec_in(self._container(member), *argv)
        if status != 0:
            raise StepFailed(f"`{' '.join(argv)}` exited with code {status}: {output}")

        return output

    def copy_directory(self, member: str, path: str, destination: Path) -> None:
        """Copy a directory from one of the lab's containers. ``destination`` must not exist."""
        tar_blocks, _ = self._container(member).get_archive(path)

        destination.mkdir()
        argv = ["tar", "--extract", "--no-same-owner", "--strip-components=1", "--directory", str(destination)]
        subprocess.run(argv, input=b"".join(tar_blocks), check=True)

    def remaining_resources(self) -> list[str]:
        """Return the names of the containers, volumes and networks with the lab's label."""
        engine = docker_engine.connect()
        filters: dict[str, str | list[str] | bool] = {"label": f"{LABEL}={self.name}"}

        names = [container.name for container in engine.containers.list(all=True, filters=filters)]
        names += [volume.name for volume in engine.volumes.list(filters=filters)]
        names += [network.name for network in engine.networks.list(filters=filters)]

        return [str(name) for name in names]

    def _container(self, member: str) -> Container:
        return docker_engine.connect().containers.get(f"drkit-lab-{self.name}-{member}")

    def _environment(self, arguments: Sequence[str]) -> dict[str, str]:
        env = environment(self.directory) | self.variables

        if arguments[0] == "lab":
            # Use the user's cache, so that later labs can reuse the build.
            env["XDG_CACHE_HOME"] = os.environ.get("XDG_CACHE_HOME") or str(Path.home() / ".cache")
            env.update({name: value for name, value in os.environ.items() if _LAB_SETTINGS.fullmatch(name)})

        return env


@contextmanager
def temporary_lab(leftovers: Leftovers, terminal: Terminal) -> Iterator[Lab]:
    """Yield a lab that has not been started. Always remove it on exit, and record in ``leftovers`` what remains."""
    lab = Lab(leftovers.directory, f"demo-{os.getpid()}")
    (leftovers.directory / "tmp").mkdir()

    try:
        yield lab
    finally:
        processes.ignore_signals()
        terminal.command(f"drkit lab down --name {lab.name}")
        lab.drkit("lab", "down", "--name", lab.name)

        killed_processes = processes.stop_descendants()
        leftovers.survivors = (*killed_processes, *lab.remaining_resources())

        shutil.rmtree(leftovers.directory, ignore_errors=True)
        leftovers.success_message = "containers and files removed"
