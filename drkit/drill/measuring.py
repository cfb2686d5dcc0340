"""The measurement during a drill: probe connections, the prober process and the cluster watcher."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill.asking import askings
from drkit.drill.probes import prober
from drkit.drill.probes.ways import Ways
from drkit.drill.watch import wait_events
from drkit.drill.watch.watcher import Watcher
from drkit.errors import ClusterBusy, ProberFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from drkit.cluster.kube import Watching
    from drkit.cluster.server import InPod
    from drkit.drill.asking import Known
    from drkit.drill.probes.prober import Prober
    from drkit.drill.record import Recorder
    from drkit.drill.values import Probe
    from drkit.providers.port import TargetHealth

_WATCH_SECONDS = 30.0


@dataclass(frozen=True)
class Seen:
    """The conditions for a drill to continue: the prober is running and the lease is held."""

    prober: Prober
    lost: Callable[[], str]

    def see(self) -> None:
        """Raise ``ProberFailed`` if the prober has exited, or ``ClusterBusy`` if the lease is lost."""
        self.prober.see()
        if reason := self.lost():
            raise ClusterBusy(f"the drill lost the cluster's Lease: {reason}")


@dataclass(frozen=True)
class Measuring:
    """The probes and watchers of a drill, started and stopped together.

    Attributes:
        apis: one client per API server.
        targets: returns the load balancer's health checks, if available.
        poll_interval: seconds between calls to ``targets``.
        lease_lost: returns how the lease was lost, or an empty string.
        instances: the PostgreSQL instances whose wait events are recorded, each with its cluster's name.
    """

    probes: Sequence[Probe]
    known: Known
    apis: Sequence[Watching]
    targets: Callable[[], Iterable[TargetHealth]] | None
    every: float
    lost: Callable[[], str]
    instances: Sequence[tuple[str, InPod]]

    @contextmanager
    def __call__(self, recorder: Recorder) -> Iterator[Seen]:
        """Probe and watch for the duration of the context.

        Raises:
            ProberFailed: the prober or a watch did not start.
            PreflightFailed: there is no route to a probe's endpoint.
        """
        with ExitStack() as stack:
            watcher = stack.enter_context(Watcher(recorder, self.apis, self.targets, self.every))
            stack.enter_context(wait_events.sampling(recorder, self.instances))
            tunnels = stack.enter_context(Ways())
            configs = askings(self.probes, self.known, tunnels)
            running = stack.enter_context(prober.start(recorder.path, recorder.start, configs, tunnels))
            missing = watcher.missing(_WATCH_SECONDS)
            if missing:
                raise ProberFailed(f"watches did not start within {_WATCH_SECONDS:.0f} s: {', '.join(missing)}")
            yield Seen(running, self.lost)
