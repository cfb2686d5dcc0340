"""``python -m bench.probe_targets DIRECTORY``: serve probe targets until stdin is closed.

Prints the ports as JSON: HTTP, HTTPS, TCP echo, and DNS over TCP. The certificate for ``NAME`` is written to
``DIRECTORY/certificate.pem``.
"""

from __future__ import annotations

import asyncio
import json
import ssl
import sys
from collections.abc import Callable
from pathlib import Path
from typing import cast

import dns.message
import dns.rrset

from drkit_lab.workload.artifacts import generate_certificate

NAME = "target.bench"
_DNS_LENGTH_BYTES = 2
"""Over TCP, each DNS message starts with its length (RFC 1035, section 4.2.2)."""
_HTTP_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 15\r\n\r\n" + b'{"status":"ok"}'


class _Http(asyncio.Protocol):
    """An HTTP server that sends the same response to every request."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if data.endswith(b"\r\n\r\n"):
            self._transport.write(_HTTP_RESPONSE)


class _Echo(_Http):
    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


def _dns_response(wire: bytes) -> bytes:
    query = dns.message.from_wire(wire)
    response = dns.message.make_response(query)
    response.answer.append(dns.rrset.from_text(query.question[0].name, 10, "IN", "A", "192.0.2.7"))
    return response.to_wire()


class _DnsOverTcp(_Http):
    def data_received(self, data: bytes) -> None:
        wire = _dns_response(data[_DNS_LENGTH_BYTES:])
        self._transport.write(len(wire).to_bytes(_DNS_LENGTH_BYTES, "big") + wire)


def _create_tls_context(directory: Path) -> ssl.SSLContext:
    certificate, key = generate_certificate([NAME])
    (directory / "certificate.pem").write_text(certificate, encoding="ascii")
    bundle = directory / "both.pem"
    bundle.write_text(certificate + key, encoding="ascii")

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(bundle)
    return context


async def _serve(directory: Path) -> None:
    loop = asyncio.get_running_loop()
    context = _create_tls_context(directory)
    kinds: list[tuple[str, Callable[[], asyncio.Protocol], ssl.SSLContext | None]] = [
        ("http", _Http, None),
        ("https", _Http, context),
        ("echo", _Echo, None),
        ("dns", _DnsOverTcp, None),
    ]

    ports = {}
    for name, protocol, tls in kinds:
        server = await loop.create_server(protocol, "127.0.0.1", 0, ssl=tls, backlog=1024)
        _host, port = server.sockets[0].getsockname()
        ports[name] = port

    print(json.dumps(ports), flush=True)
    await loop.run_in_executor(None, sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_serve(Path(sys.argv[1])))
