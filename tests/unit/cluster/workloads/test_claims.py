"""Tests for finding the paths and the target nodes of claims."""

from __future__ import annotations

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.workloads import claims as volume_claims
from drkit.common.errors import RestoreFailed, SourceFailed
from drkit.common.values import Ref
from drkit.sources.volumes.steps import choose_node
from tests.support.kube.volume_objects import claim, volume


@pytest.mark.parametrize("spec", [{"hostPath": {"path": "/srv/pv/"}}, {"local": {"path": "/srv/pv"}}])
def test_host_path_and_local_volumes_are_located(spec: Object) -> None:
    key = Ref("a", "one")
    assert volume_claims.locate_volume(
        key, {key: claim(*key, "pv")}, {"pv": volume(**spec)}
    ) == volume_claims.VolumePath("w1", "/srv/pv")


@pytest.mark.parametrize(
    "spec",
    [
        {"hostPath": {"path": "srv"}},
        {"hostPath": {"path": "/srv//pv"}},
        {"hostPath": {"path": "/srv/./pv"}},
    ],
)
def test_volume_without_a_clean_local_path_is_rejected(spec: Object) -> None:
    key = Ref("a", "one")
    with pytest.raises(SourceFailed):
        volume_claims.locate_volume(key, {key: claim(*key, "pv")}, {"pv": volume(**spec)})


def test_volume_goes_to_the_replacement_or_first_schedulable_node() -> None:
    nodes = [
        {"metadata": {"name": "mgr"}, "spec": {"taints": [{"effect": "NoSchedule"}]}},
        {"metadata": {"name": "w2"}, "spec": {"taints": [{"effect": "PreferNoSchedule"}]}},
        {"metadata": {"name": "w1"}, "spec": {"unschedulable": True}},
    ]
    assert choose_node(nodes, "w1") == "w1"
    assert choose_node(nodes, "gone") == "w2"
    with pytest.raises(RestoreFailed, match="no schedulable node"):
        choose_node(nodes[:1], "")
