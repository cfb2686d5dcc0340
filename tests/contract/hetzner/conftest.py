"""A stand-in for each test, and the provider that talks to it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import RecordingReporter
from tests.support.hetzner.restore_steps import TOKEN, hetzner


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reach the stand-in directly. Searching the environment for a proxy takes a fifth of each request's time."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")


@pytest.fixture
def machines() -> MemoryBackend:
    """Return the stand-in's server backend."""
    return MemoryBackend()


@pytest.fixture
def api(machines: MemoryBackend) -> Iterator[HetznerStandIn]:
    """Run a stand-in with an empty project."""
    with serve_api(machines, TOKEN) as running:
        yield running


@pytest.fixture
def reporter() -> RecordingReporter:
    """Return a reporter that records the provider's messages."""
    return RecordingReporter()


@pytest.fixture
def provider(api: HetznerStandIn, reporter: RecordingReporter) -> HetznerProvider:
    return hetzner(api, reporter)
