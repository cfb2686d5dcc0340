"""The threads that watch resources, API servers and the load balancer during a drill.

``ClusterWatcher`` starts them all:

- One ``KindWatcher`` for each kind of object lists and watches it on one of the API servers.
- The ``ApiServerPool`` pings every API server. When one falls silent, the pool aborts the watches on it, and the
  watchers move to another.
- ``poll_load_balancer`` asks the provider for the health of the load balancer's targets.

The judge explains outages by the times of changes, so no change may claim a more exact time than was observed. Each
watcher therefore keeps the time up to which it knows all changes. A change that a watch delivers is recorded as
happening now. A change that is found by comparing two lists happened between that time and now, and is recorded with
this *uncertainty*.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from typing import Self

from drkit.availability.drill.object_changes import ChangeWriter, ClusterChange, Views, diff_views, target_views
from drkit.availability.drill.record import API_LOST, API_RESTORED, EventDetails, Recorder
from drkit.cluster.kube.api import Object, Watch, WatchableApi
from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.network import SliceView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import PostgresView
from drkit.common.errors import DrkitError, KubeExpired, KubeRefused, KubeUnreachable
from drkit.target.providers.base import TargetHealth

WATCHED_KINDS: dict[str, type[ObjectView]] = {
    "nodes": NodeView,
    "pods": PodView,
    "endpointslices": SliceView,
    "clusters.postgresql.cnpg.io": PostgresView,
}
_BALANCER = "load balancer"
_JOIN_TIMEOUT_SECONDS = 5.0

POLL_SECONDS = 0.5
"""The interval between lists of a kind that drkit may not watch."""
_RETRY_SECONDS = 0.2
_REFUSED_RETRY_SECONDS = 2.0
_WATCH_REFUSED_STATUSES: frozenset[int] = frozenset({HTTPStatus.FORBIDDEN, HTTPStatus.METHOD_NOT_ALLOWED})

PING_SECONDS = 0.5
SILENCE_SECONDS = 2.5
"""How long an API server may leave pings unanswered before it counts as lost."""
_MONITOR_SECONDS = 0.1
_PING_PATH = "/api/v1/namespaces/kube-system"


class ClusterWatcher:
    """A context manager that records cluster changes. It never raises into the drill.

    After an outage of the API, watching resumes within about a second.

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
        self._synced: dict[str, threading.Event] = {}
        self._threads: list[threading.Thread] = []

        for kind in WATCHED_KINDS:
            self._synced[kind] = threading.Event()
            watcher = KindWatcher(kind, self._servers, writer, self._synced[kind])
            self._threads.append(threading.Thread(target=watcher.run, name=f"follow {kind}", daemon=True))

        if targets is not None:
            self._synced[_BALANCER] = threading.Event()
            arguments = (targets, interval, writer, self._servers.stopped, self._synced[_BALANCER])
            poller = threading.Thread(target=poll_load_balancer, args=arguments, name=_BALANCER, daemon=True)
            self._threads.append(poller)

    def wait_for_sync(self, seconds: float) -> tuple[str, ...]:
        """Wait for the first list of every resource, and return the names of those that timed out."""
        deadline = time.monotonic() + seconds
        return tuple(name for name, synced in self._synced.items() if not synced.wait(_seconds_until(deadline)))

    def __enter__(self) -> Self:
        self._servers.start()
        for thread in self._threads:
            thread.start()

        return self

    def __exit__(self, *_: object) -> None:
        self._servers.close()

        deadline = time.monotonic() + _JOIN_TIMEOUT_SECONDS
        for thread in self._threads:
            thread.join(_seconds_until(deadline))


class WatchedApiServer:
    """The observed state of one API server. It changes only under the pool's lock.

    Attributes:
        last_response: the monotonic time of the last successful ping.
        is_lost: whether that is more than ``SILENCE_SECONDS`` ago.
        last_error: the error of the last ping, or an empty string.
    """

    def __init__(self, api: WatchableApi) -> None:
        self.api = api
        self.last_response = time.monotonic()
        self.is_lost = False
        self.last_error = ""
        self.watches: set[TrackedWatch] = set()

    def abort_watches(self) -> None:
        for tracked in self.watches:
            tracked.abort()


