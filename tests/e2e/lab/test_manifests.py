"""Exports of a real cluster are complete, can be applied, and need only read permissions."""

from __future__ import annotations

import json
from dataclasses import replace
from importlib import resources
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.client import HttpApi, connect
from drkit.cluster.kube.kubeconfig import KubeCredentials, load_kubeconfig
from drkit.cluster.kube.restorable import SKIPPED_KINDS
from drkit.common.errors import KubeRefused
from drkit.sources.objects.export import manifest_path
from drkit.sources.objects.restore.apply import apply
from drkit.sources.objects.restore.selection import spool_objects
from tests.support.kube import sample_objects
from tests.support.kube.manifest_export import Exported, export
from tests.support.lab.lab_commands import kubectl
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours]

_BUILT_IN = ("", ".k8s.io")
_CLUSTER_ROLES = Resource(
    "rbac.authorization.k8s.io", "v1", "clusterroles", "ClusterRole", namespaced=False, verbs=frozenset()
)
_APPS = frozenset({"apps", "autoscaling", "batch", "policy"})


@pytest.fixture(scope="module")
def api(lab: dict[str, Any]) -> HttpApi:
    """Connect to the lab's API server as the administrator."""
    return connect(load_kubeconfig(Path(str(lab["kubeconfig"]))))


class Sandbox:
    """A namespace and a name prefix that are reserved for one test."""

    def __init__(self, lab: dict[str, Any]) -> None:
        self.lab = lab
        self.prefix = f"test-{uuid4().hex[:8]}"
        self.namespace = f"{self.prefix}-in"

    def apply(self, objects: list[Object], *options: str) -> None:
        self.kubectl(
            "apply", *options, "-f", "-", stdin=json.dumps({"kind": "List", "apiVersion": "v1", "items": objects})
        )

    def kubectl(self, *words: str, stdin: str | None = None) -> str:
        """Run a kubectl command that must succeed and return its output."""
        result = kubectl(self.lab, *words, stdin=stdin)
        assert result.status == 0, result.err
        return result.out

    def files(self, exported: Exported) -> dict[str, bytes]:
        """Return the exported files that belong to this sandbox."""
        namespace_path = f"/namespaces/{self.namespace}/"
        return {
            path: content
            for path, content in exported.files.items()
            if path.startswith("objects/") and (namespace_path in path or ("/cluster/" in path and self.prefix in path))
        }

    def clear(self, objects: list[Object]) -> None:
        """Delete the objects and wait for their removal."""
        top_level = [obj for obj in objects if "namespace" not in obj["metadata"]]  # the others go with their namespace
        object_list = {"kind": "List", "apiVersion": "v1", "items": top_level}
        self.kubectl("delete", "--ignore-not-found", "--timeout=100s", "-f", "-", stdin=json.dumps(object_list))


@pytest.fixture
def sandbox(lab: dict[str, Any]) -> Sandbox:
    return Sandbox(lab)


def test_every_built_in_kind_survives_export_delete_and_restore(api: HttpApi, sandbox: Sandbox) -> None:
    definition = sample_objects.definition(sandbox.prefix)
    objects = sample_objects.objects(sandbox.prefix, sandbox.namespace)
    all_objects = [definition, *objects]
    try:
        sandbox.apply([definition])
        sandbox.kubectl("wait", "--for=condition=Established", f"crd/{definition['metadata']['name']}")
        sandbox.apply(objects)

        before = export(api)
        first = sandbox.files(before)
        assert _missing_kinds(before, first) == []

        sandbox.clear(all_objects)
        assert sandbox.files(export(api)) == {}

        _restore(api, before, first)
        second = sandbox.files(export(api))
    finally:
        sandbox.clear(all_objects)
    _assert_same_files(first, second)


def _assert_same_files(first: dict[str, bytes], second: dict[str, bytes]) -> None:
    assert sorted(second) == sorted(first)
    different = [path for path, content in first.items() if second[path] != content]
    assert not different, "\n".join(f"{path}\n{first[path].decode()}\n{second[path].decode()}" for path in different)


def _restore(api: HttpApi, exported: Exported, files: dict[str, bytes]) -> None:
    """Apply the objects in ``files`` as a restore does."""
    selected = [
        (kind, obj)
        for kind, obj in exported.manifests
        if manifest_path(kind, obj["metadata"].get("namespace", ""), obj["metadata"]["name"]) in files
    ]
    with spool_objects(selected) as objects:
        apply(api, objects)


def _missing_kinds(exported: Exported, files: dict[str, bytes]) -> list[str]:
    """Return the exportable built-in kinds that ``files`` does not cover."""
    present = {"/".join(path.split("/")[-3:-1]) for path in files}
    return [
        path
        for path, kind in exported.details["kinds"].items()
        if path not in present
        and (kind["group"] in _APPS or kind["group"].endswith(_BUILT_IN[1]) or not kind["group"])
        and "create" in kind["verbs"]
        and (kind["group"], kind["plural"]) not in SKIPPED_KINDS
    ]


