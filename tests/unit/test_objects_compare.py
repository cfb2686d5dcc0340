"""Tests for comparing live objects with those in a backup."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.restore.objects.compare import KindProof, Proof, Wishes, of_kind
from drkit.restore.objects.kept import Own
from tests.contract.api_server import CONFIG_MAPS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.cluster.kube import Object


def config_map(name: str, api_version: str = "v1", **data: str) -> Object:
    return {
        "apiVersion": api_version,
        "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "one"},
        "data": data,
    }


def listed(obj: Object, **metadata: Any) -> Object:
    """Return the object as the API lists it."""
    return {"metadata": {**obj["metadata"], "uid": "u", "resourceVersion": "7", **metadata}, "data": obj["data"]}


def compared(sealed: Sequence[Object | None], live: Sequence[Object], *, with_extra: bool = True) -> KindProof:
    by_name = {("one", obj["metadata"]["name"] if obj else "left-out"): obj for obj in sealed}
    return of_kind(CONFIG_MAPS, Wishes(tuple(by_name), by_name.__getitem__), live, Own(), with_extra=with_extra)


def test_what_the_server_adds_is_no_difference() -> None:
    result = compared([config_map("a", "v1beta1", a="b")], [listed(config_map("a", a="b"))])
    assert result == KindProof("core/configmaps", 1, found=1)
    assert Proof((result,)).equal


def test_each_difference_is_told() -> None:
    live = [listed(config_map(name)) for name in ("b", "more", "kube-root-ca.crt")]
    result = compared([config_map("a"), config_map("b", a="1"), None], live)
    assert (result.sealed, result.left_out, result.found) == (3, 1, 1)
    assert result.missing == ("one/a",)
    assert [(change.name, change.fields[0].path, change.fields[0].change) for change in result.different] == [
        ("b", "data.a", "removed")
    ]
    assert result.extra == ("one/more",)
    overall = Proof((result,))
    assert (overall.complete, overall.equal) == (False, False)
    assert overall.as_json()["kinds"][0]["missing"] == ("one/a",)


def test_a_part_says_nothing_of_the_rest() -> None:
    assert compared([config_map("a")], [listed(config_map(name)) for name in ("a", "b")], with_extra=False).extra == ()


def test_what_differs_and_is_the_clusters_own_is_set_apart() -> None:
    live = listed(config_map("coredns", a="new"), managedFields=[{"manager": "deploy@server-1"}])
    result = compared([config_map("coredns", a="old")], [live])
    assert (result.kept, result.different) == (("one/coredns",), ())
    assert Proof((result,)).equal
