"""Tests for comparing live objects with those in a backup."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.restore.objects.cluster_managed import K3sComponents
from drkit.restore.objects.object_verification import DesiredObjects, KindVerification, ObjectVerification, verify_kind
from tests.contract.api_server import CONFIG_MAPS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.cluster.kube.api import Object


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


def compare_config_maps(
    sealed: Sequence[Object | None], live: Sequence[Object], *, with_extra: bool = True
) -> KindVerification:
    by_name = {("one", obj["metadata"]["name"] if obj else "left-out"): obj for obj in sealed}
    return verify_kind(
        CONFIG_MAPS, DesiredObjects(tuple(by_name), by_name.__getitem__), live, K3sComponents(), with_extra=with_extra
    )


def test_server_added_fields_and_api_version_are_ignored() -> None:
    result = compare_config_maps([config_map("a", "v1beta1", a="b")], [listed(config_map("a", a="b"))])
    assert result == KindVerification("core/configmaps", 1, found=1)
    assert ObjectVerification((result,)).equal


def test_missing_changed_skipped_and_extra_objects_are_reported() -> None:
    live = [listed(config_map(name)) for name in ("b", "more", "kube-root-ca.crt")]
    result = compare_config_maps([config_map("a"), config_map("b", a="1"), None], live)
    assert (result.sealed, result.left_out, result.found) == (3, 1, 1)
    assert result.missing == ("one/a",)
    assert [(change.name, change.fields[0].path, change.fields[0].change) for change in result.different] == [
        ("b", "data.a", "removed")
    ]
    assert result.extra == ("one/more",)
    overall = ObjectVerification((result,))
    assert (overall.complete, overall.equal) == (False, False)
    assert overall.as_json()["kinds"][0]["missing"] == ("one/a",)


def test_partial_restore_reports_no_extra_objects() -> None:
    assert (
        compare_config_maps(
            [config_map("a")], [listed(config_map(name)) for name in ("a", "b")], with_extra=False
        ).extra
        == ()
    )


def test_k3s_managed_object_is_not_a_difference() -> None:
    live = listed(config_map("coredns", a="new"), managedFields=[{"manager": "deploy@server-1"}])
    result = compare_config_maps([config_map("coredns", a="old")], [live])
    assert (result.kept, result.different) == (("one/coredns",), ())
    assert ObjectVerification((result,)).equal
