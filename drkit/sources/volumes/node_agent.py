"""Starting the agent on a volume's node, and choosing its route to the repository.

The *agent* is drkit's Python program around Borg (``agent/``). It reads a volume for a backup, or fills it in a
restore. Each volume has its own Borg repository beside the vault.

The agent runs in a Job if drkit's image is configured, and otherwise over SSH, with the Python and the Borg that drkit
brings to the node. The node connects to the vault itself if the vault has a key for volumes, and otherwise its data
passes through drkit. If a Job or a direct connection does not work, drkit warns and uses the alternative.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TypeVar
from urllib.parse import urlsplit
from weakref import WeakKeyDictionary

from drkit.cluster.kube.api import KubeClient
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import LocalNode
from drkit.cluster.nodes.runtime import ensure_python
from drkit.common.errors import HostKeyError, VaultUnreachable
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.sources.volumes.agent_session import AgentLocation, AgentTask, run_agent
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.job import CACHE_PATH, VOLUME_PATH, JobNotStarted, VolumeMounts, start_job, uses_jobs
from drkit.sources.volumes.repository_routes import DirectRoute, LocalRoute, RelayedRoute, why_not_direct
from drkit.vault.borg import BorgVault
from drkit.vault.connection_budget import ConnectionBudget, Slot

_log = logging.getLogger(__name__)

R = TypeVar("R", bound=Value)
NODE_CACHE = "/var/cache/drkit"
_PROBE_SECONDS = 60.0

_relayed_hosts: WeakKeyDictionary[Node, set[str]] = WeakKeyDictionary()
"""The hosts of vaults that a node has failed to use in this run. Its other volumes do not try again."""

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
        warn: is called when the work takes a slower route than the configured one.
        writable: whether the task changes the volume.
        is_new_node: whether a restore has just built the node. Then drkit fills the volume even if the node cannot
            keep root from following symlinks.
        is_isolated: whether the node is a rehearsal's, on which no pod reaches the vault.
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

    @property
    def _vault_host(self) -> str:
        return urlsplit(self.repository.repository.url).netloc

    def run(self, create_task: Callable[[AgentLocation], AgentTask], result: type[R]) -> R:
        """Run a task in the volume, and return its answer as a ``result``. Raises as ``run_agent`` does.

        Args:
            create_task: gets the agent's location, because the paths in a Job differ from those on the node.
        """
        with self._open_location() as location:
            task = create_task(location)
            if location.is_local:
                return run_agent(location, LocalRoute(self.repository), task, result)

            direct_route = self._direct_route()
            if direct_route and (slot := self._wait_for_slot()):
                try:
                    with slot:
                        return run_agent(location, direct_route, task, result)
                except VaultUnreachable as error:
                    # HostKeyError is a subclass. The others, such as a lost connection or a missing repository, do
                    # not mean that the node has no access, so a relay would not help.
                    if type(error) not in {VaultUnreachable, HostKeyError}:
                        raise
                    self._give_up_direct_route(error)

            return run_agent(location, RelayedRoute(self.repository), task, result)

    def _direct_route(self) -> DirectRoute | None:
        """Return the route on which the node logs in to the vault's host, or None if there is none."""
        node = self.directory.node
        settings = self.repository.repository

        if self._vault_host in _relayed_hosts.get(node, ()):
            reason = "was out of its reach for another volume"
        else:
            reason = why_not_direct(settings.url, settings.ssh)

        if settings.ssh.volume_key and not reason:
            return DirectRoute(self.repository, settings.ssh.volume_key)

        _log.info("relaying the data of %s: vault %s %s", node.name, self.repository.name, reason)
        return None

    def _wait_for_slot(self) -> Slot | None:
        """Count the node's connection to the vault's host. Return None if the account has none to spare."""
        settings = self.repository.repository

        slot = ConnectionBudget(settings.url).wait_for_node(settings.purpose)
        if slot is None:
            _log.info("relaying the data of %s: all connections for nodes are in use", self.directory.node.name)
        return slot

    def _give_up_direct_route(self, error: VaultUnreachable) -> None:
        node = self.directory.node
        hosts = _relayed_hosts.setdefault(node, set())
        if self._vault_host in hosts:  # a concurrent transfer has warned
            return

        hosts.add(self._vault_host)
        problem = f"{node.name} cannot use the vault, so the data passes through drkit"
        self.warn(f"{problem}: {error.message}; to see what would avoid that: drkit check")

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
