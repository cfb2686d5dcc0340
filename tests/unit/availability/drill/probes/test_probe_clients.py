"""One test suite for all probe clients, over both new and long-lived connections."""

from __future__ import annotations

import asyncio
import ssl
from abc import ABC, abstractmethod
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from drkit.availability.drill.probes.client import ProbeClient, TunnelAddresses
from drkit.availability.drill.probes.network_clients import (
    DnsProbeClient,
    HttpProbeClient,
    TcpProbeClient,
    create_control_client,
    create_kube_api_client,
)
from drkit.availability.drill.probes.prober_config import (
    DnsRequest,
    HttpRequest,
    KubeApiRequest,
    ProbeAddress,
    SqlRequest,
    TcpRequest,
)
from drkit.availability.drill.probes.sql_clients import create_sql_read_client, create_sql_write_client
from drkit.availability.drill.record import FAILED, OK, UNKNOWN
from drkit.cluster.kube.kubeconfig import ApiAccess, KubeCredentials
from drkit_lab.workload.artifacts import generate_certificate
from tests.support.drill import fake_servers
from tests.support.drill.fake_servers import ERROR, SILENT, TRUNCATED, Target
from tests.support.drill.probe_runner import OPEN_LOOP_MARKS, TIMEOUT, run_probes, run_punctually

pytestmark = OPEN_LOOP_MARKS

NO_TUNNELS = TunnelAddresses({}, lambda _: None)
NAME = "target.test"


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ssl.SSLContext]:
    """Return a PEM certificate for ``NAME`` and a server context that uses it."""
    pem, key = generate_certificate([NAME])
    file = tmp_path_factory.mktemp("tls") / "both.pem"
    file.write_text(pem + key)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(file)
    return pem, context


