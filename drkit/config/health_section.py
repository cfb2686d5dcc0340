"""The model of the section ``health``."""

from __future__ import annotations

from typing import Self
from urllib.parse import urlsplit

from pydantic import model_validator

from drkit.config.sections import Model


class HealthUrl(Model):
    """A URL that must respond after a restore and during drills."""

    url: str
    """An HTTP or HTTPS URL, ideally one that also tests the database; or ``tcp://HOST:PORT`` or ``tls://HOST:PORT``."""
    expect: str = ""
    """For ``tcp`` and ``tls``: a text that the service must send, such as the ``"220 "`` of a mail server."""
    send: str = ""
    """A text to send first, for a service without a greeting. It appears in the records of drills."""
    proxy_protocol: bool = False
    """For ``tcp``: start with a PROXY header. Leave it off behind a load balancer that adds one."""

    @property
    def host(self) -> str:
        """The URL's host name in lower case; empty if it is malformed."""
        try:
            return urlsplit(self.url).hostname or ""
        except ValueError:
            return ""

    @property
    def is_tcp(self) -> bool:
        """Whether the service is checked over plain TCP or TLS, and not with an HTTP request."""
        return self.url.startswith(("tcp://", "tls://"))

    @model_validator(mode="after")
    def _validate_options(self) -> Self:
        if not self.is_tcp:
            if self.expect or self.send or self.proxy_protocol:
                raise ValueError("expected expect, send and proxy_protocol only with tcp:// or tls://")
            return self

        parts = urlsplit(self.url)
        has_host_and_port = bool(parts.hostname and parts.port)
        if not has_host_and_port or parts.path or parts.username:
            raise ValueError("expected tcp://HOST:PORT or tls://HOST:PORT")

        if not self.expect:
            raise ValueError('expected a text, such as expect: "220 ": a load balancer accepts every connection')
        if self.proxy_protocol and parts.scheme == "tls":
            raise ValueError("expected proxy_protocol only with tcp://")

        return self
