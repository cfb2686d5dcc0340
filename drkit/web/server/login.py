"""Who may use the console: a browser that has opened a login link, or a user whom a trusted proxy names.

A link has a random token. ``drkit web`` stores its hash among the answers, where the web process cannot write.
"""

from __future__ import annotations

import hashlib
import secrets
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from urllib.parse import urlsplit

from drkit.common import state
from drkit.config.web_section import WebProxyConfig
from drkit.service.schedule.console_supervisor import ConsoleDirectory

LINK_SECONDS = 900.0
SESSION_SECONDS = 12 * 3600
_LOOPBACK_NAMES = frozenset({"localhost", "127.0.0.1", "::1"})


def issue_token(directory: ConsoleDirectory) -> str:
    """Return a token that logs one browser in, within ``LINK_SECONDS``."""
    for path in _tokens(directory).glob("*"):
        if not _is_recent(path):
            path.unlink(missing_ok=True)
    token = secrets.token_urlsafe(32)
    state.write_durably(_tokens(directory) / _digest(token), "")
    return token


class Sessions:
    """The sessions of one web process. They end with it, and so do the tokens from before ``started`` (Unix time)."""

    def __init__(self, directory: ConsoleDirectory, started: float) -> None:
        self._tokens = _tokens(directory)
        self._lock = threading.Lock()
        self._used = {path.name for path in self._tokens.glob("*") if _issued(path) < started}
        self._expiries: dict[str, float] = {}

    def log_in(self, token: str) -> str | None:
        """Use a token up and return the id of a new session, or return None if the token is not valid."""
        with self._lock:
            if _digest(token) in self._used or not _is_recent(self._tokens / _digest(token)):
                return None
            self._used.add(_digest(token))
            session = secrets.token_urlsafe(32)
            self._expiries[_digest(session)] = time.time() + SESSION_SECONDS
            return session

    def is_valid(self, session: str) -> bool:
        return self._expiries.get(_digest(session), 0.0) > time.time()


def expected_origin(peer: str, host: str, proxy: WebProxyConfig | None) -> str | None:
    """Return the console's origin for a request, or None if its address or its Host header is not allowed.

    Any other host name could be one that an attacker's site has pointed at the loopback address (DNS rebinding).
    The port is free, because a tunnel may use another one.
    """
    if proxy and host == urlsplit(proxy.url).netloc and is_from_proxy(peer, proxy):
        return proxy.url
    with suppress(ValueError):
        parts = urlsplit(f"//{host}")
        if parts.hostname in _LOOPBACK_NAMES and "@" not in host and _parse_peer(peer).is_loopback:
            return f"http://{host}"
    return None


def is_from_proxy(peer: str, proxy: WebProxyConfig) -> bool:
    """Return whether a connection comes from one of the proxy's addresses."""
    return any(_parse_peer(peer) in network for network in proxy.addresses)


def is_same_origin(method: str, headers: Mapping[str, str], origin: str) -> bool:
    """Return whether no other site has sent a request. For cookies, another port of this machine is the same site."""
    sent = headers.get("Origin")
    return sent == origin or (sent is None and method in {"GET", "HEAD"})


def _parse_peer(peer: str) -> IPv4Address | IPv6Address:
    address = ip_address(peer)
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def _tokens(directory: ConsoleDirectory) -> Path:
    return directory.answers / "tokens"


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def _is_recent(path: Path) -> bool:
    return time.time() - _issued(path) < LINK_SECONDS


def _issued(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except FileNotFoundError:
        return 0.0
