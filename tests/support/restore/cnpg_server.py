"""An API server in memory into which a CloudNativePG cluster is restored."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from drkit.cluster.kube.api import Resource
from drkit.cluster.kube.resources import CLAIMS, CLUSTERS, CONFIG_MAPS, PODS, SECRETS, VOLUMES
from drkit.common.values import Ref
from tests.support.kube.api_server import LIST_VERBS, MemoryApi, memory_api
from tests.support.restore.cnpg_objects import OWNER, cluster, make_object, secret

MAIN = Ref("postgres", "main-db")
KINDS = (CLUSTERS, SECRETS, PODS, CLAIMS, VOLUMES, CONFIG_MAPS)
LABEL = {"cnpg.io/cluster": "main-db"}


@pytest.fixture
def memory_server() -> Iterator[MemoryApi]:
    """Serve a restored datastore with a CloudNativePG cluster and some unrelated objects."""
    with memory_api() as api:
        api.resources = [*(replace(kind, verbs=LIST_VERBS) for kind in KINDS)]
        reset_objects(api)
        yield api


def reset_objects(api: MemoryApi) -> None:
    """Reset the API to its initial objects."""
    api.objects.clear()
    api.add(CLUSTERS, cluster())
    api.add(SECRETS, secret("main-db-app", OWNER, username="docfast", password="kept"), secret("main-db-ca", OWNER))
    api.add(SECRETS, secret("other"))
    api.add(PODS, make_object("main-db-1", labels=LABEL, ownerReferences=[OWNER]), make_object("web"))

    finalizers = ["kubernetes.io/pvc-protection"]
    api.add(
        CLAIMS,
        make_object("main-db-1", labels=LABEL, ownerReferences=[OWNER], finalizers=finalizers),
        make_object("web"),
    )

    volume = make_object(
        "pvc-1", spec={"claimRef": {"namespace": "postgres", "name": "main-db-1"}}, finalizers=finalizers
    )
    del volume["metadata"]["namespace"]
    api.add(VOLUMES, volume)


def names(api: MemoryApi, kind: Resource) -> list[str]:
    return sorted(obj["metadata"]["name"] for obj in api.objects.get(kind.path, []))


def start_primary(api: MemoryApi) -> None:
    """Start a primary, as the operator would."""
    stored = api.objects[CLUSTERS.path][0]
    stored["status"] = {"currentPrimary": "main-db-1", "targetPrimary": "main-db-1", "instanceNames": ["main-db-1"]}
    pod = make_object("main-db-1", labels=LABEL)
    pod["status"] = {"containerStatuses": [{"name": "postgres", "ready": True, "containerID": "containerd://1"}]}
    api.add(PODS, pod)
