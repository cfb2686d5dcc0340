"""Restoring an export into a new cluster, on real API servers without nodes."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from drkit.cluster.kube.api import Object
from drkit.sources.objects.restore.apply import apply
from drkit.sources.objects.restore.rename_namespaces import rename_in_objects
from drkit.sources.objects.restore.selection import SpooledObjects, parse_selector, select_objects, spool_objects
from drkit.sources.objects.restore.verification import verify_objects
from tests.support.kube import sample_objects
from tests.support.kube.manifest_export import Exported
from tests.support.lab.planes import Plane, plane

# Building the control plane needs the same tools as the lab.
pytestmark = [pytest.mark.hours, pytest.mark.timeout(1800)]

PREFIX = "old"


@pytest.fixture(scope="module")
def exported() -> Iterator[Exported]:
    """Export a cluster that has an object of every built-in kind."""
    with plane() as old:
        definition = sample_objects.definition(PREFIX)
        old.make([definition])
        old.kubectl("wait", "--for=condition=Established", f"crd/{definition['metadata']['name']}")
        old.make(sample_objects.objects(PREFIX, f"{PREFIX}-in"))
        yield old.export()


@pytest.fixture
def new_cluster() -> Iterator[Plane]:
    with plane() as cluster:
        yield cluster


@contextmanager
def load_objects(exported: Exported) -> Iterator[SpooledObjects]:
    with spool_objects(exported.restorable) as objects:
        yield objects


def object_files(exported: Exported) -> dict[str, bytes]:
    return {path: content for path, content in exported.files.items() if path.startswith("objects/")}


def test_restored_cluster_exports_identically_and_a_second_run_is_a_no_op(
    exported: Exported, new_cluster: Plane
) -> None:
    with load_objects(exported) as objects:
        first = apply(new_cluster.api, objects)
        assert first.applied > 50
        assert first.replaced == ()

        reexported = new_cluster.export()
        assert sorted(object_files(reexported)) == sorted(object_files(exported))
        different = [
            path for path, content in object_files(exported).items() if object_files(reexported)[path] != content
        ]
        assert different == []

        second = apply(new_cluster.api, objects)
        comparison = verify_objects(new_cluster.api, objects)
    assert comparison.equal
    assert [kind for kind in comparison.kinds if kind.managed or kind.found != kind.expected] == []
    assert sum(kind.expected for kind in comparison.kinds) == len(object_files(exported))
    assert second.applied == 0
    assert second.equal == len(object_files(exported))


@pytest.mark.parametrize("after", [3, 60, 150])
def test_killed_run_is_completed_by_the_next(
    exported: Exported, new_cluster: Plane, tmp_path: Path, after: int
) -> None:
    (tmp_path / "archive").write_bytes(exported.archive)
    (tmp_path / "details.json").write_text(json.dumps(exported.details))
    argv = [
        sys.executable,
        "-m",
        "tests.support.restore.run_apply_objects",
        str(new_cluster.running.kubeconfig),
        str(tmp_path),
    ]

    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for line in child.stdout:
            if int(line) == after:
                child.send_signal(signal.SIGKILL)
                break
    assert child.returncode == -signal.SIGKILL

    with load_objects(exported) as objects:
        apply(new_cluster.api, objects)
    assert object_files(new_cluster.export()) == object_files(exported)


def test_apply_continues_after_an_api_server_crash(exported: Exported, new_cluster: Plane) -> None:
    crashed = threading.Event()

    def crash(done: int, _: int) -> None:
        if done == 100:
            new_cluster.running.stop_api()
            crashed.set()

    def restart() -> None:
        crashed.wait()
        new_cluster.running.start_api()

    with load_objects(exported) as objects:
        thread = threading.Thread(target=restart)
        thread.start()
        try:
            apply(new_cluster.api, objects, progress=crash)
        finally:
            crashed.set()
            thread.join()
    assert object_files(new_cluster.export()) == object_files(exported)


def test_verification_names_missing_changed_and_managed_objects(exported: Exported, new_cluster: Plane) -> None:
    with load_objects(exported) as objects:
        apply(new_cluster.api, objects)
        namespace = f"{PREFIX}-in"
        new_cluster.kubectl("delete", "-n", namespace, "configmap/configmap", "ingress/ingress")
        new_cluster.kubectl("patch", "-n", namespace, "secret/secret", "-p", '{"data": {"password": "b3RoZXI="}}')
        new_cluster.kubectl("create", "configmap", "-n", namespace, "more")
        new_cluster.kubectl("label", "clusterrole", "view", "more=yes")
        comparison = verify_objects(new_cluster.api, objects)
        by_kind = {kind.kind: kind for kind in comparison.kinds}

        def omit_changed_kinds(obj: Object) -> Object | None:
            return None if obj["kind"] in {"ConfigMap", "Ingress", "Secret"} else obj

        filtered = verify_objects(new_cluster.api, objects, omit_changed_kinds)
    assert not comparison.complete
    assert by_kind["core/configmaps"].missing == (f"{namespace}/configmap",)
    assert by_kind["networking.k8s.io/ingresses"].missing == (f"{namespace}/ingress",)
    changes = [
        (change.name, field.path, field.after)
        for change in by_kind["core/secrets"].different
        for field in change.fields
    ]
    assert changes == [("secret", "data.password", "<hidden>")]
    assert by_kind["rbac.authorization.k8s.io/clusterroles"].managed == ("view",)
    assert sum(len(kind.missing) + len(kind.different) for kind in comparison.kinds) == 3
    assert filtered.equal
    assert {kind.kind: kind.excluded for kind in filtered.kinds}["networking.k8s.io/ingresses"] == 1


def test_namespace_is_restored_under_another_name(exported: Exported, new_cluster: Plane) -> None:
    definition = sample_objects.definition(PREFIX)["metadata"]["name"]
    selectors = [
        parse_selector(f"manifests/{PREFIX}-in"),
        parse_selector(f"manifests/-/CustomResourceDefinition/{definition}"),
    ]
    renamed = rename_in_objects(select_objects(exported.restorable, selectors), {f"{PREFIX}-in": "copy"})

    with spool_objects(renamed) as objects:
        result = apply(new_cluster.api, objects)
        assert verify_objects(new_cluster.api, objects).equal

    reexported = new_cluster.export()
    copied = [path for path in object_files(reexported) if "/namespaces/copy/" in path]
    assert len(copied) == len([path for path in object_files(exported) if f"/namespaces/{PREFIX}-in/" in path])
    assert not [path for path in object_files(reexported) if f"/namespaces/{PREFIX}-in/" in path]
    # The Namespace and the CustomResourceDefinition are the only cluster-scoped objects.
    assert result.applied + result.equal == len(copied) + 2
