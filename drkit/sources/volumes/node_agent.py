"""The agent on a volume's node: in a Job if drkit's image is configured, or else over SSH with the node's Borg."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TypeVar

from drkit.cluster.kube.api import KubeClient
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common import process, watchdog
from drkit.common.errors import HostKeyError, SourceFailed, VaultUnreachable
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.sources.volumes import job as volume_job
from drkit.sources.volumes.agent_session import AgentHost, AgentTask, run_agent
from drkit.sources.volumes.claims import VolumeDirectory
from drkit.sources.volumes.repository_routes import DirectRoute, LocalRoute, RelayedRoute
from drkit.vault.borg import BorgVault

R = TypeVar("R", bound=Value)
NODE_CACHE = "/var/cache/drkit"
INSTALL_HINT = "on that node: apt-get install borgbackup; or set volume_image in drkit.yaml"
_PROBE_SECONDS = 60.0
_INSTALL_SECONDS = 900.0

# A standalone binary of Borg has no interpreter that the agent could use.
_PYTHON_OF_BORG = f"""
python=$(head -c 200 "$(command -v borg)" 2>/dev/null | sed -n '1s/^#! *//p')
case $python in *python*) exec $python "$@" ;; esac
echo "Borg's package is not installed ({INSTALL_HINT})" >&2
exit 1
"""
_INSTALL_SCRIPT = """
command -v borg >/dev/null || ! command -v apt-get >/dev/null || flock /run/drkit-install.lock sh -c '
    export DEBIAN_FRONTEND=noninteractive
    apt-get update; apt-get -o DPkg::Lock::Timeout=600 install --yes --no-install-recommends borgbackup' >&2
"""
# A running pod could replace a directory with a symlink, and make root write anywhere on the node.
_NO_SYMLINKS_SCRIPT = r"""
[ ! -L "$1" ] && mount --bind -- "$1" "$1" && mount -o remount,bind,nodev,nosymfollow -- "$1" || exit 1
if ! findmnt --noheadings --output VFS-OPTIONS --mountpoint "$1" | tail -n 1 | grep -q nosymfollow; then
    echo "restoring into a volume in use needs Linux 5.10 and a mount command that knows nosymfollow" >&2; exit 1
fi
shift
exec "$@"
"""


@dataclass(frozen=True, kw_only=True)
class NodeAgent:
    """The agent for one volume.

    Attributes:
        warn: is called when the work takes a slower route than the configured one.
        writable: whether the task changes the volume.
        is_new_node: whether a restore has just built the node. Then drkit installs Borg there, and fills the volume
            even if the node cannot keep root from following symlinks.
    """

    config: Config
    api: KubeClient
    directory: VolumeDirectory
    repository: BorgVault
    warn: Callable[[str], None]
    writable: bool = False
    is_new_node: bool = False

    @property
    def _cache(self) -> str:
        return f"{NODE_CACHE}/{self.repository.repository.url.rpartition('/')[2]}"

    def run(self, create_task: Callable[[AgentHost], AgentTask], result: type[R]) -> R:
        """Run a task in the volume. Raises as ``run_agent`` does."""
        ssh = self.repository.repository.ssh
        with self._open_host() as host:
            task = create_task(host)
            if host.is_local:
                return run_agent(host, LocalRoute(self.repository), task, result)
            if ssh.volume_key and not ssh.jump and self.repository.repository.url.startswith("ssh://"):
                try:
                    return run_agent(host, DirectRoute(self.repository, ssh.volume_key), task, result)
                except VaultUnreachable as error:
                    if type(error) not in {VaultUnreachable, HostKeyError}:
                        raise
                    self.warn(f"{host.name} cannot use the vault, so the data passes through drkit: {error.message}")
            return run_agent(host, RelayedRoute(self.repository), task, result)

    @contextmanager
    def _open_host(self) -> Iterator[AgentHost]:
        with ExitStack() as stack:
            host = self._start_job(stack) if volume_job.uses_jobs(self.api, self.config) else None
            yield host or self._over_ssh()

    def _start_job(self, stack: ExitStack) -> AgentHost | None:
        name = self.directory.node.name
        path = self.directory.path
        mounts = volume_job.VolumeMounts(node=name, volume=path, cache=self._cache, writable=self.writable)
        try:
            job = stack.enter_context(volume_job.start_job(self.api, self.config, mounts))
        except volume_job.JobNotStarted as error:
            if not self.is_new_node:  # a new node gets an image without a registry only from the adoption
                self.warn(f"{error.message}; using the Borg of {name} instead")
            return None
        return AgentHost(
            name=name, start=job.start_python, directory=volume_job.VOLUME_PATH, cache=volume_job.CACHE_PATH
        )

    def _over_ssh(self) -> AgentHost:
        node = self.directory.node
        path = self.directory.path
        is_local = isinstance(node, LocalNode)
        if self.is_new_node and not is_local:
            install_borg(node)
        confine = ["unshare", "--mount", "sh", "-c", _NO_SYMLINKS_SCRIPT, "sh", path] if self.writable else []
        if self.is_new_node and node.run([*confine, "true"], deadline=_PROBE_SECONDS).status != 0:
            confine = []
        return AgentHost(
            name=node.name,
            start=lambda arguments: node.attach([*confine, *_python_of_borg(node), *arguments]),
            directory=path,
            cache=str(self.repository.paths.cache / "agent") if is_local else self._cache,
            is_local=is_local,
        )


def _python_of_borg(node: Node) -> Sequence[str]:
    return [sys.executable] if isinstance(node, LocalNode) else ["sh", "-c", _PYTHON_OF_BORG, "sh"]


def install_borg(node: Node) -> None:
    """Install Borg's package on a node that has apt and no Borg, or raise ``SourceFailed``."""
    with watchdog.own_deadline():
        result = node.run(["sh", "-c", _INSTALL_SCRIPT], deadline=_INSTALL_SECONDS)
    if result.status != 0:
        raise SourceFailed(f"cannot install Borg on {node.name}: {process.tail(result.stderr)}", INSTALL_HINT)


def has_borg(node: Node) -> bool:
    """Return whether the agent can use the node's Borg."""
    return bool(_borg_version(node))


def require_borg(node: Node) -> str:
    """Return the version of the node's Borg, or raise ``SourceFailed`` if the agent cannot use it."""
    if version := _borg_version(node):
        return version
    raise SourceFailed(f"{node.name} has a volume, but no package of Borg 1.2 or 1.4", INSTALL_HINT)


def _borg_version(node: Node) -> str:
    argv = [*_python_of_borg(node), "-I", "-c", "import borg; print(borg.__version__)"]
    version = re.match(r"1\.[24]\.\d+", node.run(argv, deadline=_PROBE_SECONDS).stdout.decode(errors="replace"))
    return version[0] if version else ""
