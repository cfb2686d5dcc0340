"""Who may use the console: a browser that has opened a login link.

A link has a random token. ``drkit web`` creates an empty file in ``answers/tokens/``, whose name is the token's hash
and whose modification time is when it was issued.

The web process cannot write there, so it can neither issue a token nor delete a used one. It keeps the used tokens in
memory instead. A restart loses that list, so all tokens from before the start count as used.
"""

from __future__ import annotations

import hashlib
import secrets
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import urlsplit

from drkit.common import state
from drkit.service.schedule.console_supervisor import ConsoleDirectory

LINK_SECONDS = 900.0
SESSION_SECONDS = 12 * 3600
_SECRET_BYTES = 32
_LOOPBACK_NAMES = frozenset({"localhost", "127.0.0.1", "::1"})


def issue_token(directory: ConsoleDirectory) -> str:
    """Return a token that logs one browser in, within ``LINK_SECONDS``. Also delete the expired ones."""
    for path in _token_directory(directory).glob("*"):
        if not _is_recent(path):
            path.unlink(missing_ok=True)

    token = secrets.token_urlsafe(_SECRET_BYTES)
    state.write_durably(_token_directory(directory) / _digest(token), "")
    return token


class Sessions:
    """The sessions of one web process. They end with it, and so do the tokens from before ``started`` (Unix time)."""

    def __init__(self, directory: ConsoleDirectory, started: float) -> None:
        self._token_directory = _token_directory(directory)
        self._lock = threading.Lock()

        # Both have only digests, never the secrets themselves.
        self._used_tokens = {path.name for path in self._token_directory.glob("*") if _issued_at(path) < started}
        self._session_expiries: dict[str, float] = {}

    def log_in(self, token: str) -> str | None:
        """Use a token up and return the id of a new session, or return None if the token is not valid."""
        digest = _digest(token)

        with self._lock:
            if digest in self._used_tokens or not _is_recent(self._token_directory / digest):
                return None
            self._used_tokens.add(digest)

            session = secrets.token_urlsafe(_SECRET_BYTES)
            self._session_expiries[_digest(session)] = time.time() + SESSION_SECONDS
            return session

    def is_valid(self, session: str) -> bool:
        expires = self._session_expiries.get(_digest(session))
        return expires is not None and expires > time.time()


def expected_origin(peer: str, host: str) -> str | None:
    """Return the console's origin for a request, or None if its address or its Host header is not allowed.

    A request must come from a loopback address, with a loopback host. Any other host could be one that an attacker's
    site has pointed at the loopback address (DNS rebinding). The host may have any port, because a tunnel may use
    another one.

    Args:
        peer: the IP address that the connection comes from.
        host: the Host header, such as ``localhost:8470``.
    """
    with suppress(ValueError):
        # urlsplit would take anything before an "@" for a user name.
        is_loopback_host = urlsplit(f"//{host}").hostname in _LOOPBACK_NAMES and "@" not in host
        if is_loopback_host and ip_address(peer).is_loopback:
            return f"http://{host}"

    return None


def is_same_origin(method: str, headers: Mapping[str, str], origin: str) -> bool:
    """Return whether a request's Origin header is the console's. Only a request that reads may have none.

    The cookie's SameSite attribute is not enough: for cookies, another port of this machine is the same site.
    """
    sent_origin = headers.get("Origin")
    if sent_origin is None:
        return method in {"GET", "HEAD"}

    return sent_origin == origin


def _token_directory(directory: ConsoleDirectory) -> Path:
    return directory.answers / "tokens"


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def _is_recent(path: Path) -> bool:
    return time.time() - _issued_at(path) < LINK_SECONDS


def _issued_at(path: Path) -> float:
    """Return the Unix time of a token's file. A token that has no file gets 0, and so counts as expired."""
    try:
        return path.stat().st_mtime
    except FileNotFoundError:
        return 0.0
