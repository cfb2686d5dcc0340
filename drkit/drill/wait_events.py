"""Sampling of what PostgreSQL sessions wait for during a drill."""

from __future__ import annotations

import json
import os
import select
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.sql.pod_client import PodClient
from drkit.common.errors import DrkitError
from drkit.common.values import Ref
from drkit.drill import record
from drkit.drill.object_changes import ChangeWriter, ClusterChange
from drkit.drill.probes.database import DATABASE

_SILENCE_SECONDS: Final = 10.0
"""A node that loses its power closes no connection."""
_RETRY_SECONDS: Final = 3.0
_POLL_SECONDS: Final = 0.2
_MAX_SAMPLE_BYTES: Final = 64 * 1024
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
    """Record what sessions wait for on these PostgreSQL instances, each given with its cluster's name.

    A probe that times out cannot tell a dead server from one whose commits wait for a standby; ``pg_stat_activity``
    can. The sampler connects as superuser, so it gets a reserved slot when clients have used up the others.
    """
    stop = threading.Event()
    threads = [
        threading.Thread(
            target=_WaitEventSampler(recorder, cluster, server, stop).run, name=f"waits {server.pod}", daemon=True
        )
        for cluster, server in instances
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join(_RETRY_SECONDS)


class _WaitEventSampler:
    def __init__(self, recorder: record.Recorder, cluster: Ref, server: PodClient, stop: threading.Event) -> None:
        self._writer = ChangeWriter(recorder)
        self._cluster = cluster
        self._server = server
        self._stop = stop
        self._started: dict[tuple[str, str], float] = {}
        self._sampled = False

    def run(self) -> None:
        while not self._stop.is_set():
            try:
                with self._server.poll(_WAIT_EVENTS_QUERY) as running:
                    try:
                        for line in self._lines(running.fileno()):
                            self._sampled = True
                            self._update(json.loads(line or b"[]"))
                    finally:
                        self._update([])
            except (DrkitError, OSError, ValueError) as error:
                # Failures after the first sample are caused by the fault.
                if not self._sampled and not self._stop.is_set():
                    self._writer.report_error(f"the wait events of {self._server.address}", str(error))
            self._stop.wait(_RETRY_SECONDS)

    def _lines(self, fd: int) -> Iterator[bytes]:
        poller = select.poll()
        rest = b""
        last_data = time.monotonic()
        poller.register(fd, select.POLLIN)
        while not self._stop.is_set() and time.monotonic() - last_data < _SILENCE_SECONDS:
            if poller.poll(_POLL_SECONDS * 1000):
                block = os.read(fd, _MAX_SAMPLE_BYTES)
                last_data = time.monotonic()
                if not block or len(rest) > _MAX_SAMPLE_BYTES:
                    return
                *lines, rest = (rest + block).split(b"\n")
                yield from lines

    def _update(self, sample: object) -> None:
        now = time.monotonic()
        current = {}
        for row in fields.items(sample):
            key = fields.text(row, "clients"), fields.text(row, "event")
            current[key] = self._started.get(key, now - (fields.number(row, "seconds") or 0))
        for (clients, event), started in self._started.items():
            if (clients, event) not in current:
                details = {"instance": self._server.pod, "clients": clients, "event": event}
                self._writer.write(
                    [
                        ClusterChange(
                            record.WAIT_ENDED, str(self._cluster), {**details, "seconds": f"{now - started:.3f}"}
                        )
                    ]
                )
        self._started = current
