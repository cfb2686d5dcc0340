"""One test suite for all probe clients, over both new and long-lived connections."""

from __future__ import annotations

import asyncio
import ssl
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

import pytest

from drkit.cluster.kubeconfig import Access, Credentials
from drkit.drill.probes.dns import DnsKind
from drkit.drill.probes.doors import Ways
from drkit.drill.probes.http import HttpKind
from drkit.drill.probes.kube_api import kube_api
from drkit.drill.probes.sql_read import sql_read
from drkit.drill.probes.sql_write import sql_write
from drkit.drill.probes.tcp import TcpKind, control
from drkit.drill.probes.wanted import Dns, Http, KubeApi, Place, Sql, Tcp
from drkit.drill.record import FAILED, OK, UNKNOWN
from drkit.lab.workload.certificate import self_signed
from tests.unit.drill.probes import targets
from tests.unit.drill.probes.asking import TIMEOUT, asked
from tests.unit.drill.probes.targets import ERROR, HALF, SILENT, DnsOverUdp, Target

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.drill.probes.port import Kind

WAYS = Ways({}, lambda _: None)
NAME = "target.test"


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ssl.SSLContext]:
    """Return a PEM certificate for ``NAME`` and a server context that uses it."""
    pem, key = self_signed([NAME])
    file = tmp_path_factory.mktemp("tls") / "both.pem"
    file.write_text(pem + key)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(file)
    return pem, context


