"""Sampling of what PostgreSQL sessions wait for during a drill.

A probe that times out cannot tell a dead PostgreSQL server from one whose commits wait for a standby.
``pg_stat_activity`` can, so it is queried on every instance once a second. A wait is recorded, with its duration, when
it no longer appears there.
"""

from __future__ import annotations

import json
import os
import select
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from drkit.availability.drill import record
from drkit.availability.drill.object_changes import ChangeWriter, ClusterChange
from drkit.availability.drill.probes.database import DATABASE
from drkit.availability.drill.record import EventDetails
from drkit.cluster.kube import fields
from drkit.cluster.sql.pod_client import PodClient
from drkit.common.errors import DrkitError
from drkit.common.values import Ref

_SILENCE_SECONDS: Final = 10.0
"""Reconnect after this long without output, because a node that loses its power closes no connection."""
_RETRY_SECONDS: Final = 3.0
_POLL_MILLISECONDS: Final = 200
_MAX_SAMPLE_BYTES: Final = 64 * 1024

# A sample is one line of JSON, such as [{"clients": "probes", "event": "IPC:SyncRep", "seconds": 2.4}].
# Applications may run long queries at any time, so only their waits for a standby count.
_WAIT_EVENTS_QUERY: Final = f"""select coalesce(jsonb_agg(waits), '[]') from (
 select case when datname = '{DATABASE}' then '{record.PROBES}' else '{record.APPLICATIONS}' end as clients,
  wait_event_type || ':' || wait_event as event, extract(epoch from max(now() - query_start)) as seconds
 from pg_stat_activity
 where backend_type = 'client backend' and state = 'active' and query_start < now() - interval '1 second'
  and wait_event_type <> 'Client' and (datname = '{DATABASE}' or wait_event = 'SyncRep')
 group by 1, 2) waits"""  # noqa: S608 - constants


@contextmanager
def sample_wait_events(recorder: record.Recorder, instances: Iterable[tuple[Ref, PodClient]]) -> Iterator[None]:
    """Record what sessions wait for while the block runs.

    The sampler connects as superuser, so it gets a reserved slot when clients have used up the others.

    Args:
        instances: for each PostgreSQL instance, the name of its cluster and a client for its pod.
    """
    stop = threading.Event()
    threads: list[threading.Thread] = []
    for cluster, instance in instances:
        sampler = _WaitEventSampler(recorder, cluster, instance, stop)
        threads.append(threading.Thread(target=sampler.run, name=f"waits {instance.pod}", daemon=True))

    for thread in threads:
        thread.start()

    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join(_RETRY_SECONDS)


class _Wait(NamedTuple):
    """Which sessions wait (``probes`` or ``applications``), and for what (such as ``IPC:SyncRep``)."""

    clients: str
    event: str


class _WaitEventSampler:
    """Follows the waits on one PostgreSQL instance."""

    def __init__(self, recorder: record.Recorder, cluster: Ref, instance: PodClient, stop: threading.Event) -> None:
        self._writer = ChangeWriter(recorder)
        self._cluster = cluster
        self._instance = instance
        self._stop = stop

        self._has_sampled = False
        self._waiting_since: dict[_Wait, float] = {}
        """The monotonic start time of each wait in the last sample."""

    def run(self) -> None:
        """Sample until stopped, and reconnect after each failure."""
        while not self._stop.is_set():
            try:
                self._sample_until_disconnected()
            except (DrkitError, OSError, ValueError) as error:
                # Later failures are expected, because the drill's fault may take this instance down.
                if not self._has_sampled and not self._stop.is_set():
                    self._writer.report_error(f"the wait events of {self._instance.address}", str(error))

            self._stop.wait(_RETRY_SECONDS)

    def _sample_until_disconnected(self) -> None:
        # This starts a process in the pod that repeats the query, and prints one line for each sample.
        with self._instance.poll(_WAIT_EVENTS_QUERY) as running:
            try:
                for line in self._read_lines(running.fileno()):
                    self._has_sampled = True
                    sample = json.loads(line) if line else []  # an empty line means that the query failed
                    self._apply_sample(sample)
            finally:
                self._apply_sample([])  # waits that can no longer be observed end here

    def _read_lines(self, fd: int) -> Iterator[bytes]:
        """Yield lines until the sampler is stopped, or the output ends, falls silent or has an oversized line."""
        poller = select.poll()
        poller.register(fd, select.POLLIN)

        partial_line = b""
        last_read = time.monotonic()
        while not self._stop.is_set() and time.monotonic() - last_read < _SILENCE_SECONDS:
            if not poller.poll(_POLL_MILLISECONDS):
                continue

            block = os.read(fd, _MAX_SAMPLE_BYTES)
            last_read = time.monotonic()
            if not block or len(partial_line) > _MAX_SAMPLE_BYTES:
                return

            *lines, partial_line = (partial_line + block).split(b"\n")
            yield from lines

    def _apply_sample(self, sample: object) -> None:
        """Remember the start of each new wait, and record the end of those that the sample no longer has."""
        now = time.monotonic()

        waiting_since: dict[_Wait, float] = {}
        for row in fields.items(sample):
            wait = _Wait(clients=fields.text(row, "clients"), event=fields.text(row, "event"))
            query_started = now - (fields.number(row, "seconds") or 0)
            waiting_since[wait] = self._waiting_since.get(wait, query_started)

        for wait, started in self._waiting_since.items():
            if wait not in waiting_since:
                self._record_end(wait, seconds=now - started)

        self._waiting_since = waiting_since

    def _record_end(self, wait: _Wait, seconds: float) -> None:
        details = EventDetails(
            instance=self._instance.pod, clients=wait.clients, event=wait.event, seconds=round(seconds, 3)
        )
        self._writer.write([ClusterChange(record.WAIT_ENDED, str(self._cluster), details)])
