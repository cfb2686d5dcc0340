"""The prober process, which ``prober.py`` starts with ``python -P -m``.

It sends the requests of all probes and appends their results to the drill's record. With its parent it exchanges JSON
lines:

- Stdin carries a ``ProberConfig``, and then a ``TunnelUpdate`` for each tunnel that the parent has reopened. End of
  input stops the prober, which also covers the death of the parent.
- Stdout carries a ``ProberNotice`` with the timetables, one when all series of requests have started, and one for each
  tunnel that breaks.

A *series* is a probe's requests over new connections, or those over one long-lived connection. Its *timetable* says
when each request is due. The *tunnels* are SSH port forwards of the parent, to targets that only nodes can reach.
"""

from __future__ import annotations

import asyncio
import gc
import os
import resource
import sys
import time
from collections.abc import Mapping
from contextlib import suppress

from drkit.availability.drill.probes.client import Address, LocalProberError, ProbeClient, TunnelAddresses
from drkit.availability.drill.probes.network_clients import (
    DnsProbeClient,
    HttpProbeClient,
    TcpProbeClient,
    create_control_client,
    create_kube_api_client,
)
from drkit.availability.drill.probes.open_loop import ProberNotice, RecordWriter, SeriesRunner, build_timetables
from drkit.availability.drill.probes.prober_config import (
    ConfiguredProbe,
    ControlRequest,
    DnsRequest,
    HttpRequest,
    KubeApiRequest,
    ProberConfig,
    SqlRequest,
    TcpRequest,
    TunnelUpdate,
    config_secrets,
)
from drkit.availability.drill.probes.sql_clients import create_sql_read_client, create_sql_write_client
from drkit.availability.drill.record import ProberUsage, Recorder
from drkit.availability.drill.resolved_scenario import SQL_WRITE, Probe
from drkit.common.errors import DrkitError
from drkit.common.redaction import mask, register_secret

MAX_CONFIG_BYTES = 16 * 1024 * 1024
_STDOUT = 1
_START_DELAY_SECONDS = 0.2
"""Delay before the first request, so that the event loop is idle by then."""
_USAGE_INTERVAL_SECONDS = 1.0
_GC_THRESHOLDS = (500, 4, 200)
"""Collect garbage often and in small steps, because a collection delays all requests."""


def main() -> int:
    """Run the prober. Return 0 after a clean stop, or 1 with the reason on stderr."""
    # Each pending request holds a file descriptor. If all targets hang, there are thousands.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    try:
        asyncio.run(_probe_until_stopped())
    except (LocalProberError, DrkitError, OSError, ValueError) as error:
        print(mask(str(error)), file=sys.stderr)  # noqa: T201 - read by the parent
        return 1

    return 0


async def _probe_until_stopped() -> None:
    from_parent = asyncio.StreamReader(limit=MAX_CONFIG_BYTES)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(from_parent), sys.stdin)

    config = ProberConfig.model_validate_json(await from_parent.readline())
    for secret in config_secrets(config):
        register_secret(secret)

    recorder = Recorder(config.record, config.start)
    runner = _ProbeRunner(config, recorder)

    # Later collections ignore the frozen objects, which keeps their pauses short.
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)

    try:
        await runner.run(from_parent)
    finally:
        runner.finish()


