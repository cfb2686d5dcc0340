"""Reading and replacing drkit's Lease."""

from __future__ import annotations

import threading
import time
from typing import Any

from drkit.cluster import lease
from drkit.cluster.kube.api import Object
from drkit.cluster.lease import LeaseTiming
from tests.support.kube.api_server import MemoryApi, resource

LEASES = resource("leases", "Lease", "coordination.k8s.io")
QUICK = LeaseTiming(duration=60, renew_interval=0.1, poll_interval=0.02)
WAIT_SECONDS = 60.0


def put_foreign_lease(api_server: MemoryApi, **spec: Any) -> Object:
    """Store a Lease that another process holds."""
    manifest: Object = {
        "metadata": {
            "namespace": lease.NAMESPACE,
            "name": lease.NAME,
            "annotations": {"drkit/operation": "drill other"},
        },
        "spec": {
            "holderIdentity": "other",
            "leaseDurationSeconds": 1,
            "acquireTime": "2026-03-01T12:00:00.000000Z",
            "renewTime": "2026-03-01T12:00:00.000000Z",
            "leaseTransitions": 4,
            **spec,
        },
    }

    api_server.put(LEASES, manifest)
    return manifest


def lease_spec(api_server: MemoryApi) -> dict[str, Any]:
    spec: dict[str, Any] = api_server.objects[LEASES.path][0]["spec"]
    return spec


def wait_until(condition: Any) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        threading.Event().wait(0.01)
