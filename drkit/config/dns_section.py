"""The model of the section ``dns``: accounts at DNS providers other than Hetzner."""

from __future__ import annotations

import re
from typing import Self

from pydantic import field_validator, model_validator

from drkit.config.sections import Model, Secret

CLOUDFLARE = "cloudflare"

_OCTODNS_CLASS = re.compile(r"octodns\w*(\.\w+)+", re.ASCII)


class DnsAccount(Model):
    """An account at a DNS provider. Backups read its records, and a restore points them at the new cluster."""

    provider: str
    """``cloudflare``, or the class of an installed octoDNS provider, such as ``octodns_route53.Route53Provider``."""
    token: Secret | None = None
    """The API token. At Cloudflare, create it from the template "Edit zone DNS"."""
    read_token: Secret | None = None
    """A read-only token, which the pods of the Helm chart get in place of ``token``."""
    options: dict[str, str | int | bool] = {}
    """Further arguments of the octoDNS provider, as its documentation names them."""
    secret_options: dict[str, Secret] = {}
    """Such arguments that are secret, such as ``secret_access_key``."""
    read_secret_options: dict[str, Secret] = {}
    """Read-only credentials, which the pods of the Helm chart get in place of ``secret_options``."""
    zones: list[str] = []
    """The zones to use. Default: all that the provider lists."""

    @field_validator("provider")
    @classmethod
    def _validate_provider(cls, provider: str) -> str:
        if provider != CLOUDFLARE and not _OCTODNS_CLASS.fullmatch(provider):
            raise ValueError("expected cloudflare, or a class of octoDNS such as octodns_route53.Route53Provider")
        return provider

    @model_validator(mode="after")
    def _require_token(self) -> Self:
        if self.provider == CLOUDFLARE and self.token is None:
            raise ValueError("expected a token for Cloudflare, such as token: {env: CLOUDFLARE_API_TOKEN}")
        return self