class _ProbeRunner:
    """Runs all series of requests, and records the prober's own resource usage for the judge.

    Creating it raises the scheduling priority, sends the timetables to the parent, and starts the thread that writes
    the record. Only ``finish`` ends that thread.
    """

    def __init__(self, config: ProberConfig, recorder: Recorder) -> None:
        self._loop = asyncio.get_running_loop()
        self._recorder = recorder
        self._fatal_error: asyncio.Future[None] = self._loop.create_future()

        self._tunnels = TunnelAddresses(dict(config.tunnels), on_broken=_report_broken_tunnel)
        clients = {spec.probe.name: create_client(spec, self._tunnels, config.control) for spec in config.specs}

        _raise_priority()  # before the writer starts its thread
        self._writer = RecordWriter(recorder, on_error=self._fail_threadsafe)

        self._series = self._create_series(config, clients)
        self._series_to_start = len(self._series)

        self._cpu_at_start = time.process_time()
        self._monotonic_at_start = time.monotonic()
        self._suspended_at_start = _suspended_seconds()
        self._usage_timer: asyncio.TimerHandle | None = None

    async def run(self, from_parent: asyncio.StreamReader) -> None:
        """Send requests until stdin closes or a fatal error occurs."""
        for series in self._series:
            series.start()
        self._schedule_usage_entry()

        listening = asyncio.create_task(self._apply_tunnel_updates(from_parent))
        await asyncio.wait((listening, self._fatal_error), return_when=asyncio.FIRST_COMPLETED)

        if self._usage_timer is not None:
            self._usage_timer.cancel()
        if listening.done():
            listening.result()  # raises the listener's error, if it had one
        listening.cancel()

        await asyncio.gather(*(series.stop() for series in self._series))

    def finish(self) -> None:
        """Flush the record and raise the fatal error, if there was one."""
        self._writer.close()

        if self._fatal_error.done():
            self._fatal_error.result()
        self._fatal_error.cancel()

    def _create_series(self, config: ProberConfig, clients: Mapping[str, ProbeClient]) -> list[SeriesRunner]:
        probes_with_write_flags = [(spec.probe, clients[spec.probe.name].writes) for spec in config.specs]
        timetables = build_timetables(probes_with_write_flags, start=self._recorder.at() + _START_DELAY_SECONDS)

        # If this process dies, the parent works out from the timetables which writes may have been sent.
        _notify_parent(ProberNotice(series=tuple(timetables)))

        timeouts = {spec.probe.name: spec.probe.timeout for spec in config.specs}
        return [
            SeriesRunner(
                timetable=timetable,
                client=clients[timetable.probe],
                timeout=timeouts[timetable.probe],
                recorder=self._recorder,
                writer=self._writer,
                on_error=self._fail,
                on_started=self._on_series_started,
            )
            for timetable in timetables
        ]

    def _on_series_started(self) -> None:
        self._series_to_start -= 1
        if self._series_to_start == 0:
            _notify_parent(ProberNotice(started=self._recorder.at()))

    async def _apply_tunnel_updates(self, from_parent: asyncio.StreamReader) -> None:
        while line := await from_parent.readline():
            update = TunnelUpdate.model_validate_json(line)
            self._tunnels.addresses[update.tunnel] = update.address

    def _fail(self, error: BaseException) -> None:
        if not self._fatal_error.done():
            self._fatal_error.set_exception(error)

    def _fail_threadsafe(self, error: BaseException) -> None:
        self._loop.call_soon_threadsafe(self._fail, error)

    def _schedule_usage_entry(self) -> None:
        self._usage_timer = self._loop.call_later(_USAGE_INTERVAL_SECONDS, self._record_usage)

    def _record_usage(self) -> None:
        usage = ProberUsage(
            at=self._recorder.at(),
            cpu_seconds=round(time.process_time() - self._cpu_at_start, 6),
            wall_seconds=round(time.monotonic() - self._monotonic_at_start, 6),
            suspended_seconds=round(max(0.0, _suspended_seconds() - self._suspended_at_start), 3),
        )
        self._writer.put(usage)

        self._schedule_usage_entry()


def create_client(spec: ConfiguredProbe, tunnels: TunnelAddresses, parent: Address) -> ProbeClient:
    """Return the client for a probe. ``parent`` is the address of the control probe's echo server.

    Raises:
        LocalProberError: a host name cannot be resolved.
        ConfigurationError: the connection settings are not supported.
        ValueError: a certificate is invalid.
    """
    probe = spec.probe
    request = spec.request

    if isinstance(request, HttpRequest):
        return HttpProbeClient(request, tunnels)
    if isinstance(request, TcpRequest):
        return TcpProbeClient(request, tunnels, probe.timeout)
    if isinstance(request, KubeApiRequest):
        return create_kube_api_client(request, tunnels)
    if isinstance(request, DnsRequest):
        return DnsProbeClient(request, tunnels)
    if isinstance(request, ControlRequest):
        return create_control_client(parent, tunnels, probe.timeout)
    return _create_sql_client(probe, request, tunnels)


def _create_sql_client(probe: Probe, request: SqlRequest, tunnels: TunnelAddresses) -> ProbeClient:
    if probe.kind == SQL_WRITE:
        return create_sql_write_client(request, probe.name, tunnels)
    return create_sql_read_client(request, tunnels)


def _report_broken_tunnel(tunnel: str) -> None:
    _notify_parent(ProberNotice(broken_tunnel=tunnel))


def _notify_parent(notice: ProberNotice) -> None:
    os.write(_STDOUT, f"{notice.model_dump_json()}\n".encode())


def _raise_priority() -> None:
    """Switch to real-time scheduling if permitted. Requests delayed by CPU contention can invalidate a run.

    Threads started later inherit the priority. They need it because this thread waits for them to release the GIL.
    """
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))


def _suspended_seconds() -> float:
    """Return the seconds spent suspended since boot, which the monotonic clock does not count."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()


if __name__ == "__main__":
    sys.exit(main())
