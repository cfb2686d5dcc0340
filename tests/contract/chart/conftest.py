"""A cluster's API, and a machine that has set drkit up for it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.chart import CRONJOBS, JOBS, NODE_OBJECTS, PODS, REQUIRED, SECRETS, Installation
from tests.support.kube.api_server import MemoryApi, memory_api
from tests.support.kube.kubeconfigs import kubeconfig


@pytest.fixture
def api() -> Iterator[MemoryApi]:
    with memory_api() as server:
        server.resources += [SECRETS, PODS, CRONJOBS, JOBS, NODE_OBJECTS]
        metadata = {"name": "server", "labels": {"node-role.kubernetes.io/control-plane": "true"}}
        status = {"addresses": [{"type": "InternalIP", "address": "10.0.0.2"}]}
        server.add(NODE_OBJECTS, {"metadata": metadata, "status": status})
        yield server


@pytest.fixture
def machine(api: MemoryApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    kubeconfig(tmp_path, api.url)
    return Installation(tmp_path, monkeypatch, {**REQUIRED, "schedule": {"drills": "0 1 * * *"}})
