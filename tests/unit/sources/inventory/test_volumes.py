"""Every claim is protected, unless an exception from its own namespace or from drkit.yaml says otherwise."""

from __future__ import annotations

from typing import Any

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.kube.client import connect
from drkit.config.volume_section import VolumeHooks
from drkit.sources.interfaces.source import UnavailableSource
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.inventory.discover import claim_sources, volume_sources
from drkit.sources.kinds import record_inventory, report_inventory
from drkit.vault.points.applications import uncovered_volumes
from tests.support.kube.api_server import memory_api
from tests.support.kube.inventory_objects import claim, discovery, make_config, pod_spec, protections, thing, workload

SKIP = {"drkit.dev/backup": "skip"}
PROTECT = {"drkit.dev/backup": "protect"}
VELERO_LABEL = {"velero.io/exclude-from-backup": "true"}
VELERO_PODS = {"backup.velero.io/backup-volumes-excludes": "other, v0"}
DATA = claim("shop/data")


def web(name: str = "shop/web", **options: Any) -> Object:
    return workload(name, pod_spec("data"), **options)


@pytest.mark.parametrize(
    ("objects", "expected"),
    [
        ([DATA], "files"),
        ([DATA, web()], "files"),
        ([claim("shop/data", annotations=SKIP)], "skipped: by drkit.dev/backup"),
        ([DATA, web(annotations=SKIP)], "skipped: by drkit.dev/backup"),
        ([DATA, web(on_pods=SKIP)], "skipped: by drkit.dev/backup"),
        ([DATA, thing("Namespace", "shop", annotations=SKIP)], "skipped: by drkit.dev/backup"),
        ([DATA, web(annotations=PROTECT), thing("Namespace", "shop", annotations=SKIP)], "files"),
        ([claim("shop/data", annotations=PROTECT), web(annotations=SKIP)], "files"),
        ([DATA, web(annotations=SKIP), web("shop/worker")], "files"),
        ([DATA, web("other/web", annotations=SKIP), thing("Namespace", "other", annotations=SKIP)], "files"),
        ([claim("shop/data", annotations={"drkit.dev/backup": "false"})], "files"),
        ([claim("shop/data", annotations={"k8up.io/backup": "false"})], "skipped: by k8up.io/backup"),
        ([claim("shop/data", annotations={"k8up.io/backup": "false", **PROTECT})], "files"),
        ([claim("shop/data", labels=VELERO_LABEL)], "skipped: by velero.io/exclude-from-backup"),
        ([DATA, thing("Namespace", "shop", labels=VELERO_LABEL)], "skipped: by velero.io/exclude-from-backup"),
        ([DATA, web(on_pods=VELERO_PODS)], "skipped: by backup.velero.io/backup-volumes-excludes"),
        ([DATA, web(on_pods=VELERO_PODS), web("shop/worker")], "files"),
        ([claim("shop/data", ownerReferences=[{"kind": "Pod"}])], "skipped: it is deleted with its pod"),
        ([claim("shop/data", mode="Block")], "not covered: a raw block device has no files"),
    ],
)
def test_claim_is_protected_unless_its_own_namespace_says_otherwise(objects: list[Object], expected: str) -> None:
    call = discovery(*objects)

    assert protections(call) == {"shop/data": expected}
    assert [source.name for source in volume_sources(call)] == (["volumes/shop/data"] if expected == "files" else [])


def test_entry_that_names_a_claim_wins_over_every_exception() -> None:
    objects = [claim("shop/data", annotations=SKIP), claim("shop/cache", annotations=SKIP), claim("shop/logs")]
    call = discovery(*objects, skip_volumes=["shop/*a*", "*/logs"], volumes=[{"claim": "shop/data"}])

    assert protections(call) == {
        "shop/cache": "skipped: by skip_volumes",
        "shop/data": "files",
        "shop/logs": "skipped: by skip_volumes",
    }


