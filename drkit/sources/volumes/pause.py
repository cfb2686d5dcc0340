"""The pause of an application: its hooks and its ``stop``, once around its dumps and the last read of its files.

Both are set for volumes, but apply to their namespace. The hooks come first, because a stopped pod runs no command.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from drkit.cluster.kube.api import Object
from drkit.cluster.workloads.cluster_pods import belongs_to
from drkit.common.errors import SourceFailed
from drkit.common.values import Ref
from drkit.config.volume_section import VolumeHooks
from drkit.sources.interfaces.source import AfterHook, Source
from drkit.sources.volumes.hooks import quiet_moment
from drkit.sources.volumes.source import ClaimSource
from drkit.sources.volumes.stop_pods import stopped_pods


def find_pauses(sources: Iterable[Source]) -> list[ApplicationPause]:
    """Return a pause for each namespace in which one of these volumes has hooks or ``stop``."""
    by_namespace = defaultdict(list)
    for source in sources:
        if isinstance(source, ClaimSource):
            by_namespace[source.claim.namespace].append(source)

    pauses = (ApplicationPause(volumes) for volumes in by_namespace.values())
    return [pause for pause in pauses if pause.sources]


@dataclass(frozen=True)
class ApplicationPause:
    """The ``Pause`` of the volumes in one namespace."""

    volumes: Sequence[ClaimSource]

    @property
    def sources(self) -> set[str]:
        return {volume.name for volume in self.volumes if volume.hooks or volume.stop}

    @contextmanager
    def hold(self, warn: Callable[[str], None]) -> Iterator[list[AfterHook]]:
        with ExitStack() as stack:
            after_hooks = []
            for hooks, volumes in self._distinct_hooks():
                accesses = [volume.access for volume in volumes]
                if after_hook := stack.enter_context(quiet_moment(volumes[0].api, accesses, hooks)):
                    after_hooks.append(after_hook)

            if any(volume.stop for volume in self.volumes):
                self._stop(stack, self.volumes, warn, servers=False)

            yield after_hooks

    @contextmanager
    def hold_servers(self, warn: Callable[[str], None]) -> Iterator[None]:
        with ExitStack() as stack:
            if volumes := [volume for volume in self.volumes if volume.stop]:
                self._stop(stack, volumes, warn, servers=True)

            yield

    def _distinct_hooks(self) -> Iterator[tuple[VolumeHooks, list[ClaimSource]]]:
        """Yield each pair of hooks once, with its volumes. Those of database servers come last."""
        volumes_by_hooks: dict[tuple[Ref | None, VolumeHooks], list[ClaimSource]] = defaultdict(list)
        for volume in sorted(self.volumes, key=lambda volume: bool(volume.dumps)):
            if volume.hooks:
                volumes_by_hooks[volume.hooks_from, volume.hooks].append(volume)

        for (_workload, hooks), volumes in volumes_by_hooks.items():
            yield hooks, volumes

    def _stop(
        self, stack: ExitStack, volumes: Sequence[ClaimSource], warn: Callable[[str], None], *, servers: bool
    ) -> None:
        """Stop the database servers of these volumes, or their other pods, until ``stack`` ends.

        If that fails, a doubtful backup is still better than none.
        """
        first = volumes[0]
        try:
            pods = [pod for volume in volumes for pod in volume.access.workload_pods()]
            stack.enter_context(stopped_pods([pod for pod in pods if self._is_server(pod) == servers], first.node))
        except SourceFailed as error:
            warn(f"{first.claim.namespace}: {error.message}")

    def _is_server(self, pod: Object) -> bool:
        return any(belongs_to(pod, server) for volume in self.volumes for server in volume.servers)
