"""Clients for probes, and their results."""

from __future__ import annotations

from drkit.availability.drill.probes.client import ProbeClient, TunnelAddresses
from drkit.availability.drill.probes.network_clients import TcpProbeClient
from drkit.availability.drill.probes.prober_config import ProbeAddress, SqlRequest, TcpRequest
from drkit.availability.drill.probes.sql_clients import create_sql_write_client
from drkit.availability.drill.record import ProbeResult
from tests.support.drill.fake_servers import Target

TLS_NAME = "primary.test"

NO_TUNNELS = TunnelAddresses({}, lambda _: None)


def echo_client(target: Target) -> ProbeClient:
    return TcpProbeClient(TcpRequest(ProbeAddress("127.0.0.1", target.port), "ping\n", "ping\n"), NO_TUNNELS, 5.0)


def write_client(target: Target) -> ProbeClient:
    return create_sql_write_client(
        SqlRequest(f"postgresql://me@127.0.0.1:{target.port}/d?sslmode=disable", "run"), "p", NO_TUNNELS
    )


def select_series(answers: list[ProbeResult], *, session: bool) -> list[ProbeResult]:
    return [result for result in answers if result.session == session]
