"""The user's Docker engine, for scratch servers whose programs are not installed.

A scratch server is a temporary database server into which drkit loads a backup, for example to verify it.

Each container belongs to a workspace, a temporary directory of ``drkit.common.state``. The container's name up to the
first dot is the name of the workspace, and its label identifies the parent directory. So a later run can find the
containers that a killed drkit process has left.
"""

from __future__ import annotations

import logging
import os
import re
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from drkit.common import process
from drkit.common.errors import PreflightFailed
from drkit.common.progress import Reporter

LABEL = "dev.drkit.scratch"
"""The label of scratch containers. Its value identifies the parent directory of their workspace."""
IMAGE_REFERENCE = re.compile(r"\w[\w./:@-]*")
"""What may be passed to Docker as an image. An untrusted name could otherwise be an option."""
VOLUME = "/var/tmp"  # noqa: S108 - in the container
"""An anonymous volume. This directory is world-writable in every image, and a new volume inherits its mode."""

_OPTIONS_BY_VARIABLE = {"DOCKER_CONFIG": "--config", "DOCKER_CONTEXT": "--context", "DOCKER_HOST": "--host"}
_COMMAND_SECONDS = 30.0
_PULL_SECONDS = 3600.0
_STOP_SECONDS = 15.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class DockerCli:
    """The ``docker`` command for the user's engine."""

    command: tuple[str, ...]

    def run(self, *arguments: str, deadline: float = _COMMAND_SECONDS) -> process.Completed:
        """Run a docker subcommand and return its result, whatever the exit status.

        Raises:
            FileNotFoundError: docker is not installed.
            PreflightFailed: the engine did not respond within ``deadline`` seconds.
        """
        try:
            return process.run([*self.command, *arguments], deadline=deadline, env=process.clean_environment())
        except process.DeadlineExceeded as error:
            raise PreflightFailed(f"the Docker engine is not responding: {error}", "restart Docker") from error


def docker_cli(environment: Mapping[str, str]) -> DockerCli:
    """Turn ``DOCKER_*`` variables into options, because child processes get a clean environment."""
    command = ["docker"]
    for variable, option in _OPTIONS_BY_VARIABLE.items():
        if value := environment.get(variable):
            command += [option, value]

    return DockerCli(tuple(command))


def engine_version() -> str:
    """Return the version of the user's Docker engine, or an empty string if none responds."""
    try:
        result = docker_cli(os.environ).run("version", "--format", "{{.Server.Version}}")
    except (FileNotFoundError, PreflightFailed):
        return ""

    if result.status != 0:
        return ""
    return result.stdout.decode(errors="replace").strip()


def has_image(image: str) -> bool:
    """Return whether the user's running Docker engine can start ``image`` without pulling it."""
    result = docker_cli(os.environ).run("image", "inspect", "--format", "{{.Id}}", image)
    return result.status == 0


def pull_image(image: str, reporter: Reporter) -> None:
    """Pull an image unless the engine has it, or raise ``PreflightFailed``."""
    if has_image(image):
        _log.info("not pulling the image %s: the Docker engine has it", image)
        return

    with reporter.task(f"pulling {image}"):
        result = docker_cli(os.environ).run("pull", "--quiet", image, deadline=_PULL_SECONDS)
        if result.status != 0:
            raise PreflightFailed(
                f"the image {image} is not in the Docker engine and cannot be pulled\n{process.tail(result.stderr)}"
            )


def run_options(name: str, user: str, *, write: Path, read: Path) -> list[str]:
    """Return the arguments that run ``sh`` without network, privileges or logs, up to the name of the image.

    The directories ``write`` and ``read`` are in one workspace, and are mounted at the same paths as on this machine.
    """
    workspace = write.parent
    identity = ["--name", name, "--label", _label(workspace.parent)]

    confinement = ["--network", "none", "--log-driver", "none", "--user", user, "--read-only"]
    confinement += ["--cap-drop", "ALL", "--security-opt", "no-new-privileges"]

    storage = ["--shm-size", "1g", "--volume", VOLUME]
    storage += ["--mount", _bind_mount(write)]
    storage += ["--mount", f"{_bind_mount(read)},readonly"]

    return ["run", "--rm", "--interactive", "--pull", "never", *identity, *confinement, *storage, "--entrypoint", "sh"]


def _bind_mount(directory: Path) -> str:
    path = str(directory).replace('"', '""')  # the value of --mount is a line of CSV
    return f'type=bind,"source={path}","target={path}"'


def stop_container(docker: DockerCli, name: str, running: subprocess.Popen[bytes]) -> None:
    """End a container by closing the stdin of ``running``, its ``docker run``. Then remove it with its volume.

    The container's script must exit at the end of its input.
    """
    assert running.stdin is not None  # noqa: S101 - spawned with a pipe

    try:
        running.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            running.wait(_STOP_SECONDS)
    finally:
        process.stop(running)
        with suppress(PreflightFailed):
            docker.run("rm", "--force", "--volumes", name)


def remove_orphaned_containers(docker: DockerCli, parent: Path) -> None:
    """Remove the containers whose workspace under ``parent`` no longer exists.

    Call this after opening a new workspace there, because that removes the workspaces of dead drkit processes.
    """
    result = docker.run("ps", "--all", "--filter", f"label={_label(parent)}", "--format", "{{.Names}}")

    for name in result.stdout.decode().split():
        workspace_name, _, _ = name.partition(".")
        if not (parent / workspace_name).exists():
            _log.info("removing the container %s: its workspace no longer exists", name)
            docker.run("rm", "--force", "--volumes", name)


def _label(parent: Path) -> str:
    """Return the label for the containers whose workspaces are under ``parent``.

    It has the inode instead of the path. drkit itself may run in several containers that share one engine, and a path
    such as ``/var/tmp`` is another directory in each of them.
    """
    status = parent.stat()
    return f"{LABEL}={status.st_dev}.{status.st_ino}"
