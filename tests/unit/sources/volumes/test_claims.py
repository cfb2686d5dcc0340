"""Tests for selecting volume claims and finding their paths, workloads and target nodes."""

from __future__ import annotations

import pytest

from drkit.cluster.kube.api import Object
from drkit.common.errors import RestoreFailed, SourceFailed
from drkit.common.values import Ref
from drkit.config.volume_section import VolumeSelector
from drkit.sources.volumes import claims as volume_claims
from drkit.sources.volumes.steps import choose_node
from tests.support.kube.volume_objects import claim, volume


def test_claims_are_selected_by_name_and_labels() -> None:
    """A named claim need not exist. A claim selected twice goes to the vaults of both entries."""
    existing = [claim("a", "one", app="web"), claim("a", "two", app="web", tier="x"), claim("b", "one", app="web")]
    entries = [
        VolumeSelector(namespace="a", labels={"app": "web"}),
        VolumeSelector(claim="a/two", vaults=["offsite", "cluster"]),
        VolumeSelector(claim="c/gone"),
    ]
    selected = volume_claims.select_claims(entries, existing)
    assert {claim: {name for entry in found for name in entry.vaults} for claim, found in selected.items()} == {
        ("a", "one"): {"cluster"},
        ("a", "two"): {"cluster", "offsite"},
        ("c", "gone"): {"cluster"},
    }
    assert list(volume_claims.select_claims([VolumeSelector(namespace="a")], existing)) == [("a", "one"), ("a", "two")]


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


def test_released_volume_of_a_recreated_claim_is_not_listed_when_claims_are_an_iterator() -> None:
    released = {**volume(), "status": {"phase": "Released"}}
    assert volume_claims.find_uncovered_volumes([released], (), (), (), None)
    claims = iter([claim("a", "one", "new")])
    assert not volume_claims.find_uncovered_volumes([released], claims, (), (), None, {Ref("a", "one")})
