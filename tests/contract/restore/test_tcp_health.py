"""TCP services under ``health``: a restore, the fence and a drill all require the banner."""

from __future__ import annotations

import asyncio
import socketserver
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, cast

import pytest

from drkit.availability.drill.choose_targets import resolve_probes
from drkit.availability.drill.measurement import ProbeContext, connect_probes
from drkit.availability.drill.probes.__main__ import create_client
from drkit.availability.drill.probes.client import RequestFailed, TunnelAddresses
from drkit.availability.drill.scenario_model import HttpProbeSpec
from drkit.availability.drill.snapshot import ClusterSnapshot
from drkit.cluster.health_urls import check_health_url, probe_health_urls
from drkit.config.health_section import HealthUrl
from drkit_lab.workload.artifacts import generate_certificate

GREETING = b"220 mail.example ESMTP\r\n"


@contextmanager
def service(answer: bytes, *, awaits: str = "", pem: Path | None = None) -> Iterator[int]:
    """Answer each connection, after the line ``awaits`` with ``{peer}`` and ``{port}`` filled in."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), secure(self.request) as connection, connection.makefile("rb") as lines:
                connection.settimeout(0.5)
                expected = awaits.format(peer=self.client_address[1], port=connection.getsockname()[1])
                if answer and (not awaits or lines.readline() == expected.encode()):
                    connection.sendall(answer)
                    lines.read()

    def secure(connection: Any) -> Any:
        if pem is None:
            return connection
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(pem)
        return context.wrap_socket(connection, server_side=True)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def drill_request_succeeds(check: HealthUrl) -> bool:
    """Send one request of the probe that a scenario's ``http`` entry yields, with ``drills.address`` set."""
    (probe,) = resolve_probes(HttpProbeSpec(kind="http", window=15), ClusterSnapshot(tcp_health=(check,)), ())
    assert (probe.kind, probe.window, probe.session) == ("tcp", 15, False)
    (spec,) = connect_probes([probe], ProbeContext("run", cast("Any", None), "127.0.0.1", {}, ()), cast("Any", None))

    async def request() -> None:
        connection = await create_client(spec, TunnelAddresses({}, print), ("", 0)).open()
        try:
            await connection.request(None)
        finally:
            connection.close()

    try:
        asyncio.run(request())
    except (OSError, EOFError, RequestFailed):
        return False
    return True


PROXY = "PROXY TCP4 127.0.0.1 127.0.0.1 {peer} {port}\r\n"


@pytest.mark.parametrize(
    ("answer", "awaits", "options", "is_healthy"),
    [
        (GREETING, "", {}, True),
        (GREETING, PROXY, {"proxy_protocol": True}, True),
        (GREETING, PROXY, {}, False),
        (b"+PONG\r\n", "PING\r\n", {"send": "PING\r\n", "expect": "+PONG"}, True),
        (b"421 not available\r\n", "", {}, False),
        (b"", "", {}, False),
    ],
)
def test_restore_and_drill_agree(answer: bytes, awaits: str, options: dict[str, Any], *, is_healthy: bool) -> None:
    with service(answer, awaits=awaits) as port:
        check = HealthUrl.model_validate({"url": f"tcp://mail.example:{port}", "expect": "220 ", **options})
        assert (check_health_url(check, "127.0.0.1") == "", drill_request_succeeds(check)) == (is_healthy, is_healthy)


def test_certificate_is_verified_for_the_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pem = tmp_path / "mail.pem"
    pem.write_text("".join(generate_certificate(["mail.example"])))
    monkeypatch.setenv("SSL_CERT_FILE", str(pem))
    with service(b"* OK IMAP\r\n", pem=pem) as port:
        for host, is_valid in (("mail.example", True), ("other.example", False)):
            check = HealthUrl(url=f"tls://{host}:{port}", expect="* OK")
            assert (check_health_url(check, "127.0.0.1") == "", drill_request_succeeds(check)) == (is_valid, is_valid)


@pytest.mark.parametrize(("answer", "is_alive"), [(GREETING, True), (b"421 busy\r\n", True), (b"", False)])
def test_load_balancer_without_targets_is_no_sign_of_life(answer: bytes, *, is_alive: bool) -> None:
    with service(answer) as port:
        check = HealthUrl(url=f"tcp://127.0.0.1:{port}", expect="220 ")
        assert bool(probe_health_urls([check])) is is_alive


@pytest.mark.parametrize(
    "entry",
    [
        {"url": "tcp://mail.example:25"},
        {"url": "tcp://mail.example", "expect": "220 "},
        {"url": "tls://mail.example:465", "expect": "220 ", "proxy_protocol": True},
        {"url": "https://shop.example", "expect": "ok"},
    ],
)
def test_checks_that_could_mislead_are_refused(entry: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="expected"):
        HealthUrl.model_validate(entry)
