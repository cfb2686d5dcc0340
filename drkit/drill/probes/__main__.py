"""The prober process, started by ``drkit.drill.probes.prober`` as ``python -P -m drkit.drill.probes``.

It exchanges JSON lines with its parent. Stdin carries the configuration, then the addresses of reopened tunnels. End of
input stops the prober, which also covers the death of the parent. Stdout carries the timetables, the time by which all
series had started, and the names of broken tunnels.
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

from drkit.common.errors import DrkitError
from drkit.common.redaction import mask, register_secret
from drkit.drill.probes import prober_config
from drkit.drill.probes.client import Address, LocalProberError, ProbeClient, TunnelAddresses
from drkit.drill.probes.network_clients import (
    DnsProbeClient,
    HttpProbeClient,
    TcpProbeClient,
    create_control_client,
    create_kube_api_client,
)
from drkit.drill.probes.open_loop import ProberNotice, RecordWriter, SeriesRunner, build_timetables
from drkit.drill.probes.prober_config import (
    ConfiguredProbe,
    ControlRequest,
    DnsRequest,
    HttpRequest,
    KubeApiRequest,
    ProberConfig,
    TcpRequest,
    TunnelUpdate,
)
from drkit.drill.probes.sql_clients import create_sql_read_client, create_sql_write_client
from drkit.drill.record import ProberUsage, Recorder
from drkit.drill.resolved_scenario import SQL_WRITE

MAX_CONFIG_BYTES = 16 * 1024 * 1024
_START_DELAY_SECONDS = 0.2
"""Delay before the first request, so that the event loop is idle by then."""
_USAGE_INTERVAL_SECONDS = 1.0
_GC_THRESHOLDS = (500, 4, 200)
"""Collect garbage often and in small steps, because a collection delays all requests."""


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
    return (
        create_sql_write_client(request, probe.name, tunnels)
        if probe.kind == SQL_WRITE
        else create_sql_read_client(request, tunnels)
    )


def _notify_parent(notice: ProberNotice) -> None:
    os.write(1, f"{notice.model_dump_json()}\n".encode())


def _raise_priority() -> None:
    """Switch to real-time scheduling if permitted. Requests delayed by CPU contention invalidate a run.

    Threads started later inherit the priority. They need it because this thread waits for them to release the GIL.
    """
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))


def _suspended_seconds() -> float:
    """Return the seconds spent suspended since boot, which the monotonic clock does not count."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()


class _ProbeRunner:
    """The runner of all series."""

    def __init__(self, config: ProberConfig, recorder: Recorder) -> None:
        self._loop = asyncio.get_running_loop()
        self._recorder = recorder
        self._fatal_error: asyncio.Future[None] = self._loop.create_future()
        self._tunnels = TunnelAddresses(
            dict(config.tunnels), lambda tunnel: _notify_parent(ProberNotice(broken_tunnel=tunnel))
        )
        clients = {spec.probe.name: create_client(spec, self._tunnels, config.control) for spec in config.specs}
        _raise_priority()
        self._writer = RecordWriter(recorder, self._fail_threadsafe)
        self._series = self._create_series(config, clients)
        self._not_started = len(self._series)
        self._usage_baseline = (time.process_time(), time.monotonic(), _suspended_seconds())
        self._timer: asyncio.TimerHandle | None = None

    def _create_series(self, config: ProberConfig, clients: Mapping[str, ProbeClient]) -> list[SeriesRunner]:
        probes = {spec.probe.name: spec.probe for spec in config.specs}
        write_flags = [(spec.probe, clients[spec.probe.name].writes) for spec in config.specs]
        schedule = build_timetables(write_flags, self._recorder.at() + _START_DELAY_SECONDS)
        _notify_parent(ProberNotice(series=tuple(schedule)))
        return [
            SeriesRunner(
                timetable,
                clients[timetable.probe],
                probes[timetable.probe].timeout,
                self._recorder,
                self._writer,
                self._fail,
                self._on_series_started,
            )
            for timetable in schedule
        ]

    def _on_series_started(self) -> None:
        self._not_started -= 1
        if not self._not_started:
            _notify_parent(ProberNotice(started=self._recorder.at()))

    def _fail(self, error: BaseException) -> None:
        if not self._fatal_error.done():
            self._fatal_error.set_exception(error)

    def _fail_threadsafe(self, error: BaseException) -> None:
        self._loop.call_soon_threadsafe(self._fail, error)

    def _record_usage(self) -> None:
        cpu, wall, suspended = self._usage_baseline
        usage = ProberUsage(
            self._recorder.at(),
            round(time.process_time() - cpu, 6),
            round(time.monotonic() - wall, 6),
            round(max(0.0, _suspended_seconds() - suspended), 3),
        )
        self._writer.put(usage)
        self._timer = self._loop.call_later(_USAGE_INTERVAL_SECONDS, self._record_usage)

    async def run(self, reader: asyncio.StreamReader) -> None:
        """Send requests until stdin closes or a fatal error occurs."""
        for series in self._series:
            series.start()
        self._timer = self._loop.call_later(_USAGE_INTERVAL_SECONDS, self._record_usage)
        listening = asyncio.create_task(self._listen(reader))
        await asyncio.wait((listening, self._fatal_error), return_when=asyncio.FIRST_COMPLETED)
        if self._timer is not None:
            self._timer.cancel()
        if listening.done():
            listening.result()
        listening.cancel()
        await asyncio.gather(*(series.stop() for series in self._series))

    async def _listen(self, reader: asyncio.StreamReader) -> None:
        while line := await reader.readline():
            update = TunnelUpdate.model_validate_json(line)
            self._tunnels.addresses[update.tunnel] = update.address

    def finish(self) -> None:
        """Flush the record and raise the fatal error, if there was one."""
        self._writer.close()
        if self._fatal_error.done():
            self._fatal_error.result()
        self._fatal_error.cancel()


async def _main() -> None:
    reader = asyncio.StreamReader(limit=MAX_CONFIG_BYTES)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    config = ProberConfig.model_validate_json(await reader.readline())
    for secret in prober_config.config_secrets(config):
        register_secret(secret)
    recorder = Recorder(config.record, config.start)
    runner = _ProbeRunner(config, recorder)
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
    try:
        await runner.run(reader)
    finally:
        runner.finish()


def main() -> int:
    """Run the prober. Return 0 after a clean stop, or 1 with the reason on stderr."""
    # Each pending request holds a file descriptor. If all targets hang, there are thousands.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    try:
        asyncio.run(_main())
    except (LocalProberError, DrkitError, OSError, ValueError) as error:
        print(mask(str(error)), file=sys.stderr)  # noqa: T201 - read by the parent
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