class TrackedWatch:
    """An open watch, which is aborted when its API server is lost."""

    def __init__(self, server: WatchedApiServer, watch: Watch) -> None:
        self._server = server
        self._watch = watch
        self._response_before_abort: float | None = None

    def abort(self) -> None:
        """Abort the watch. The caller holds the pool's lock."""
        if self._response_before_abort is None:
            self._response_before_abort = self._server.last_response

        self._watch.abort()

    @property
    def last_response(self) -> float:
        """The monotonic time of the API server's last response during this watch.

        The value is frozen on abort, because the API server may return before the watching thread notices.
        """
        if self._response_before_abort is None:
            return self._server.last_response

        return self._response_before_abort


class ApiServerPool:
    """The API servers of one cluster and their health. Thread-safe.

    A quiet watch does not show that nothing happens: an API server without quorum keeps serving stale data and no
    changes. So a ping asks for a small object that must be read from the datastore. After ``SILENCE_SECONDS`` without
    a response, the API server counts as lost and its watches are aborted. The next response brings it back.

    Args:
        apis: clients with short timeouts, the preferred one first.
    """

    def __init__(self, apis: Sequence[WatchableApi], writer: ChangeWriter) -> None:
        self._servers = [WatchedApiServer(api) for api in apis]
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
        """Abort all watches and stop the pings."""
        self.stopped.set()

        with self._changed:
            for server in self._servers:
                server.abort_watches()
            self._changed.notify_all()

    def choose(self, avoided: WatchedApiServer | None) -> WatchedApiServer | None:
        """Wait for an API server that is not lost, preferably not ``avoided``. Return None once the pool is closed."""
        with self._changed:
            while not self.stopped.is_set():
                available = [server for server in self._servers if not server.is_lost]
                preferred = [server for server in available if server is not avoided]
                if preferred:
                    return preferred[0]
                if available:
                    return available[0]

                self._changed.wait()

        return None

    @contextmanager
    def track(self, server: WatchedApiServer, watch: Watch) -> Iterator[TrackedWatch]:
        """Abort the watch if its API server is lost, or the pool is closed, before the block ends."""
        tracked = TrackedWatch(server, watch)
        with self._changed:
            server.watches.add(tracked)
            if server.is_lost or self.stopped.is_set():
                tracked.abort()

        try:
            yield tracked
        finally:
            with self._changed:
                server.watches.discard(tracked)

    def _ping(self, server: WatchedApiServer) -> None:
        while not self.stopped.is_set():
            try:
                server.api.get(_PING_PATH)
            except KubeRefused as error:
                # A status such as 403 is still an answer. Only 5xx means that the API server cannot do its work.
                is_client_error = error.status < HTTPStatus.INTERNAL_SERVER_ERROR
                self._record_ping(server, error.server_message, healthy=is_client_error)
            except DrkitError as error:
                self._record_ping(server, error.message, healthy=False)
            except KeyboardInterrupt:
                return  # drkit is shutting down
            except Exception as error:  # noqa: BLE001 - the drill must continue without this API server
                self._record_ping(server, repr(error), healthy=False)
            else:
                self._record_ping(server, "", healthy=True)

            self.stopped.wait(PING_SECONDS)

    def _record_ping(self, server: WatchedApiServer, message: str, *, healthy: bool) -> None:
        with self._changed:
            server.last_error = message
            if not healthy or self.stopped.is_set():
                return

            was_lost = server.is_lost
            server.is_lost = False
            server.last_response = time.monotonic()
            self._changed.notify_all()

        if was_lost:
            self._writer.write([ClusterChange(API_RESTORED, server.api.server)])

    def _monitor(self) -> None:
        """Look for silent API servers. This has its own thread, because a ping may block."""
        while not self.stopped.wait(_MONITOR_SECONDS):
            for server in self._servers:
                self._mark_lost_if_silent(server)

    def _mark_lost_if_silent(self, server: WatchedApiServer) -> None:
        with self._changed:
            silent_seconds = time.monotonic() - server.last_response
            if server.is_lost or silent_seconds <= SILENCE_SECONDS:
                return

            server.is_lost = True
            server.abort_watches()
            details = EventDetails(message=server.last_error)

        self._writer.write([ClusterChange(API_LOST, server.api.server, details)], within=silent_seconds)


