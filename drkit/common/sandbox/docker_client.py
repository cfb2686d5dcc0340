"""The user's Docker engine, for scratch servers whose programs are not installed."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from drkit.common import process
from drkit.common.errors import PreflightFailed
from drkit.common.progress import Reporter

LABEL = "dev.drkit.scratch"
"""The label of scratch containers. Its value identifies the directory with the workspace of the same name."""
VOLUME = "/var/tmp"  # noqa: S108 - in the container
"""An anonymous volume. This directory is world-writable in every image, and a new volume inherits its mode."""
_COMMAND_SECONDS = 30.0
_PULL_SECONDS = 3600.0
_STOP_SECONDS = 15.0


@dataclass(frozen=True)
class DockerCli:
    """The ``docker`` command for the user's engine."""

    command: tuple[str, ...]

    def run(self, *arguments: str, deadline: float = _COMMAND_SECONDS) -> process.Completed:
        """Run a docker subcommand.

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
    options = {"DOCKER_CONFIG": "--config", "DOCKER_CONTEXT": "--context", "DOCKER_HOST": "--host"}
    pairs = [(option, environment[name]) for name, option in options.items() if environment.get(name)]
    return DockerCli(("docker", *(part for pair in pairs for part in pair)))


def engine_version() -> str:
    """Return the version of the user's Docker engine, or an empty string if none responds."""
    try:
        result = docker_cli(os.environ).run("version", "--format", "{{.Server.Version}}")
    except (FileNotFoundError, PreflightFailed):
        return ""
    return result.stdout.decode(errors="replace").strip() if result.status == 0 else ""


def has_image(image: str) -> bool:
    """Return whether the user's running Docker engine can start ``image`` without pulling it."""
    return docker_cli(os.environ).run("image", "inspect", "--format", "{{.Id}}", image).status == 0


def pull_image(image: str, reporter: Reporter) -> None:
    """Pull an image unless the engine has it, or raise ``PreflightFailed``."""
    if has_image(image):
        return
    with reporter.task(f"pulling {image}"):
        result = docker_cli(os.environ).run("pull", "--quiet", image, deadline=_PULL_SECONDS)
        if result.status != 0:
            raise PreflightFailed(
                f"the image {image} is not in the Docker engine and cannot be pulled\n{process.tail(result.stderr)}"
            )


def run_options(name: str, user: str, *, write: Path, read: Path) -> list[str]:
    """Return the arguments that run ``sh`` without network, privileges or logs, up to the name of the image.

    Both directories are in one workspace, and are mounted at the same paths as on the host.
    """
    writable, readable = (str(mount).replace('"', '""') for mount in (write, read))  # --mount is CSV
    label = _label(write.parent.parent)
    options = ["run", "--rm", "--interactive", "--pull", "never", "--name", name, "--label", label]
    options += ["--network", "none", "--log-driver", "none", "--user", user, "--read-only", "--cap-drop", "ALL"]
    options += ["--security-opt", "no-new-privileges", "--shm-size", "1g", "--volume", VOLUME]
    options += ["--mount", f'type=bind,"source={writable}","target={writable}"']
    return [*options, "--mount", f'type=bind,"source={readable}","target={readable}",readonly', "--entrypoint", "sh"]


def stop_container(docker: DockerCli, name: str, running: subprocess.Popen[bytes]) -> None:
    """Close the stdin of a container, which ends it, and remove it."""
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
    """Remove the containers whose workspace under ``parent`` was removed because no process locked it."""
    result = docker.run("ps", "--all", "--filter", f"label={_label(parent)}", "--format", "{{.Names}}")
    for name in result.stdout.decode().split():
        if not (parent / name.partition(".")[0]).exists():
            docker.run("rm", "--force", "--volumes", name)


def _label(parent: Path) -> str:
    """Identify a directory by its inode, because containers that share the engine have different files at one path."""
    status = parent.stat()
    return f"{LABEL}={status.st_dev}.{status.st_ino}"
