"""Starting the agent on a volume's node.

The *agent* is drkit's Python program around Borg (``agent/``). It reads a volume for a backup, or fills it in a
restore. Each volume has its own Borg repository beside the vault.

The agent runs in a Job if drkit's image is configured, and otherwise over SSH, with the Python and the Borg that drkit
brings to the node. If a Job does not start, drkit warns and uses SSH. Either way, the data passes through drkit.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TypeVar

from drkit.cluster.kube.api import KubeClient
from drkit.cluster.nodes.inventory import LocalNode
from drkit.cluster.nodes.runtime import ensure_python
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.sources.volumes.agent_session import AgentLocation, AgentTask, run_agent
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.job import CACHE_PATH, VOLUME_PATH, JobNotStarted, VolumeMounts, start_job, uses_jobs
from drkit.sources.volumes.repository_routes import LocalRoute, RelayedRoute
from drkit.vault.borg import BorgVault

_log = logging.getLogger(__name__)

R = TypeVar("R", bound=Value)
NODE_CACHE = "/var/cache/drkit"
_PROBE_SECONDS = 60.0

# Runs a command with the volume $1 mounted so that the kernel follows no symlink in it. Otherwise a running pod could
# replace a directory with a symlink, and make root write anywhere on the node.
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
        warn: is called when the agent runs over SSH although a Job is configured.
        writable: whether the task changes the volume.
        is_new_node: whether a restore has just built the node. Then drkit fills the volume even if the node cannot
            keep root from following symlinks.
        is_isolated: whether the node is a rehearsal's, on which the agent always runs over SSH.
    """

    config: Config
    api: KubeClient
    directory: VolumeDirectory
    repository: BorgVault
    warn: Callable[[str], None]
    writable: bool = False
    is_new_node: bool = False
    is_isolated: bool = False

    @property
    def _cache(self) -> str:
        """The directory on the node for Borg's cache of this repository."""
        _, _, repository_name = self.repository.repository.url.rpartition("/")
        return f"{NODE_CACHE}/{repository_name}"

    def run(self, create_task: Callable[[AgentLocation], AgentTask], result: type[R]) -> R:
        """Run a task in the volume, and return its answer as a ``result``. Raises as ``run_agent`` does.

        Args:
            create_task: gets the agent's location, because the paths in a Job differ from those on the node.
        """
        with self._open_location() as location:
            task = create_task(location)
            route = LocalRoute(self.repository) if location.is_local else RelayedRoute(self.repository)
            return run_agent(location, route, task, result)

    @contextmanager
    def _open_location(self) -> Iterator[AgentLocation]:
        with ExitStack() as stack:
            wants_job = not self.is_isolated and uses_jobs(self.api, self.config)
            in_job = self._start_job(stack) if wants_job else None
            yield in_job or self._over_ssh()

    def _start_job(self, stack: ExitStack) -> AgentLocation | None:
        """Start a Job on the volume's node, which ends with ``stack``. Return None if it does not start."""
        name = self.directory.node.name
        path = self.directory.path

        mounts = VolumeMounts(node=name, volume=path, cache=self._cache, writable=self.writable)
        try:
            job = stack.enter_context(start_job(self.api, self.config, mounts))
        except JobNotStarted as error:
            if self.is_new_node:
                # This is expected: an image that is in no registry reaches a new node only with `drkit adopt`.
                _log.info("using SSH for the new node %s: the Job did not start", name)
            else:
                self.warn(f"{error.message}; using SSH for {name} instead")
            return None

        return AgentLocation(name=name, start=job.start_python, directory=VOLUME_PATH, cache=CACHE_PATH)

    def _over_ssh(self) -> AgentLocation:
        """Return how to start the agent on the node itself, which first gets drkit's Python and Borg if necessary."""
        node = self.directory.node
        path = self.directory.path
        is_local = isinstance(node, LocalNode)
        python = ensure_python(node)

        confine: list[str] = []
        if self.writable:
            confine = ["unshare", "--mount", "sh", "-c", _NO_SYMLINKS_SCRIPT, "sh", path]
        if self.is_new_node and node.run([*confine, "true"], deadline=_PROBE_SECONDS).status != 0:
            _log.info("filling a volume without nosymfollow: the new node %s does not support it", node.name)
            confine = []

        return AgentLocation(
            name=node.name,
            start=lambda arguments: node.attach([*confine, python, *arguments]),
            directory=path,
            cache=str(self.repository.paths.cache / "agent") if is_local else self._cache,
            is_local=is_local,
        )
