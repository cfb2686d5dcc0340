"""The fixture ``public_dns``: this process resolves names from a table, and can connect only to loopback."""

from __future__ import annotations

import errno
import socket
from dataclasses import dataclass, field
from typing import Any

import pytest

from drkit.target.machines import ip_family
from drkit.target.traffic.zones import SystemResolver

PROXY = "198.51.100.80"
"""What users get for a proxied record."""


@dataclass
class PublicDns:
    """``values`` has the address of each name, or the target of its CNAME."""

    values: dict[str, str] = field(default_factory=dict)
    texts: dict[str, str] = field(default_factory=dict)
    is_down: bool = False

    def look_up(self, host: str) -> list[Any]:
        if self.is_down:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        if host not in self.values:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

        value = self.values[host]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, host, (value, 0))] if ip_family(value) else self.look_up(value)


@pytest.fixture
def public_dns(monkeypatch: pytest.MonkeyPatch) -> PublicDns:
    dns = PublicDns()
    real_lookup = socket.getaddrinfo

    def look_up(host: str, port: int | None, *arguments: Any, **options: Any) -> list[Any]:
        is_loopback = host in {"localhost", "::1"} or host.startswith("127.")
        if is_loopback or (ip_family(host) and port is None):
            return real_lookup(host, port, *arguments, **options)
        if port is not None:  # the caller is about to connect
            raise OSError(errno.ENETUNREACH, "Network is unreachable")
        return dns.look_up(host)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(SystemResolver, "texts", lambda _, name: [dns.texts[name]] if name in dns.texts else [])
    return dns
