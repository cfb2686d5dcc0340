"""Models of the section ``web``, which configures the web console."""

from __future__ import annotations

from pydantic import Field, IPvAnyAddress, IPvAnyNetwork

from drkit.config.sections import Model


class WebProxyConfig(Model):
    """A reverse proxy that logs the users in. The console trusts its header instead of a login link."""

    url: str = Field(pattern=r"^https://[a-z0-9.-]+(:[0-9]{1,5})?$")
    """The address at which users reach the console, such as ``https://drkit.example.com``."""
    header: str = Field(pattern=r"^[A-Za-z][A-Za-z0-9-]*$")
    """The header with the user's name. The proxy must remove it from what the client sends."""
    addresses: list[IPvAnyNetwork] = Field(min_length=1)
    """The addresses or networks of the proxy. Any program that can connect from there can log in."""
    listen: IPvAnyAddress | None = None
    """The address to listen on if the proxy is on another machine or in another pod, such as ``0.0.0.0``."""


class WebConfig(Model):
    """Settings of ``drkit web``, and of the console in the Helm chart."""

    port: int = Field(default=8470, ge=0, le=65535)
    """The port on the loopback address; 0 for any free one."""
    proxy: WebProxyConfig | None = None
