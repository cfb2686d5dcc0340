"""Whole rebuilds that need no running pod, on hollow servers."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from drkit.config.loader import load_config
from tests.support.hollow.host_programs import APT, admit_only_sudo_user, install
from tests.support.hollow.node_agent import STARTED_PODS, STORAGE
from tests.support.hollow.owner import init, network, owner, take_key
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, ORDERS, configure, deploy_shop, server_of_shop
from tests.support.hollow.sidecar_injector import SIDECAR, deploy_injector
from tests.support.k3s import hosts
from tests.support.runbooks import guide
from tests.support.site import Site
from tests.support.stored_examples.contents import CLUSTERS

__all__ = ["network", "owner"]

pytestmark = pytest.mark.hours

GALLERY = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: gallery, namespace: default}
spec:
  selector: {matchLabels: {app: gallery}}
  template:
    metadata: {labels: {app: gallery}}
    spec:
      containers:
        - {name: gallery, image: "gallery:1", volumeMounts: [{name: photos, mountPath: /photos}]}
      volumes:
        - {name: photos, hostPath: {path: /mnt/photos}}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, preference: {matchExpressions: [{key: preferred, operator: Exists}]}}
"""


def test_single_server_is_protected_and_comes_back_on_its_spare(owner: Site, network: HollowNetwork) -> None:
    old = network.boot("old")
    spare = network.boot("spare")
    old.start_k3s(FIRST_SERVER)
    deploy_shop(owner, [old])

    install(old, hosts.hetzner_k3s() | hosts.iscsi_client() | hosts.extra_disks("/mnt"))
    install(spare, APT)
    for server in (old, spare):
        admit_only_sudo_user(server, "admin")

    script = owner.path / "set-record"
    script.write_text("#!/bin/sh\n")
    init(owner, old, "--ssh-user=admin", f"--spare={spare.address}", f"--dns-command={script}")
    script.unlink()
    take_key(owner, owner.path)
    status = owner.run_block(guide("applications").blocks[0]).out
    assert "k3s: BACKED UP, REBUILD NOT REHEARSED" in status
    assert re.search(r"shop +the last .* of files", status)

    old.run("install --directory --owner=1234 --mode=700 /mnt/photos; cat >/mnt/photos/cat.jpg", ORDERS)
    deploy_injector(old, "gallery")
    old.run("k3s kubectl apply --filename=-", GALLERY)
    assert "new, and backed up from now on: volumes/default/hostpath_mnt_photos" in owner.run("backup").out

    old.lose()
    restore(owner)

    assert_shop_is_back([spare])
    uid = spare.objects("namespaces")["kube-system"]["metadata"]["uid"]
    assert load_config(owner.path / ".config/drkit/drkit.yaml").cluster.uid == uid

    (record,) = owner.path.glob("state/drkit/rehearsals/k3s/*.json")
    assert "datastore" in json.loads(record.read_text())["verified"], "an adopted rebuild counts as a rehearsal"
    assert json.loads(record.read_text())["step_times"]["seconds"]["k3s-database"] > 0

    assert spare.run("systemctl is-active iscsid; cat /etc/iscsi/initiatorname.iscsi") == f"active\n{hosts.INITIATOR}"
    assert spare.run("stat --format='%u %a' /mnt/photos; cat /mnt/photos/cat.jpg") == f"1234 700\n{ORDERS}"

    spare.run("k3s kubectl rollout status --timeout=180s deployment/gallery")
    assert spare.run(f"cat {STARTED_PODS}/default_gallery-* | sort --unique") == "cat.jpg\n"

    (gallery,) = spare.objects("pods --selector=app=gallery").values()
    assert [container["name"] for container in gallery["spec"]["containers"]] == ["gallery", SIDECAR]


@pytest.mark.parametrize("example", sorted(CLUSTERS.glob("*.tar.gz")), ids=lambda path: path.name)
def test_cluster_is_rebuilt_from_the_etcd_snapshot_of_each_release(
    owner: Site, network: HollowNetwork, example: Path
) -> None:
    subprocess.run(["tar", "--extract", "--file", example, "-C", owner.path], check=True)
    network.reserve_address()  # that of the old server
    spare = network.boot("spare")

    configure(owner, [spare])
    restore(owner, "--no-protect", "--mode=etcd")

    assert_shop_is_back([spare])


@pytest.mark.release
def test_three_etcd_servers_are_restored_in_both_modes(owner: Site, network: HollowNetwork) -> None:
    old = [network.boot(f"old-{number}") for number in range(3)]
    first, *others = old
    first.start_k3s(FIRST_SERVER)
    for server in others:
        server.start_k3s({"server": f"https://{first.address}:6443", "token": FIRST_SERVER["token"]})
        first.run(f"k3s kubectl wait --for=create --timeout=120s node/{server.name}")
    deploy_shop(owner, old)
    deploy_gallery_on_unwanted_node(old)

    configure(owner, spares=[])
    owner.run("backup")
    lose(old)

    for mode in ("etcd", "manifests"):
        spares = [network.boot(f"{mode}-{number}") for number in range(3)]
        configure(owner, spares)
        restore(owner, "--no-protect", f"--mode={mode}")

        assert_shop_is_back(spares)
        members = spares[0].objects("nodes --selector=node-role.kubernetes.io/etcd")
        assert set(members) == {server.name for server in spares}

        gallery_node = node_of_gallery(spares)
        assert "preferred" not in members[gallery_node.name]["metadata"]["labels"]
        assert gallery_node.run(f"cat {STARTED_PODS}/default_gallery-* | sort --unique") == "cat.jpg\n"
        lose(spares)


def deploy_gallery_on_unwanted_node(servers: list[HollowServer]) -> None:
    """Leave the gallery's files on a node to which the scheduler would not take its next pod."""
    servers[0].run("k3s kubectl apply --filename=-", GALLERY)
    node = node_of_gallery(servers)
    node.run("mkdir -p /mnt/photos; cat >/mnt/photos/cat.jpg", ORDERS)

    others = " ".join(server.name for server in servers if server != node)
    node.run(f"k3s kubectl label nodes {others} preferred=yes")


def node_of_gallery(servers: list[HollowServer]) -> HollowServer:
    servers[0].run("k3s kubectl rollout status --timeout=180s deployment/gallery")
    (pod,) = servers[0].objects("pods --selector=app=gallery").values()

    return next(server for server in servers if server.name == pod["spec"]["nodeName"])


def lose(servers: list[HollowServer]) -> None:
    for server in servers:
        server.lose()


def restore(owner: Site, *options: str) -> None:
    report = owner.run("restore", "--to=new-cluster", "--json", *options).json()

    assert report["verified"] is True
    assert {step["status"] for step in report["steps"]} == {"done"}


def assert_shop_is_back(servers: list[HollowServer]) -> None:
    first = servers[0]
    first.run(AWAIT_SHOP)
    assert len(first.objects("nodes")) == len(servers)
    assert first.objects("secrets --namespace=shop")["key"]["data"] == {"word": "b3Blbg=="}

    server = server_of_shop(servers)
    assert server.run(f"cat {STORAGE}/*_shop_data/orders") == ORDERS

    started_without_data = server.run(f"grep --files-without-match orders {STARTED_PODS}/shop_web-* 2>&1 || true")
    assert started_without_data == ""
