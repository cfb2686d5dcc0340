"""Tests for the file paths of exported objects."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.kube.api import Resource
from drkit.sources.objects import export

KIND = Resource("rbac.authorization.k8s.io", "v1", "clusterroles", "ClusterRole", namespaced=False, verbs=frozenset())
_names = st.one_of(
    st.text(max_size=30), st.text("aAbB:%~./", max_size=6), st.text("x:", min_size=240, max_size=260), st.just("con")
)


@given(_names, _names)
def test_paths_are_safe_and_unique_even_ignoring_case(first: str, second: str) -> None:
    files = [export.manifest_path(KIND, "", name) for name in (first, second)]
    assert (files[0].lower() == files[1].lower()) == (first == second)
    for path in files:
        assert path.isascii()
        assert path.isprintable()
        parts = path.split("/")
        assert len(parts) == 5
        assert all(0 < len(part) <= 255 and part not in {".", ".."} for part in parts)


def test_ordinary_names_stay_readable() -> None:
    pods = Resource("", "v1", "pods", "Pod", namespaced=True, verbs=frozenset())
    assert export.manifest_path(pods, "kube-system", "a.b-c") == "objects/namespaces/kube-system/core/pods/a.b-c.yaml"
    role = export.manifest_path(KIND, "", "system:Node")
    assert role == "objects/cluster/rbac.authorization.k8s.io/clusterroles/system%3a%4eode.yaml"
    assert export.raw_path(pods) == "raw/core/pods.jsonl"
