"""Which workloads have to be unsealed after a rebuild."""

from __future__ import annotations

from typing import Any

import pytest

from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.sources.k3s.sealed_stores import find_sealed_stores
from tests.support.kube.gate_objects import ListedObjects, arguments, pod_of, workload

SERVER = 'listener "tcp" {}\nstorage "raft" {}\n'


@pytest.mark.parametrize(
    ("settings", "is_sealed"),
    [
        (SERVER + '#seal "gcpckms" {}', True),
        ('{"storage": {"file": {}}, "listener": [{"tcp": {}}]}', True),
        (SERVER + 'seal "transit" {}', False),
        ('listener "tcp" {}\nauto_auth {}', False),
        ('"storage":' + " " * 1_000_000, False),
    ],
    ids=["default of the chart", "JSON", "unseals itself", "agent", "endless white space"],
)
def test_configuration_shows_whether_a_store_starts_sealed(settings: str, *, is_sealed: bool) -> None:
    api: Any = ListedObjects(pod_of(workload("keys/a", "StatefulSet", **arguments(settings))))

    assert find_sealed_stores(ClusterPods(api)) == (["keys/StatefulSet/a"] if is_sealed else [])
