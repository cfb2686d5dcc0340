"""Restoring an export into a new cluster, on real API servers without nodes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from drkit.sources.objects.restore.apply import apply
from drkit.sources.objects.restore.selection import SpooledObjects, spool_objects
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
