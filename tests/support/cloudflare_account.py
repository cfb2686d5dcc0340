"""The fixture ``cloudflare``: an account at the stand-in for Cloudflare's API."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from drkit_lab.cloudflare_api import CloudflareStandIn, serve_cloudflare

CLOUDFLARE_ACCOUNT = {"provider": "cloudflare", "token": {"env": "CLOUDFLARE_API_TOKEN"}}
"""The entry for the section ``dns``."""


@pytest.fixture
def cloudflare(monkeypatch: pytest.MonkeyPatch) -> Iterator[CloudflareStandIn]:
    """Serve the empty zone example.com. A process that does not inherit the environment needs ``cloudflare.env``."""
    with serve_cloudflare() as stand_in:
        stand_in.add_zone("example.com")
        for name, value in stand_in.env.items():
            monkeypatch.setenv(name, value)

        yield stand_in