class KindWatcher:
    """The list-and-watch loop for one kind of object.

    The objects are listed again whenever the watch ends, and polled if watching is forbidden.

    Args:
        kind: a key of ``WATCHED_KINDS``.
        synced: set after the first list. Changes are recorded from then on.
    """

    def __init__(self, kind: str, servers: ApiServerPool, writer: ChangeWriter, synced: threading.Event) -> None:
        self._kind = kind
        self._servers = servers
        self._writer = writer
        self._synced = synced
        self._view_type = WATCHED_KINDS[kind]
        self._path = self._view_type.resource.path

        self._views: Views = {}
        self._known_until = 0.0
        """The monotonic time up to which all changes are known."""

    def run(self) -> None:
        """Watch until the pool of API servers is closed. Never raises."""
        avoided: WatchedApiServer | None = None
        must_poll = False

        while server := self._servers.choose(avoided):
            # The next round prefers another API server, unless the watch on this one ends normally or expires.
            avoided = server
            pause = POLL_SECONDS if must_poll else _RETRY_SECONDS

            try:
                if must_poll:
                    self._poll(server)
                else:
                    self._list_and_watch(server)
                    avoided = None
            except KubeExpired:  # a subclass of KubeRefused: the resource version is too old, so list again
                avoided = None
            except KubeRefused as error:
                if error.status == HTTPStatus.NOT_FOUND and not self._views:
                    self._synced.set()  # the cluster has no such kind
                    return

                self._writer.report_error(self._kind, error.message)
                must_poll = must_poll or error.status in _WATCH_REFUSED_STATUSES
                pause = _REFUSED_RETRY_SECONDS
            except KubeUnreachable:
                pass  # the pool reports lost API servers
            except DrkitError as error:
                self._writer.report_error(self._kind, error.message)
            except KeyboardInterrupt:
                return  # drkit is shutting down
            except Exception as error:  # noqa: BLE001 - the drill must continue
                self._writer.report_error(self._kind, repr(error))

            self._servers.stopped.wait(pause)

    def _list_and_watch(self, server: WatchedApiServer) -> None:
        listed: Views = {}
        version = ""
        for page in server.api.pages(self._path):
            listed |= self._to_views(page["items"])
            version = str(page["metadata"].get("resourceVersion", ""))
        self._apply_list(listed)

        with server.api.watch(self._path, version) as watch, self._servers.track(server, watch) as tracked:
            self._writer.clear_error(self._kind)
            try:
                for event_type, document in watch.changes():
                    self._apply_change(event_type, self._view_type.of(document))
            finally:
                # A quiet watch proves that nothing changed, but only for as long as its API server answered pings.
                self._known_until = max(self._known_until, tracked.last_response)

    def _poll(self, server: WatchedApiServer) -> None:
        started = time.monotonic()
        # With resourceVersion=0, the API server may answer from its cache.
        response = server.api.get(f"{self._path}?resourceVersion=0")

        listed = self._to_views(response.get("items") or ())
        self._apply_list(listed, as_of=started)

    def _to_views(self, items: Iterable[Object]) -> Views:
        return {str(view.ref): view for view in map(self._view_type.of, items)}

    def _apply_list(self, listed: Views, as_of: float | None = None) -> None:
        """Store a list result and, except for the first, record the changes with their uncertainty.

        Args:
            as_of: the monotonic time up to which the list is taken to be current; None for now.
        """
        now = time.monotonic()
        if self._synced.is_set():
            self._writer.write(diff_views(self._views, listed), within=now - self._known_until)

        self._views = listed
        self._known_until = now if as_of is None else as_of
        self._synced.set()

    def _apply_change(self, event_type: str, view: ObjectView) -> None:
        updated = dict(self._views)
        if event_type == "DELETED":
            updated.pop(str(view.ref), None)
        else:
            updated[str(view.ref)] = view

        self._writer.write(diff_views(self._views, updated))
        self._views = updated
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
    previous: Views = {}

    while not stopped.is_set():
        started = time.monotonic()
        try:
            current = target_views(fetch())
        except DrkitError as error:
            writer.report_error(_BALANCER, error.message)
        except KeyboardInterrupt:
            return  # drkit is shutting down
        except Exception as error:  # noqa: BLE001 - the drill must continue
            writer.report_error(_BALANCER, repr(error))
        else:
            if synced.is_set():
                writer.write(diff_views(previous, current), within=time.monotonic() - known_until)
            writer.clear_error(_BALANCER)

            previous = current
            known_until = started
            synced.set()

        stopped.wait(_seconds_until(started + interval))


def _seconds_until(deadline: float) -> float:
    return max(0.0, deadline - time.monotonic())