def test_options_come_from_entries_and_annotations() -> None:
    hooks = {"drkit.dev/before-backup": "pause", "drkit.dev/after-backup": "resume"}
    objects = [
        claim("shop/data", annotations={"drkit.dev/exclude": "cache, ../other\n**/*.tmp"}),
        claim("shop/plain", annotations=hooks),
        web(annotations={"drkit.dev/backup": "stop", **hooks}),
    ]
    entries = [{"claim": "shop/data", "exclude": ["previews"], "vaults": ["databases"]}]
    call = discovery(*objects, volumes=[*entries, {"claim": "shop/mistyped"}])

    data, plain = claim_sources(call)
    assert (data.exclude, data.vaults, data.stop) == (("previews", "cache", "**/*.tmp"), ("databases",), True)
    assert data.hooks == VolumeHooks(before="pause", after="resume", container="main")
    assert (plain.exclude, plain.vaults, plain.stop, plain.hooks) == ((), ("cluster",), False, None)

    assert report_inventory(call).warnings == (
        "shop/data: ignoring a pattern in drkit.dev/exclude: expected a name in the volume's root first",
        "volumes in drkit.yaml names shop/mistyped, which does not exist",
    )


def test_what_cannot_be_backed_up_is_named() -> None:
    released = {"claimRef": {"namespace": "old", "name": "data"}, "capacity": {"storage": "1Gi"}}
    objects = [
        claim("shop/data", mode="Block"),
        web(),
        thing("PersistentVolume", "pv-old", spec=released, status={"phase": "Released"}),
        thing("PersistentVolumeClaim", "shop/pending", spec={}),
    ]

    uncovered = uncovered_volumes(report_inventory(discovery(*objects)).applications)
    assert [(volume.volume, volume.reason) for volume in uncovered] == [
        ("old/data", "its claim was deleted, and only pv-old is left"),
        ("shop/data", "a raw block device has no files"),
    ]

    own_dump = {"workload": "shop/web", "commands": {"backup": ["dump"], "restore": ["load"]}}
    assert not uncovered_volumes(
        report_inventory(discovery(*objects, skip_volumes=["old/*"], command_sources=[own_dump])).applications
    )


def test_cloudnative_pg_is_listed_as_a_database_and_can_be_skipped() -> None:
    objects = [
        thing("Cluster", "shop/main"),
        claim("shop/main-1", labels={"cnpg.io/cluster": "main"}),
        thing("Cluster", "shop/scratch", annotations=SKIP),
    ]

    assert protections(discovery(*objects)) == {"shop/main": "dump", "shop/scratch": "skipped: by drkit.dev/backup"}
    assert not report_inventory(discovery(*objects)).without_databases
    assert report_inventory(discovery(objects[-1])).without_databases


def test_volumes_of_the_last_backup_fail_if_the_claims_cannot_be_listed() -> None:
    with memory_api() as api:
        api.granted = ()

        def failed_sources() -> list[str]:
            sources = volume_sources(DiscoveryCall(make_config(), connect(api.access)))
            return [source.name for source in sources if isinstance(source, UnavailableSource)]

        assert failed_sources() == ["volumes"]

        record_inventory(discovery(DATA))
        assert failed_sources() == ["volumes/shop/data"]


def test_stateful_set_with_billions_of_replicas_is_no_burden() -> None:
    huge = workload("shop/web", pod_spec("data"), "StatefulSet")
    huge["spec"]["replicas"] = 2**31 - 1

    assert protections(discovery(DATA, huge)) == {"shop/data": "files"}


def test_overlong_list_of_patterns_leaves_nothing_out() -> None:
    call = discovery(claim("shop/data", annotations={"drkit.dev/exclude": "cache," + "a" * 200_000}))

    assert [source.exclude for source in claim_sources(call)] == [()]
    assert report_inventory(call).warnings == ("shop/data: ignoring the annotation drkit.dev/exclude: it is too long",)
