"""The API servers that can be asked, and which of them answer.

Each is asked for one small object, every ``EVERY`` seconds, which it has to read from the datastore: one that has lost
its quorum serves old answers and no changes. One that was silent for ``SILENCE`` seconds is lost, and what is watched
there is cut off; the first answer brings it back.
"""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

from drkit.drill.record import API_BACK, API_LOST
from drkit.drill.watch.changes import Change
from drkit.errors import DrkitError, KubeRefused

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.cluster.kube import Watch, Watching
    from drkit.drill.watch.telling import Teller

EVERY = 0.5
SILENCE = 2.5
_LOOK = 0.1
_ASKED = "/api/v1/namespaces/kube-system"
_TROUBLE = 500
"""Statuses from here on mean that the server is unhealthy. Lower ones count as a response."""


class Server:
    """The observed state of one API server. ``last_response`` is a monotonic time."""

    def __init__(self, api: Watching) -> None:
        self.api = api
        self.heard = time.monotonic()
        self.answers: bool | None = None
        """None until the first response or timeout."""
        self.said = ""
        self.held: set[Held] = set()


class Held:
    """An open watch, which is aborted when its server is lost."""

    def __init__(self, server: Server, watch: Watch) -> None:
        self._server, self._watch = server, watch
        self._heard: float | None = None

    def cut(self) -> None:
        """Abort the watch. The caller holds the pool's lock."""
        if self._heard is None:
            self._heard = self._server.heard
        self._watch.cut()

    @property
    def heard(self) -> float:
        """The monotonic time of the server's last response during this watch.

        The value is frozen on abort, because the server may return before the watching thread notices.
        """
        return self._server.heard if self._heard is None else self._heard


class Servers:
    """The API servers of one cluster and their health. Thread-safe.

    Each server is polled for a small object that it must read from the datastore, because a server without quorum keeps
    serving stale data and no changes. After ``SILENCE_SECONDS`` without a response, the server counts as lost and its
    watches are aborted. The next response brings it back.

    Args:
        apis: clients with short timeouts, the preferred one first.
    """

    def __init__(self, apis: Sequence[Watching], teller: Teller) -> None:
        self._servers = [Server(api) for api in apis]
        self._teller = teller
        self._changed = threading.Condition()
        self.stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._ask, args=(server,), name=f"ping {server.api.server}", daemon=True)
            for server in self._servers
        ]
        self._threads.append(threading.Thread(target=self._oversee, name="API monitor", daemon=True))

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        """Abort all watches and stop polling."""
        self.stopped.set()
        with self._changed:
            for server in self._servers:
                self._cut(server)
            self._changed.notify_all()

    def choose(self, avoided: Server | None) -> Server | None:
        """Wait for an available server, preferably not ``avoided``. Return None once the pool is closed."""
        with self._changed:
            while not self.stopped.is_set():
                available = [server for server in self._servers if server.answers is not False]
                if available:
                    return next((server for server in available if server is not avoided), available[0])
                self._changed.wait()
        return None

    @contextmanager
    def holding(self, server: Server, watch: Watch) -> Iterator[Held]:
        """Abort the watch if its server is lost while the block runs."""
        tracked = Held(server, watch)
        with self._changed:
            server.held.add(tracked)
            if server.answers is False or self.stopped.is_set():
                tracked.cut()
        try:
            yield tracked
        finally:
            with self._changed:
                server.held.discard(tracked)

    def _ask(self, server: Server) -> None:
        while not self.stopped.is_set():
            try:
                server.api.get(_ASKED)
            except KubeRefused as error:
                self._heard(server, error.said, well=error.status < _TROUBLE)
            except DrkitError as error:
                self._heard(server, error.message, well=False)
            except KeyboardInterrupt:
                return  # drkit is shutting down
            except Exception as error:  # noqa: BLE001 - the drill must continue without this server
                self._heard(server, repr(error), well=False)
            else:
                self._heard(server, "", well=True)
            self.stopped.wait(EVERY)

    def _heard(self, server: Server, said: str, *, well: bool) -> None:
        with self._changed:
            server.said = said
            if not well or self.stopped.is_set():
                return
            was_responsive, server.answers, server.heard = server.answers, True, time.monotonic()
            self._changed.notify_all()
        if was_responsive is False:
            self._teller.tell([Change(API_BACK, server.api.server)])

    def _oversee(self) -> None:
        """Mark silent servers as lost. This has its own thread, because the polling threads may block."""
        while not self.stopped.wait(_LOOK):
            for server in self._servers:
                with self._changed:
                    silence = time.monotonic() - server.heard
                    if server.answers is False or silence <= SILENCE:
                        continue
                    server.answers = False
                    self._cut(server)
                    message = server.said
                self._teller.tell([Change(API_LOST, server.api.server, {"said": message} if message else {})], silence)

    @staticmethod
    def _cut(server: Server) -> None:
        for tracked in server.held:
            tracked.cut()