class KindSuite(ABC):
    """Tests for every probe client. Subclasses define the server, the client and the expected error."""

    error: str
    in_the_middle = FAILED
    authority: str
    context: ssl.SSLContext

    @pytest.fixture(autouse=True)
    def _certificate(self, certificate: tuple[str, ssl.SSLContext]) -> None:
        self.authority, self.context = certificate

    @abstractmethod
    def target(self) -> Target | DnsOverUdp:
        """Return the server to probe."""

    @abstractmethod
    def kind(self, port: int) -> Kind:
        """Return the probe client under test."""

    def test_an_answer_is_a_success(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                async with asked(tmp_path / "record", {"p": self.kind(target.port)}, timeout=20.0) as probing:
                    await probing.next(OK, 5)
                for result in probing.answers():
                    assert (result.outcome, result.said) == (OK, "")
                    assert result.due <= result.sent <= result.at
                if isinstance(target, Target):
                    assert target.connections == len(probing.answers(session=False)) + 1, "and one that is kept"

        asyncio.run(scenario())

    def test_who_refuses_is_said(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                kind = self.kind(target.port)
                await target.stop()
                async with asked(tmp_path / "record", {"p": kind}) as probing:
                    assert {result.said for result in await probing.next(FAILED)} == {"refused"}
                await target.start()

        asyncio.run(scenario())

    def test_silence_fails_at_the_timeout(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                await target.turn(SILENT)
                async with asked(tmp_path / "record", {"p": self.kind(target.port)}) as probing:
                    results = await probing.next(FAILED)
                assert {result.said for result in results} == {"timeout"}
                assert all(result.at - result.due >= TIMEOUT for result in results)
                assert all(result.sent - result.due < TIMEOUT for result in results), "none waits for those before"

        asyncio.run(scenario())

    def test_an_end_in_the_middle_is_a_failure(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                await target.turn(HALF)
                async with asked(tmp_path / "record", {"p": self.kind(target.port)}) as probing:
                    results = await probing.next(self.in_the_middle)
                assert {result.said for result in results} <= {"closed", "reset", "invalid DNS"}

        asyncio.run(scenario())

    def test_an_error_is_a_failure(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with self.target() as target:
                await target.turn(ERROR)
                async with asked(tmp_path / "record", {"p": self.kind(target.port)}) as probing:
                    assert {result.said for result in await probing.next(FAILED)} == {self.error}

        asyncio.run(scenario())

    def test_what_comes_back_is_a_success_again(self, tmp_path: Path) -> None:

        async def scenario() -> None:
            async with (
                self.target() as target,
                asked(tmp_path / "record", {"p": self.kind(target.port)}) as probing,
            ):
                await probing.next(OK)
                await target.stop()
                await probing.next(FAILED)
                await target.start()
                await probing.next(OK)

        asyncio.run(scenario())


class TestHttp(KindSuite):

    error = "503"

    def target(self) -> Target:
        return Target(targets.web)

    def kind(self, port: int) -> Kind:
        return HttpKind(Http(f"http://127.0.0.1:{port}/health?deep=1"), WAYS)

    @pytest.mark.parametrize(
        ("location", "outcome"), [("/login", OK), ("https://sso.example/", OK), ("https://127.0.0.1/health", FAILED)]
    )
    def test_an_ingress_that_sends_to_https_says_nothing_of_a_page(
        self, tmp_path: Path, location: str, outcome: str
    ) -> None:
        """Traefik redirects to HTTPS even without a backend. A login redirect comes from a running app."""

        async def scenario() -> None:
            async with (
                Target(targets.leading_to(location)) as target,
                asked(tmp_path / "record", {"p": self.kind(target.port)}) as probing,
            ):
                results = await probing.next(outcome)
                assert {result.said for result in results} == {"" if outcome == OK else "301 to https"}

        asyncio.run(scenario())


class TestHttps(KindSuite):
    """HTTPS with a host name that does not resolve."""

    error = "503"

    def target(self) -> Target:
        return Target(targets.web, self.context)

    def kind(self, port: int) -> Kind:
        return HttpKind(Http(f"https://{NAME}/health", Place("127.0.0.1", port), self.authority), WAYS)


class TestKubeApi(KindSuite):

    error = "503"

    def target(self) -> Target:
        return Target(targets.web, self.context)

    def kind(self, port: int) -> Kind:
        """Connect to an address that the certificate does not name, as through a tunnel."""
        access = Access(f"https://127.0.0.1:{port}", self.authority.encode(), NAME, Credentials(token="a-token"))
        return kube_api(KubeApi(access, Place("127.0.0.1", port)), WAYS)


class TestTcp(KindSuite):
    """TCP with an expected response."""

    error = "unexpected response"

    def target(self) -> Target:
        return Target(targets.echo)

    def kind(self, port: int) -> Kind:
        return TcpKind(Tcp(Place("127.0.0.1", port), "ping\n", "ping\n"), WAYS, TIMEOUT)


class TestControl(KindSuite):
    """The control probe, which targets the prober's parent process."""

    error = "unexpected response"

    def target(self) -> Target:
        return Target(targets.echo)

    def kind(self, port: int) -> Kind:
        return control(("127.0.0.1", port), WAYS, TIMEOUT)


class TestDnsOverTcp(KindSuite):

    error = "SERVFAIL"

    def target(self) -> Target:
        return Target(targets.names)

    def kind(self, port: int) -> Kind:
        return DnsKind(Dns(Place("127.0.0.1", port), "kubernetes.default.svc.cluster.local.", tcp=True), WAYS)


class TestDnsOverUdp(KindSuite):

    error = "SERVFAIL"

    def target(self) -> DnsOverUdp:
        return DnsOverUdp()

    def kind(self, port: int) -> Kind:
        return DnsKind(Dns(Place("127.0.0.1", port), "docfast.example"), WAYS)


class TestSqlRead(KindSuite):

    error = "25006 cannot execute in a read-only transaction"

    def target(self) -> Target:
        """Return a fake server. The SQL client tests use real PostgreSQL."""
        return Target(targets.postgresql)

    def kind(self, port: int) -> Kind:
        return sql_read(Sql(f"postgresql://me@127.0.0.1:{port}/drkit_drill?sslmode=disable", "run"), WAYS)


class TestSqlWrite(TestSqlRead):
    """A write that was sent but not answered may have been committed."""

    in_the_middle = UNKNOWN

    def kind(self, port: int) -> Kind:
        return sql_write(Sql(f"postgresql://me@127.0.0.1:{port}/drkit_drill?sslmode=disable", "run"), "p", WAYS)
