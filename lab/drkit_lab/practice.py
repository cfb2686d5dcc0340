"""``drkit lab shell`` and ``drkit lab lose``: practice the emergency runbooks by hand."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import hcloud
from docker import DockerClient

from drkit.common import state
from drkit.common.errors import PreflightFailed
from drkit.common.progress import Reporter
from drkit_lab import containers, running
from drkit_lab.generated_files import HCLOUD_TOKEN, LabFiles, locate_lab_files
from drkit_lab.hetzner_api.container_backend import serve_lab_api
from drkit_lab.topology import LAB_VARIABLE, ContainerRole
from drkit_lab.workload import artifacts
from drkit_lab.workload.deploy import prepare_images

_ENDPOINT_VARIABLE = "DRKIT_LAB_ENDPOINT"
"""Unlike $HCLOUD_ENDPOINT, this never leads to a real project."""


def run_shell(engine: DockerClient, name: str, reporter: Reporter) -> int:
    """Run the user's shell in the lab's directory, with the lab as its Hetzner project. Return its exit code."""
    with _serving(engine, name, reporter, find_workload_archive(engine, name, reporter)) as variables:
        reporter.note(f"in this shell, Hetzner's API is the lab {name}; cause a disaster with: drkit lab lose")
        shell = os.environ.get("SHELL") or "sh"
        directory = _find_files(engine, name).directory
        return subprocess.run([shell], cwd=directory, env={**os.environ, **variables}, check=False).returncode


def lose_servers(engine: DockerClient, name: str, reporter: Reporter) -> list[str]:
    """Delete every server of a lab with its disks, including restored ones, and return their names."""
    with _serving(engine, name, reporter, None) as variables:
        token = _find_files(engine, name).secret(HCLOUD_TOKEN)
        servers = hcloud.Client(token, variables[_ENDPOINT_VARIABLE], poll_interval=0.2).servers.get_all()
        for deletion in [server.delete() for server in servers]:
            deletion.wait_until_finished()
    # The API does not know the nodes that the provider "lab" has created since the shell started.
    others = running.list_restored_nodes(engine, running.require_lab(engine, name))
    for container in others.values():
        container.remove(force=True, v=True)
    return sorted({*(str(server.name) for server in servers), *others})


def find_workload_archive(engine: DockerClient, name: str, reporter: Reporter) -> Path | None:
    """Return the images for new nodes if the sample workload was deployed. Its DNS records outlive the nodes."""
    lab = running.require_lab(engine, name)
    records = running.read_dns(engine.containers.get(lab.first(ContainerRole.DNS).name)).records
    if not any(site.host(lab.zone) in records for site in artifacts.SITES):
        return None
    return artifacts.save_archive(sorted(prepare_images(engine, _find_files(engine, name), reporter)))


def _find_files(engine: DockerClient, name: str) -> LabFiles:
    """Ask the engine, because the user may be playing a blank machine with another home directory."""
    directory = containers.find_lab_directory(engine, name)
    return LabFiles(directory) if directory else locate_lab_files(name)


@contextmanager
def _serving(engine: DockerClient, name: str, reporter: Reporter, images: Path | None) -> Iterator[Mapping[str, str]]:
    """Yield the variables that lead to the lab's API. There is only one, because it keeps its state in memory."""
    running.require_lab(engine, name)
    if os.environ.get(LAB_VARIABLE) == name and _ENDPOINT_VARIABLE in os.environ:
        yield os.environ
        return

    def in_use(holder: str) -> PreflightFailed:
        return PreflightFailed(f"the lab {name} already has a shell: {holder}", "run the command in that shell")

    files = _find_files(engine, name)
    token = files.secret(HCLOUD_TOKEN)
    with (
        state.exclusive_lock("api", "drkit lab shell", 0, in_use, lambda _: None, files.directory),
        serve_lab_api(engine, name, token, reporter, images, with_restored=True) as api,
    ):
        endpoints = dict.fromkeys((_ENDPOINT_VARIABLE, "HCLOUD_ENDPOINT", "HETZNER_ENDPOINT"), api.endpoint)
        yield {**endpoints, LAB_VARIABLE: name, "HCLOUD_TOKEN": token, "DRKIT_INSTALL_SERVICE": "0"}
