"""The threads that watch resources, API servers and the load balancer during a drill."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from typing import Self

from drkit.cluster.kube.api import Object, Watch, WatchableApi
from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.network import SliceView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import PostgresView
from drkit.common.errors import DrkitError, KubeExpired, KubeRefused, KubeUnreachable
from drkit.drill import object_changes
from drkit.drill.object_changes import ChangeWriter, ClusterChange, diff_views
from drkit.drill.record import API_LOST, API_RESTORED, Recorder
from drkit.providers.base import TargetHealth

_JOIN_TIMEOUT_SECONDS = 5.0
_BALANCER = "load balancer"

POLL_SECONDS = 0.5
_RETRY_SECONDS = 0.2
_REFUSED_RETRY_SECONDS = 2.0
_WATCH_REFUSED_STATUSES = frozenset({403, 405})

PING_SECONDS = 0.5
SILENCE_SECONDS = 2.5
_MONITOR_SECONDS = 0.1
_PING_PATH = "/api/v1/namespaces/kube-system"


class ClusterWatcher:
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
        apis: Sequence[WatchableApi],
        targets: Callable[[], Iterable[TargetHealth]] | None = None,
        interval: float = 2.0,
    ) -> None:
        writer = ChangeWriter(recorder)
        self._servers = ApiServerPool(apis, writer)
        self._synced = {kind: threading.Event() for kind in WATCHED_KINDS}
        self._threads = [
            threading.Thread(
                target=KindWatcher(kind, self._servers, writer, self._synced[kind]).run,
                name=f"follow {kind}",
                daemon=True,
            )
            for kind in WATCHED_KINDS
        ]
        if targets is not None:
            synced = self._synced[_BALANCER] = threading.Event()
            arguments = (targets, interval, writer, self._servers.stopped, synced)
            self._threads.append(
                threading.Thread(target=poll_load_balancer, args=arguments, name=_BALANCER, daemon=True)
            )

    def wait_for_sync(self, seconds: float) -> tuple[str, ...]:
        """Wait for the first list of every resource, and return the names of those that timed out."""
        deadline = time.monotonic() + seconds
        return tuple(
            name for name, synced in self._synced.items() if not synced.wait(max(0.0, deadline - time.monotonic()))
        )

    def __enter__(self) -> Self:
        self._servers.start()
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._servers.close()
        deadline = time.monotonic() + _JOIN_TIMEOUT_SECONDS
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))


WATCHED_KINDS: dict[str, type[ObjectView]] = {
    "nodes": NodeView,
    "pods": PodView,
    "endpointslices": SliceView,
    "clusters.postgresql.cnpg.io": PostgresView,
}


class WatchedServer:
    """The observed state of one API server. ``last_response`` is a monotonic time."""

    def __init__(self, api: WatchableApi) -> None:
        self.api = api
        self.last_response = time.monotonic()
        self.responsive: bool | None = None
        """None until the first response or timeout."""
        self.last_error = ""
        self.watches: set[TrackedWatch] = set()


class ApiServerPool:
    """The API servers of one cluster and their health. Thread-safe.

    Each server is polled for a small object that it must read from the datastore, because a server without quorum keeps
    serving stale data and no changes. After ``SILENCE_SECONDS`` without a response, the server counts as lost and its
    watches are aborted. The next response brings it back.

    Args:
        apis: clients with short timeouts, the preferred one first.
    """

    def __init__(self, apis: Sequence[WatchableApi], writer: ChangeWriter) -> None:
        self._servers = [WatchedServer(api) for api in apis]
        self._writer = writer
        self._changed = threading.Condition()
        self.stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._ping, args=(server,), name=f"ping {server.api.server}", daemon=True)
            for server in self._servers
        ]
        self._threads.append(threading.Thread(target=self._monitor, name="API monitor", daemon=True))

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        """Abort all watches and stop polling."""
        self.stopped.set()
        with self._changed:
            for server in self._servers:
                self._abort_watches(server)
            self._changed.notify_all()

    def choose(self, avoided: WatchedServer | None) -> WatchedServer | None:
        """Wait for an available server, preferably not ``avoided``. Return None once the pool is closed."""
        with self._changed:
            while not self.stopped.is_set():
                available = [server for server in self._servers if server.responsive is not False]
                if available:
                    return next((server for server in available if server is not avoided), available[0])
                self._changed.wait()
        return None

    @contextmanager
    def track(self, server: WatchedServer, watch: Watch) -> Iterator[TrackedWatch]:
        """Abort the watch if its server is lost while the block runs."""
        tracked = TrackedWatch(server, watch)
        with self._changed:
            server.watches.add(tracked)
            if server.responsive is False or self.stopped.is_set():
                tracked.abort()
        try:
            yield tracked
        finally:
            with self._changed:
                server.watches.discard(tracked)

    def _ping(self, server: WatchedServer) -> None:
        while not self.stopped.is_set():
            try:
                server.api.get(_PING_PATH)
            except KubeRefused as error:
                self._record_ping(server, error.server_message, healthy=error.status < HTTPStatus.INTERNAL_SERVER_ERROR)
            except DrkitError as error:
                self._record_ping(server, error.message, healthy=False)
            except KeyboardInterrupt:
                return  # drkit is shutting down
            except Exception as error:  # noqa: BLE001 - the drill must continue without this server
                self._record_ping(server, repr(error), healthy=False)
            else:
                self._record_ping(server, "", healthy=True)
            self.stopped.wait(PING_SECONDS)

    def _record_ping(self, server: WatchedServer, message: str, *, healthy: bool) -> None:
        with self._changed:
            server.last_error = message
            if not healthy or self.stopped.is_set():
                return
            was_responsive = server.responsive
            server.responsive = True
            server.last_response = time.monotonic()
            self._changed.notify_all()
        if was_responsive is False:
            self._writer.write([ClusterChange(API_RESTORED, server.api.server)])

    def _monitor(self) -> None:
        """Mark silent servers as lost. This has its own thread, because the polling threads may block."""
        while not self.stopped.wait(_MONITOR_SECONDS):
            for server in self._servers:
                with self._changed:
                    silence = time.monotonic() - server.last_response
                    if server.responsive is False or silence <= SILENCE_SECONDS:
                        continue
                    server.responsive = False
                    self._abort_watches(server)
                    message = server.last_error
                self._writer.write(
                    [ClusterChange(API_LOST, server.api.server, {"message": message} if message else {})], silence
                )

    @staticmethod
    def _abort_watches(server: WatchedServer) -> None:
        for tracked in server.watches:
            tracked.abort()


class KindWatcher:
    """The list-and-watch loop for one resource.

    The resource is listed again whenever the watch ends, and polled if watching is forbidden. Changes found by listing
    are recorded with their time uncertainty.

    Args:
        synced: set after the first list. Changes are recorded from then on.
    """

    def __init__(self, kind: str, servers: ApiServerPool, writer: ChangeWriter, synced: threading.Event) -> None:
        self._kind = kind
        self._servers = servers
        self._writer = writer
        self._synced = synced
        self._view_type = WATCHED_KINDS[kind]
        self._path = self._view_type.resource.path
        self._views: object_changes.Views = {}
        self._known_until = 0.0
        """The monotonic time up to which all changes are known."""

    def run(self) -> None:
        """Watch until the server pool is closed. Never raises."""
        avoided: WatchedServer | None = None
        polling = False
        while (server := self._servers.choose(avoided)) is not None:
            avoided = server
            pause = POLL_SECONDS if polling else _RETRY_SECONDS
            try:
                if polling:
                    self._poll(server)
                else:
                    self._list_and_watch(server)
                    avoided = None
            except KubeExpired:
                avoided = None
            except KubeRefused as error:
                if error.status == HTTPStatus.NOT_FOUND and not self._views:
                    self._synced.set()  # the cluster has no such kind
                    return
                self._writer.report_error(self._kind, error.message)
                polling = polling or error.status in _WATCH_REFUSED_STATUSES
                pause = _REFUSED_RETRY_SECONDS
            except KubeUnreachable:
                pass  # the server pool reports lost servers
            except DrkitError as error:
                self._writer.report_error(self._kind, error.message)
            except KeyboardInterrupt:
                return  # drkit is shutting down
            except Exception as error:  # noqa: BLE001 - the drill must continue
                self._writer.report_error(self._kind, repr(error))
            self._servers.stopped.wait(pause)

    def _list_and_watch(self, server: WatchedServer) -> None:
        listed: object_changes.Views = {}
        version = ""
        for page in server.api.pages(self._path):
            listed |= self._to_views(page["items"])
            version = str(page["metadata"].get("resourceVersion", ""))
        self._apply_list(listed)
        with server.api.watch(self._path, version) as watch, self._servers.track(server, watch) as tracked:
            self._writer.clear_error(self._kind)
            try:
                for event_type, obj in watch.changes():
                    view = self._view_type.of(obj)
                    if event_type == "DELETED":
                        after = {name: other for name, other in self._views.items() if name != str(view.ref)}
                    else:
                        after = {**self._views, str(view.ref): view}
                    self._apply_change(after)
            finally:
                # A silent watch proves that nothing changed only while its server responded.
                self._known_until = max(self._known_until, tracked.last_response)

    def _poll(self, server: WatchedServer) -> None:
        started = time.monotonic()
        self._apply_list(self._to_views(server.api.get(f"{self._path}?resourceVersion=0").get("items") or ()), started)

    def _to_views(self, items: Iterable[Object]) -> object_changes.Views:
        return {str(view.ref): view for view in map(self._view_type.of, items)}

    def _apply_list(self, listed: object_changes.Views, as_of: float | None = None) -> None:
        """Store a list result and, except for the first, record the changes with their uncertainty."""
        now = time.monotonic()
        if self._synced.is_set():
            self._writer.write(diff_views(self._views, listed), now - self._known_until)
        self._views = listed
        self._known_until = now if as_of is None else as_of
        self._synced.set()

    def _apply_change(self, after: object_changes.Views) -> None:
        self._writer.write(diff_views(self._views, after))
        self._views = after
        self._known_until = time.monotonic()


def poll_load_balancer(
    fetch: Callable[[], Iterable[TargetHealth]],
    interval: float,
    writer: ChangeWriter,
    stopped: threading.Event,
    synced: threading.Event,
) -> None:
    """Record changes in target health every ``interval`` seconds until ``stopped``. Never raises.

    ``synced`` is set after the first successful ``fetch``.
    """
    known_until = 0.0
    previous = object_changes.Views()
    while not stopped.is_set():
        now = time.monotonic()
        try:
            current = object_changes.target_views(fetch())
        except DrkitError as error:
            writer.report_error(_BALANCER, error.message)
        except KeyboardInterrupt:
            return  # drkit is shutting down
        except Exception as error:  # noqa: BLE001 - the drill must continue
            writer.report_error(_BALANCER, repr(error))
        else:
            if synced.is_set():
                writer.write(diff_views(previous, current), time.monotonic() - known_until)
            writer.clear_error(_BALANCER)
            previous = current
            known_until = now
            synced.set()
        stopped.wait(max(0.0, interval - (time.monotonic() - now)))


class TrackedWatch:
    """An open watch, which is aborted when its server is lost."""

    def __init__(self, server: WatchedServer, watch: Watch) -> None:
        self._server = server
        self._watch = watch
        self._last_response: float | None = None

    def abort(self) -> None:
        """Abort the watch. The caller holds the pool's lock."""
        if self._last_response is None:
            self._last_response = self._server.last_response
        self._watch.abort()

    @property
    def last_response(self) -> float:
        """The monotonic time of the server's last response during this watch.

        The value is frozen on abort, because the server may return before the watching thread notices.
        """
        return self._server.last_response if self._last_response is None else self._last_response
