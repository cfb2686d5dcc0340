"""A repair whose lost node is not lost, on hollow servers. No file may be lost, whenever that node answers again."""

import re

import pytest

from tests.support.hollow.node_agent import STARTED_PODS, STORAGE
from tests.support.hollow.owner import network, owner
from tests.support.hollow.repairs import READ_ORDERS, await_not_ready, repair, start_shop
from tests.support.hollow.servers import HollowNetwork, HollowServer, run_script
from tests.support.hollow.shop import AWAIT_SHOP, ORDERS, configure, kill_at
from tests.support.site import Site

__all__ = ["network", "owner"]

pytestmark = pytest.mark.hours

TEAR_DOWN = ("restore", "teardown", "--confirm=k3s")
SKIPPED_HOST_PATH = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: cache, namespace: shop, annotations: {drkit.dev/backup: skip}}
spec:
  selector: {matchLabels: {app: cache}}
  template:
    metadata: {labels: {app: cache}}
    spec:
      containers:
        - {name: cache, image: "nginx:1", volumeMounts: [{name: cache, mountPath: /cache}]}
      volumes:
        - {name: cache, hostPath: {path: /mnt/cache}}
"""


def add_order(node: HollowServer, order: str) -> None:
    node.run(f"echo {order} >>$(echo {STORAGE}/*_shop_data/orders)")


def start_cache(server: HollowServer, worker: HollowServer) -> None:
    server.run("k3s kubectl apply --filename=-", SKIPPED_HOST_PATH)
    server.run("k3s kubectl rollout status --namespace=shop --timeout=180s deployment/cache")
    worker.run("mkdir -p /mnt/cache; echo kept >/mnt/cache/file")


def cut_off(server: HollowServer, worker: HollowServer) -> None:
    run_script(f"ip link set port{worker.pid} down")
    await_not_ready(server, worker)


def reconnect(worker: HollowServer) -> None:
    run_script(f"ip link set port{worker.pid} up")


def start_backed_up_shop(owner: Site, network: HollowNetwork) -> tuple[HollowServer, HollowServer, HollowServer]:
    """Return the k3s server, the worker with an order that no backup has, and a spare."""
    server, worker = start_shop(owner, network)
    spare = network.boot("spare")
    configure(owner, spares=[spare])
    owner.run("backup")
    add_order(worker, "later")

    return server, worker, spare


def test_worker_that_is_back_keeps_its_place_and_can_hand_its_files_on(owner: Site, network: HollowNetwork) -> None:
    server, worker, spare = start_backed_up_shop(owner, network)

    cut_off(server, worker)
    kill_at(owner, "hold-pods")
    reconnect(worker)

    assert "worker has recovered" in owner.run("restore", "--plan").out
    assert "nothing to repair" in owner.run("restore", "--confirm=k3s").out
    server.run(AWAIT_SHOP)
    assert server.objects("nodes").keys() == {"server", "worker"}
    assert server.objects("validatingadmissionpolicies") == {}

    # The spare is free again.
    assert repair(owner, "--node=worker")["proposal"]["losses"] == []
    server.run(AWAIT_SHOP)
    assert spare.run(READ_ORDERS) == f"{ORDERS}later\n"
    assert spare.run(f"cat {STARTED_PODS}/shop_web-* | sort --unique") == "orders\n"

    add_order(spare, "last")
    start_cache(server, spare)
    (saved,) = re.findall(r"are saved in backup (\S+)", owner.run(*TEAR_DOWN).err)
    assert "hostpath_mnt_cache" in owner.run("backups", "show", saved).out
    server.run(AWAIT_SHOP)
    assert server.objects("nodes").keys() == {"server", "worker"}

    owner.run("undo", "volumes/shop/data", "--point", saved, "--confirm=k3s")
    assert worker.run(READ_ORDERS) == f"{ORDERS}later\nlast\n"


def test_needless_rollback_of_the_datastore_is_taken_back(owner: Site, network: HollowNetwork) -> None:
    server, _worker, _spare = start_backed_up_shop(owner, network)
    server.run("k3s kubectl create configmap newer")

    assert "nothing to repair" in owner.run("restore", "--confirm=k3s", "--allow-data-loss").out
    repair(owner, "--roll-back-datastore")
    assert "newer" not in server.objects("configmaps")

    owner.run(*TEAR_DOWN)
    server.run(AWAIT_SHOP)
    assert "newer" in server.objects("configmaps")