class ProbeClientSuite(ABC):
    """Tests for every probe client. Subclasses define the server, the client and the expected error."""

    error: str
    truncated_outcome = FAILED
    authority: str
    context: ssl.SSLContext

    @pytest.fixture(autouse=True)
    def _certificate(self, certificate: tuple[str, ssl.SSLContext]) -> None:
        self.authority, self.context = certificate

    @abstractmethod
    def target(self) -> Target:
        """Return the server to probe."""

    @abstractmethod
    def kind(self, port: int) -> ProbeClient:
        """Return the probe client under test."""

    def test_healthy_target_succeeds(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                async with run_probes(tmp_path / "record", {"p": self.kind(target.port)}) as probe_run:
                    await probe_run.wait_for_outcome(OK, 5)
                for result in probe_run.results():
                    assert (result.outcome, result.message) == (OK, "")
                    assert result.due <= result.sent <= result.at
                requests = len(probe_run.results(session=False))
                assert target.connections == requests + 1, "plus one persistent connection"

        asyncio.run(scenario())

    def test_refused_connection_is_reported(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                kind = self.kind(target.port)
                await target.stop()
                async with run_probes(tmp_path / "record", {"p": kind}) as probe_run:
                    assert {result.message for result in await probe_run.wait_for_outcome(FAILED)} == {"refused"}
                await target.start()

        asyncio.run(scenario())

    def test_silent_target_times_out(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                await target.set_mode(SILENT)
                async with run_probes(tmp_path / "record", {"p": self.kind(target.port)}, timeout=TIMEOUT) as probe_run:
                    results = await probe_run.wait_for_outcome(FAILED)
                assert {result.message for result in results} == {"timeout"}
                assert all(round(result.at - result.due, 6) >= TIMEOUT for result in results)
                pairs = pairwise(probe_run.results(session=False))
                assert any(later.sent < earlier.at for earlier, later in pairs), "requests do not wait for each other"
                assert all(result.sent - result.due < TIMEOUT for result in results), "none waits for an earlier one"

        run_punctually(scenario())

    def test_truncated_response_is_not_a_success(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                await target.set_mode(TRUNCATED)
                async with run_probes(tmp_path / "record", {"p": self.kind(target.port)}) as probe_run:
                    results = await probe_run.wait_for_outcome(self.truncated_outcome)
                assert {result.message for result in results} <= {"closed", "reset"}

        asyncio.run(scenario())

    def test_error_response_is_reported(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                await target.set_mode(ERROR)
                async with run_probes(tmp_path / "record", {"p": self.kind(target.port)}) as probe_run:
                    assert {result.message for result in await probe_run.wait_for_outcome(FAILED)} == {self.error}

        asyncio.run(scenario())

    def test_probe_reconnects_after_target_restarts(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with (
                self.target() as target,
                run_probes(tmp_path / "record", {"p": self.kind(target.port)}) as probe_run,
            ):
                await probe_run.wait_for_outcome(OK)
                await target.stop()
                await probe_run.wait_for_outcome(FAILED)
                await target.start()
                await probe_run.wait_for_outcome(OK)

        asyncio.run(scenario())


class TestHttp(ProbeClientSuite):
    error = "503"

    def target(self) -> Target:
        return Target(fake_servers.web)

    def kind(self, port: int) -> ProbeClient:
        return HttpProbeClient(HttpRequest(f"http://127.0.0.1:{port}/health?deep=1"), NO_TUNNELS)

    @pytest.mark.parametrize(
        ("location", "outcome"), [("/login", OK), ("https://sso.example/", OK), ("https://127.0.0.1/health", FAILED)]
    )
    def test_redirect_to_https_fails_but_other_redirects_succeed(
        self, tmp_path: Path, location: str, outcome: str
    ) -> None:
        """Traefik redirects to HTTPS even without a backend. A login redirect comes from a running app."""

        async def scenario() -> None:
            async with (
                Target(fake_servers.redirect_to(location)) as target,
                run_probes(tmp_path / "record", {"p": self.kind(target.port)}) as probe_run,
            ):
                results = await probe_run.wait_for_outcome(outcome)
                assert {result.message for result in results} == {"" if outcome == OK else "301 to https"}

        asyncio.run(scenario())


class TestHttps(ProbeClientSuite):
    """HTTPS with a host name that does not resolve."""

    error = "503"

    def target(self) -> Target:
        return Target(fake_servers.web, self.context)

    def kind(self, port: int) -> ProbeClient:
        return HttpProbeClient(
            HttpRequest(f"https://{NAME}/health", ProbeAddress("127.0.0.1", port), self.authority), NO_TUNNELS
        )


class TestKubeApi(ProbeClientSuite):
    error = "503"

    def target(self) -> Target:
        return Target(fake_servers.web, self.context)

    def kind(self, port: int) -> ProbeClient:
        """Connect to an address that the certificate does not name, as through a tunnel."""
        access = ApiAccess(f"https://127.0.0.1:{port}", self.authority.encode(), NAME, KubeCredentials(token="a-token"))
        return create_kube_api_client(KubeApiRequest(access, ProbeAddress("127.0.0.1", port)), NO_TUNNELS)


class TestTcp(ProbeClientSuite):
    """TCP with an expected response."""

    error = "unexpected response"

    def target(self) -> Target:
        return Target(fake_servers.echo)

    def kind(self, port: int) -> ProbeClient:
        return TcpProbeClient(TcpRequest(ProbeAddress("127.0.0.1", port), "ping\n", "ping\n"), NO_TUNNELS, TIMEOUT)


class TestControl(ProbeClientSuite):
    """The control probe, which targets the prober's parent process."""

    error = "unexpected response"

    def target(self) -> Target:
        return Target(fake_servers.echo)

    def kind(self, port: int) -> ProbeClient:
        return create_control_client(("127.0.0.1", port), NO_TUNNELS, TIMEOUT)


class TestDns(ProbeClientSuite):
    error = "SERVFAIL"

    def target(self) -> Target:
        return Target(fake_servers.dns_over_tcp)

    def kind(self, port: int) -> ProbeClient:
        return DnsProbeClient(
            DnsRequest(ProbeAddress("127.0.0.1", port), "kubernetes.default.svc.cluster.local."), NO_TUNNELS
        )


class TestSqlRead(ProbeClientSuite):
    error = "25006 cannot execute in a read-only transaction"

    def target(self) -> Target:
        """Return a fake server. The SQL client tests use real PostgreSQL."""
        return Target(fake_servers.postgresql)

    def kind(self, port: int) -> ProbeClient:
        return create_sql_read_client(
            SqlRequest(f"postgresql://me@127.0.0.1:{port}/drkit_drill?sslmode=disable", "run"), NO_TUNNELS
        )


class TestSqlWrite(TestSqlRead):
    """A write that was sent but not answered may have been committed."""

    truncated_outcome = UNKNOWN

    def kind(self, port: int) -> ProbeClient:
        return create_sql_write_client(
            SqlRequest(f"postgresql://me@127.0.0.1:{port}/drkit_drill?sslmode=disable", "run"), "p", NO_TUNNELS
        )

    @pytest.mark.parametrize(
        ("error", "outcome"),
        [
            (b"SFEHLER\0VERROR\0C25006\0Mnur lesend\0\0", FAILED),
            (b"SERROR\0VERROR\0C53100\0Mno space left\0\0", FAILED),
            (b"SFATAL\0VFATAL\0C57P01\0Mterminating connection\0\0", UNKNOWN),
            (b"SPANIC\0VPANIC\0C53100\0Mcould not write\0\0", UNKNOWN),
            (b"SFATAL\0C08P01\0Mserver conn crashed?\0\0", UNKNOWN),
            (b"SERROR\0C08P01\0Mserver conn crashed?\0\0", UNKNOWN),
            (b"garbage\0\0", UNKNOWN),
        ],
    )
    def test_only_definite_rejection_counts_as_failed(self, tmp_path: Path, error: bytes, outcome: str) -> None:

        async def scenario() -> None:
            async with Target(partial(fake_servers.postgresql, error=error)) as target:
                await target.set_mode(ERROR)
                async with run_probes(tmp_path / "record", {"p": self.kind(target.port)}) as probe_run:
                    await probe_run.until(probe_run.results)
                assert {result.outcome for result in probe_run.results()} == {outcome}

        asyncio.run(scenario())
