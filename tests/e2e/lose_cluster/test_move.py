"""``drkit restore --to new-cluster`` beside a living cluster, on hollow servers, while an application writes."""

import json
from collections.abc import Callable

import pytest

from tests.support.hollow.node_agent import SANDBOX_ANNOTATION, STARTED_PODS, STORAGE
from tests.support.hollow.owner import network, owner
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, configure, deploy_shop
from tests.support.site import Site
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = pytest.mark.hours

LEDGER = "/var/log/acknowledged"
"""On each server: the time of each write that the shop has made there."""
WRITE = (
    f"cd {STORAGE}/*_shop_data && while sleep 0.2;"
    f" do now=$(date +%s.%N); echo $now >>writes; touch file-$now; echo $now >>{LEDGER}; done"
)
MOVE = ("restore", "--to=new-cluster", "--confirm=k3s")


def test_move_loses_no_write(
    owner: Site, network: HollowNetwork, record_property: Callable[[str, object], None]
) -> None:
    old, new = start_writing_shop(owner, network)
    old.run(f"cd {STORAGE}/*_shop_data; head -c 200M /dev/urandom >video")
    owner.run("backup")

    assert "add --confirm k3s" in owner.run("restore", "--to=new-cluster", expect=16).err
    assert owner.run(*MOVE, "--json").json()["verified"] is True

    acknowledged = old.run(f"cat {LEDGER}").split()
    assert set(acknowledged) <= set(new.run(f"cat {STORAGE}/*_shop_data/writes").split())
    assert f"file-{acknowledged[-1]}" in new.run(f"cat {STARTED_PODS}/shop_web-*").split()
    assert old.run("systemctl is-enabled k3s || true") == "disabled\n"

    outage = float(new.run(f"head -n 1 {LEDGER}")) - float(acknowledged[-1])
    record_property("outage_seconds", round(outage, 1))
    assert outage < 120, "a generous bound, because other tests may share the machine"


def test_old_cluster_serves_again_after_a_failed_move(owner: Site, network: HollowNetwork) -> None:
    old, new = start_writing_shop(owner, network)
    owner.run("backup")

    with owner.start(*MOVE) as running:
        until(lambda: "Running" not in old.run("k3s kubectl get pods --namespace=shop"), seconds=600, every=0.5)
        new.run(f"volume=$(echo {STORAGE}/*_shop_data); rm -r $volume; touch $volume")
        _, errors = running.communicate()

    assert "the old cluster serves again" in errors
    old.run(AWAIT_SHOP)
    assert "has served since" in owner.run(*MOVE, "--resume", expect=16).err


def start_writing_shop(owner: Site, network: HollowNetwork) -> tuple[HollowServer, HollowServer]:
    old = network.boot("old")
    new = network.boot("new")
    old.start_k3s(FIRST_SERVER)
    deploy_shop(owner, [old])
    configure(owner, spares=[new])

    patch = {"spec": {"template": {"metadata": {"annotations": {SANDBOX_ANNOTATION: f"sh -c '{WRITE}'"}}}}}
    old.run("k3s kubectl patch --namespace=shop deployment/web --patch-file=/dev/stdin", json.dumps(patch))
    until(lambda: old.run(f"cat {LEDGER} 2>/dev/null || true"), seconds=120, every=0.5)

    return old, new
