"""Running single restore steps against a real API server."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from drkit.cluster.kube.api import Object
from drkit.sources.objects.restore.steps import ApplyManifests, VerifyObjects
from drkit.target.gate.rebuild_steps import CloseGate, OpenGate
from drkit.vault.points.descriptor import OK, SourceEntry
from tests.support.kube.manifest_export import Exported
from tests.support.lab.planes import Plane
from tests.support.restore.step_runner import StepRunner, make_plan
from tests.support.vault.memory_vault import MemoryVault

RESTORE = "20260301t120000z-abc123"
DEPLOYMENTS = "/apis/apps/v1/namespaces/shop/deployments"


def deployment(name: str, replicas: int, url: str = "") -> Object:
    """Return a Deployment whose pods get ``url`` as their database address."""
    labels = {"app": name}
    env = [{"name": "DATABASE_URL", "value": url}] if url else []
    spec = {"containers": [{"name": "app", "image": "example.com/app:1", "env": env}]}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec},
        },
    }


@contextmanager
def step_runner(exported: Exported, cluster: Plane, mode: str = "manifests", **options: Any) -> Iterator[StepRunner]:
    """Yield a runner that restores ``exported`` to ``cluster``."""
    digest = hashlib.sha256(exported.archive).hexdigest()
    size = len(exported.archive)
    entry = SourceEntry(
        name="manifests",
        kind="manifests",
        vault="cluster",
        status=OK,
        archive="one",
        path="manifests.tar",
        size=size,
        sha256=digest,
    )
    entry.details.update(exported.details)

    plan = make_plan(CloseGate(), ApplyManifests(), OpenGate(), VerifyObjects(), mode=mode, **options)

    vaults = {"cluster": MemoryVault("cluster")}
    vaults["cluster"].create()
    vaults["cluster"].store_files(entry.archive, {entry.path: exported.archive})

    runner = StepRunner(plan, [entry], vaults, api=cluster.api, restore_id=RESTORE)
    with runner.context.stack:
        yield runner