def _rbac_manifest() -> str:
    return (resources.files("drkit.cluster") / "rbac.yaml").read_text(encoding="utf-8")


def _connect_as_reader(lab: dict[str, Any], sandbox: Sandbox) -> HttpApi:
    """Connect with only the permissions in drkit/cluster/rbac.yaml."""
    sandbox.kubectl("apply", "-f", "-", stdin=_rbac_manifest())
    token = sandbox.kubectl("create", "token", "drkit-reader", "-n", "drkit").strip()
    access = load_kubeconfig(Path(str(lab["kubeconfig"])))
    return connect(replace(access, credentials=KubeCredentials(token=token)))


def test_read_only_permissions_are_enough_to_export(lab: dict[str, Any], sandbox: Sandbox, api: HttpApi) -> None:
    try:
        reader = _connect_as_reader(lab, sandbox)
        exported = export(reader)
        assert exported.details["unreadable"] == {}
        assert exported.details["kinds"].keys() == export(api).details["kinds"].keys()
        assert {obj["kind"] for obj in exported.raw} >= {"Secret", "Node", "ClusterRole", "Pod", "Lease"}
        changed = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "namespace": "default"}}
        with pytest.raises(KubeRefused) as excinfo:
            reader.apply("/api/v1/namespaces/default/configmaps/a", changed, dry_run=True)
        assert excinfo.value.status == 403
    finally:
        sandbox.kubectl("delete", "--ignore-not-found", "--timeout=100s", "-f", "-", stdin=_rbac_manifest())


def test_unavailable_aggregated_api_is_reported_and_unserved_crd_is_not(api: HttpApi, sandbox: Sandbox) -> None:
    service: Object = {
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": {"name": f"v1.{sandbox.prefix}.example.com"},
        "spec": {
            "group": f"{sandbox.prefix}.example.com",
            "version": "v1",
            "groupPriorityMinimum": 100,
            "versionPriority": 1,
            "service": {"namespace": "default", "name": "nobody"},
            "insecureSkipTLSVerify": True,
        },
    }
    definition = sample_objects.definition(f"{sandbox.prefix}-none")
    for version in definition["spec"]["versions"]:
        version["served"] = False

    try:
        sandbox.apply([service, definition])
        until(lambda: f"{sandbox.prefix}.example.com/v1" in api.discover().failed, every=0.5)
        registration = f"/apis/apiregistration.k8s.io/v1/apiservices/{service['metadata']['name']}"
        until(lambda: "ServiceNotFound" in str(api.get(registration)), every=0.5)

        exported = export(api)
        assert exported.details["unreadable"] == {}
        (warning,) = exported.details["warnings"]
        assert warning.endswith(f"kubectl delete apiservice v1.{sandbox.prefix}.example.com")
        assert not [path for path in exported.details["kinds"] if f"{sandbox.prefix}-none" in path]
        names = {obj["metadata"]["name"] for obj in exported.raw}
        assert {service["metadata"]["name"], definition["metadata"]["name"]} <= names
    finally:
        sandbox.clear([service, definition])

    until(lambda: not api.discover().failed, every=0.5)


def test_large_objects_and_unusual_names_can_be_exported(api: HttpApi, sandbox: Sandbox) -> None:
    role: Object = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "rules": []}
    names = [
        f"{sandbox.prefix}:a:B",
        f"{sandbox.prefix}:A:b",
        f"{sandbox.prefix}-{'x' * 230}",
        f"{sandbox.prefix} a\\,;=@~#ä",
    ]
    namespace: Object = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": sandbox.namespace}}
    unusual_roles: list[Object] = [{**role, "metadata": {"name": name}} for name in names]

    try:
        for obj in unusual_roles:
            api.apply(_CLUSTER_ROLES.object_path("", obj["metadata"]["name"]), obj, dry_run=False)
        sandbox.apply([namespace])
        for number in range(6):
            name = f"large-{number}"
            data = {"text": f"{number} ä\n" * 200_000}
            large = {
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "metadata": {"name": name, "namespace": sandbox.namespace},
            }
            path = f"/api/v1/namespaces/{sandbox.namespace}/configmaps/{name}"
            api.apply(path, {**large, "data": data}, dry_run=False)

        exported = export(api)
        assert exported.details["unreadable"] == {}
        created = [
            obj
            for kind, obj in exported.manifests
            if _in_sandbox(sandbox, obj) and kind.plural in {"clusterroles", "configmaps"}
        ]
        assert sorted(obj["metadata"]["name"] for obj in created if obj["kind"] == "ClusterRole") == sorted(names)
        assert len([obj for obj in created if len(str(obj)) > 1_000_000]) == 6
    finally:
        sandbox.clear([*unusual_roles, namespace])


def _in_sandbox(sandbox: Sandbox, obj: Object) -> bool:
    metadata = obj["metadata"]
    return bool(metadata["name"].startswith(sandbox.prefix) or metadata.get("namespace") == sandbox.namespace)
