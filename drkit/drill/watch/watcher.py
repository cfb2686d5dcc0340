"""The cluster watcher of a drill, with a thread per resource, API server and load balancer."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, Self

from drkit.drill.watch.follow import KINDS, Followed, balancer
from drkit.drill.watch.servers import Servers
from drkit.drill.watch.telling import Teller

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from types import TracebackType

    from drkit.cluster.kube import Watching
    from drkit.drill.record import Recorder
    from drkit.providers.port import TargetHealth

_PATIENCE = 5.0
_BALANCER = "load balancer"


class Watcher:
    """A context manager that records cluster changes. It never raises into the drill.

    Changes are recorded as the API reports them. Those found after an API outage or by polling the load balancer carry
    their time uncertainty. Watching resumes within about a second after the API returns.

    Args:
        apis: clients with short timeouts for one or more API servers, the preferred one first.
        targets: returns the health of the load balancer's targets, if there is a load balancer.
        interval: seconds between load balancer polls. Hetzner allows 3600 requests per hour.
    """

    def __init__(
        self,
        recorder: Recorder,
        apis: Sequence[Watching],
        targets: Callable[[], Iterable[TargetHealth]] | None = None,
        every: float = 2.0,
    ) -> None:
        writer = Teller(recorder)
        self._servers = Servers(apis, writer)
        self._begun = {kind.name: threading.Event() for kind in KINDS}
        self._threads = [
            threading.Thread(
                target=Followed(kind, self._servers, writer, self._begun[kind.name]).run,
                name=f"follow {kind.name}",
                daemon=True,
            )
            for kind in KINDS
        ]
        if targets is not None:
            synced = self._begun[_BALANCER] = threading.Event()
            arguments = (targets, every, writer, self._servers.stopped, synced)
            self._threads.append(threading.Thread(target=balancer, args=arguments, name=_BALANCER, daemon=True))

    def missing(self, seconds: float) -> tuple[str, ...]:
        """Wait for the first list of every resource, and return the names of those that timed out."""
        deadline = time.monotonic() + seconds
        return tuple(name for name, synced in self._begun.items() if not synced.wait(max(0.0, deadline - time.monotonic())))

    def __enter__(self) -> Self:
        self._servers.start()
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._servers.close()
        deadline = time.monotonic() + _PATIENCE
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
