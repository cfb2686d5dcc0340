"""Which directories of the nodes have an application's data. The nodes are this machine."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.values import Ref
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.inventory.discover import claim_sources
from drkit.sources.kinds import report_inventory
from drkit.vault.points.applications import uncovered_volumes
from tests.support.kube.inventory_objects import NODE, claim, discovery, pod_spec, protections, thing, workload


@pytest.fixture
def disk() -> Iterator[Path]:
    """Return a directory that is not in memory, as ``tmp_path`` may be. It has ``app/uploads``."""
    with TemporaryDirectory(dir="/var/tmp") as name:
        Path(name, "app/uploads").mkdir(parents=True)
        yield Path(name)


def on_nodes(*objects: Object, nodes: tuple[str, ...] = (NODE,)) -> DiscoveryCall:
    return discovery(*objects, nodes=[LocalNode(name) for name in nodes])


def backed_up(call: DiscoveryCall) -> list[str]:
    return [str(source.host) for source in claim_sources(call) if source.host]


def local_volume(path: Path, node: str = NODE) -> Object:
    """Return the volume of the claim ``shop/data``."""
    on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    spec = {
        "local": {"path": str(path)},
        "claimRef": {"namespace": "shop", "name": "data"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
    }
    return thing("PersistentVolume", "pv-data", spec=spec)


def test_outermost_directory_is_backed_up_once(disk: Path) -> None:
    call = on_nodes(
        workload("shop/web", pod_spec(f"{disk}/app/uploads", f"{disk}/app/")),
        workload("blog/reader", pod_spec(f"{disk}/app/uploads", readOnly=True)),
        workload("tools/browser", pod_spec(str(disk), subPath="app")),
    )

    (source,) = claim_sources(call)
    assert str(source.host) == f"{NODE}:{disk}/app"
    assert source.name == f"volumes/shop/hostpath_var_tmp_{disk.name.replace('_', '%5F')}_app"
    assert [item.source for app in report_inventory(call).applications for item in app.data] == [source.name] * 3


def test_directory_that_is_only_read_is_backed_up_unless_it_may_be_installed(disk: Path) -> None:
    call = on_nodes(workload("shop/web", pod_spec(f"{disk}/app", "/usr/share/doc", readOnly=True)))

    assert backed_up(call) == [f"{NODE}:{disk}/app"]
    assert [Ref.parse(volume.volume).name for volume in uncovered_volumes(report_inventory(call).applications)] == [
        "hostpath_usr_share_doc"
    ]


def test_daemon_set_with_a_device_is_no_agent_of_the_node(disk: Path) -> None:
    call = on_nodes(workload("cameras/recorder", pod_spec(f"{disk}/app", "/dev/dri"), "DaemonSet"))

    assert backed_up(call) == [f"{NODE}:{disk}/app"]


def test_directory_inside_another_is_backed_up_once_with_its_own_options(disk: Path) -> None:
    annotations = {"drkit.dev/backup": "stop", "drkit.dev/exclude": "*"}
    call = on_nodes(
        workload("files/browser", pod_spec(str(disk))),
        workload("blog/web", pod_spec(f"{disk}/app/uploads"), on_pods=annotations),
        claim("shop/data"),
        local_volume(disk / "claim[1]"),
    )

    inner, outer = (source for source in claim_sources(call) if source.host)
    assert (inner.claim.namespace, inner.stop, inner.exclude) == ("blog", True, ())
    assert outer.exclude == ("app/uploads", "claim[[]1]")


def test_one_namespace_leaves_out_nothing_that_another_one_uses(disk: Path) -> None:
    annotations = {"a": {"drkit.dev/backup": "skip"}, "b": {"drkit.dev/exclude": "uploads"}, "c": {}}
    spec = pod_spec(f"{disk}/app")

    (source,) = claim_sources(on_nodes(*(workload(f"{name}/web", spec, on_pods=annotations[name]) for name in "abc")))
    assert (source.claim.namespace, source.exclude) == ("b", ())


@pytest.mark.parametrize(
    "path", ["/", "/var/lib", "/var/log/pods", "/run/containerd", "/etc", "/etc/passwd", "/dev/shm", "/tmp", "/missing"]
)
def test_system_of_the_node_is_no_application(path: str) -> None:
    assert protections(on_nodes(workload("tools/agent", pod_spec(path)))) == {}


def test_storage_drivers_claims_and_pipes_are_no_further_data(disk: Path) -> None:
    for name in ("driver/engine", "claim/photos"):
        (disk / name).mkdir(parents=True)
    os.mkfifo(disk / "pipe")

    call = on_nodes(
        workload("storage/manager", pod_spec(f"{disk}/driver", mountPropagation="Bidirectional"), "DaemonSet"),
        workload("storage/engine", pod_spec(f"{disk}/driver/engine", f"{disk}/pipe")),
        workload("shop/web", pod_spec(f"{disk}/claim/photos")),
        claim("shop/data"),
        local_volume(disk / "claim"),
    )
    assert protections(call) == {
        "shop/data": "files",
        f"storage/{NODE}:{disk}/driver": "skipped: it is the directory of a storage driver",
    }


def test_application_that_propagates_mounts_is_no_storage_driver(disk: Path) -> None:
    uploads = workload("shop/web", pod_spec(f"{disk}/app", mountPropagation="Bidirectional"))

    assert list(protections(on_nodes(uploads)).values()) == ["files"]


def test_state_of_a_storage_operator_is_not_brought_to_new_disks(disk: Path) -> None:
    owner = {"kind": "DiskCluster", "name": "disks", "controller": True}
    monitor = workload("storage/monitor", pod_spec(f"{disk}/app"), ownerReferences=[owner])
    plugin = workload("storage/plugin", pod_spec("/var/lib/kubelet", mountPropagation="Bidirectional"), "DaemonSet")

    assert list(protections(on_nodes(monitor)).values()) == ["files"]
    assert list(protections(on_nodes(monitor, plugin)).values()) == ["skipped: it is the directory of a storage driver"]


def test_claim_covers_only_what_its_backup_has(disk: Path) -> None:
    web = workload("blog/web", pod_spec(f"{disk}/app/uploads", node=NODE))
    skipped = claim("shop/data", annotations={"drkit.dev/backup": "skip"})
    uploads = [f"{NODE}:{disk}/app/uploads"]

    assert backed_up(on_nodes(web, claim("shop/data"), local_volume(disk))) == []
    assert backed_up(on_nodes(web, skipped, local_volume(disk))) == uploads
    assert backed_up(on_nodes(web, claim("other/data"), local_volume(disk))) == uploads
    assert backed_up(on_nodes(web, claim("shop/data"), local_volume(disk, node="other"))) == uploads


def test_agent_of_the_node_is_named_and_can_ask_for_a_backup(disk: Path) -> None:
    spec = pod_spec(f"{disk}/app", "/opt/cni/bin")

    call = on_nodes(workload("network/plugin", spec, "DaemonSet"))
    assert list(protections(call).values()) == ["skipped: it is the state of an agent of the node"]

    call = on_nodes(workload("network/plugin", spec, "DaemonSet", annotations={"drkit.dev/backup": "protect"}))
    assert backed_up(call) == [f"{NODE}:{disk}/app"]


def test_each_node_has_its_own_source(disk: Path) -> None:
    spec = pod_spec(f"{disk}/app")
    sources = claim_sources(on_nodes(workload("shop/cache", spec, "DaemonSet"), nodes=("a", "b")))
    assert [source.name.rpartition("@")[2] for source in sources] == ["a", "b"]

    pinned = workload("shop/web", pod_spec(f"{disk}/app", node="b"))
    (source,) = claim_sources(on_nodes(pinned, nodes=("a", "b")))
    assert source.host
    assert (source.host.node, source.host.is_pinned, "@" in source.name) == ("b", True, False)


def test_directory_on_a_node_that_does_not_answer_stays_a_source() -> None:
    assert backed_up(on_nodes(workload("shop/web", pod_spec("/srv/uploads", node="down")))) == ["down:/srv/uploads"]


def test_single_file_is_named_as_not_covered(disk: Path) -> None:
    (disk / "acme.json").touch()

    (volume,) = uncovered_volumes(
        report_inventory(on_nodes(workload("edge/proxy", pod_spec(f"{disk}/acme.json")))).applications
    )
    assert volume.reason == "it is a single file; mount its directory"


@pytest.mark.parametrize(
    ("path", "is_data"),
    [
        ("/var/lib/rancher/k3s/storage/shop", True),
        ("/var/lib/docker/volumes/shop/_data", True),
        ("/run/media/admin/disk", True),
        ("/var/lib/rancher/k3s/storage", False),
        ("/var/lib/rancher/shop", True),
        ("/usr/share/zoneinfo/Europe/Berlin", False),
    ],
)
def test_data_inside_the_directories_of_the_system_is_backed_up(path: str, *, is_data: bool) -> None:
    assert bool(backed_up(on_nodes(workload("shop/web", pod_spec(path, node="down"))))) == is_data


def test_collector_of_logs_is_an_agent_of_the_node(disk: Path) -> None:
    spec = pod_spec(f"{disk}/app", "/var/log/pods")
    spec["containers"][0]["volumeMounts"][1]["readOnly"] = True

    call = on_nodes(workload("logs/collector", spec, "DaemonSet"))
    assert list(protections(call).values()) == ["skipped: it is the state of an agent of the node"]


def test_template_that_can_have_no_pod_does_not_take_over_a_directory(disk: Path) -> None:
    call = on_nodes(
        thing("Namespace", "guest", labels={"pod-security.kubernetes.io/enforce": "baseline"}),
        workload("guest/web", pod_spec(str(disk))),
        workload("shop/web", pod_spec(f"{disk}/app")),
    )
    assert [source.claim.namespace for source in claim_sources(call)] == ["shop"]


@pytest.mark.parametrize("path", ["/srv/\0", "/srv/" + "a" * 200_000], ids=["NUL", "long"])
def test_impossible_path_costs_no_other_backup(disk: Path, path: str) -> None:
    call = on_nodes(workload("guest/web", pod_spec(path)), workload("shop/web", pod_spec(f"{disk}/app")))
    assert backed_up(call) == [f"{NODE}:{disk}/app"]
